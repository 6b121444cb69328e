"""Resolve Avro writer schemas from the `schemas` topic or, if configured, a schema registry."""

import time
import weakref
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, TypeVar

from confluent_kafka import TopicCollection
from confluent_kafka.admin import AdminClient

from epochfence.errors import AccessError, ClusterError, LogError, UsageError
from epochfence.log.interface import LogRecord
from epochfence.log.kafka.admin_requests import ANSWER_TIMEOUT_S, no_answer, to_describe, wait
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.reader import KafkaHistory, Stopped
from epochfence.log.topics import SCHEMAS, topic_name
from epochfence.logger import Log
from epochfence.settings import Settings
from epochfence.wire.fingerprint import fingerprint_key, is_under_its_key
from epochfence.wire.registry import Registry

log = Log()

Returned = TypeVar("Returned")

LOOKUP_TIMEOUT_S = 2.0
"""Well below the transaction timeout, because the processor looks up schemas inside a transaction."""
_SETTLING_POLL_S = 0.1
_SILENCE_S = 1.0
"""After a failure, fail fast for this long, since a blocked lookup stalls all partitions."""


class TopicSchemaLookup:
    """The Kafka implementation of `wire.codec.SchemaLookup`.

    Schemas are immutable and cached forever. Before reporting a fingerprint as unknown, it reads the topic to its end.
    """

    def __init__(self, settings: Settings, bootstrap: str, admin: AdminClient) -> None:
        self._topic = topic_name(settings.topic_prefix, SCHEMAS)
        self._deadline = 0.0
        # A bound method would form a reference cycle, keeping the admin client open until garbage collection.
        too_late = partial(TopicSchemaLookup._too_late, weakref.proxy(self))
        self._history = KafkaHistory(0, admin, reader_config(settings, bootstrap), too_late, LOOKUP_TIMEOUT_S)
        self._admin = admin
        self._read_id = ""
        self._read_up_to = 0
        self._known: dict[str, str] = {}
        self._silent_until = 0.0
        self._asked = False
        """Whether `schemas` has been read since the caller's last fetch."""
        self._unknown_ids: set[int] = set()
        """Registry misses since the caller's last fetch."""
        url = settings.schema_registry_url
        self._registry = Registry(url, too_late, log.warning, timeout_ms=int(LOOKUP_TIMEOUT_S * 1000)) if url else None

    def _too_late(self) -> bool:
        return time.monotonic() > self._deadline

    def by_fingerprint(self, fingerprint: bytes) -> str | None:
        """Return the schema's JSON text, or None. Raises ClusterError if the topic cannot be read."""
        key = fingerprint_key(fingerprint)
        if key not in self._known and not self._asked:
            self._patiently(self._read_new_records)
            self._asked = True
        return self._known.get(key)

    def records_arrived(self) -> None:
        """Clear the cached misses after a fetch, whose records may use new schemas.

        This allows one topic read per fetch, however many bogus fingerprints a sender uses.
        """
        self._asked = False
        self._unknown_ids.clear()

    def _read_new_records(self) -> None:
        topic_id = self._topic_id()
        begin, end = self._history.bounds(self._topic)
        if topic_id != self._read_id or not begin <= self._read_up_to <= end:
            self._read_up_to = begin  # the topic was truncated or created again
        self._read_id = topic_id
        for record in self._history.read(self._topic, self._read_up_to, end):
            if record.value is not None:
                key = (record.key or b"").decode("utf-8", "replace")
                text = record.value.decode("utf-8", "replace")
                if is_under_its_key(key, text):  # a wrong schema would decode the values to wrong data
                    self._known[key] = text
        self._read_up_to = end

    def _topic_id(self) -> str:
        asked = self._admin.describe_topics(TopicCollection([self._topic]), request_timeout=LOOKUP_TIMEOUT_S)
        return str(wait(f"describe {self._topic}", asked[self._topic], to_describe(self._topic)).topic_id)

    def by_registry_id(self, schema_id: int) -> str | None:
        """Return the schema's JSON text, or None if it is unknown or no registry is configured. Raises ClusterError."""
        registry = self._registry
        if registry is None or schema_id in self._unknown_ids:
            return None
        registered = self._patiently(lambda: registry.schema_by_id(schema_id))
        if registered is None:
            self._unknown_ids.add(schema_id)
        return registered

    def _patiently(self, ask: Callable[[], Returned]) -> Returned:
        now = time.monotonic()
        if now < self._silent_until:
            raise ClusterError("the source of a writer's schema did not answer a moment ago")
        self._deadline = now + LOOKUP_TIMEOUT_S
        try:
            return ask()
        except (ClusterError, LogError, Stopped) as error:  # a LogError: the topic was truncated while it was read
            self._silent_until = time.monotonic() + _SILENCE_S
            raise ClusterError(f"the source of a writer's schema does not answer: {error}") from None


def read_schemas(admin: AdminClient, reader_config: Mapping[str, Any], topic: str) -> dict[str, str]:
    """Return the latest value of every key in `topic`. Raises ClusterError after RESPONSE_TIMEOUT_S."""
    deadline = time.monotonic() + ANSWER_TIMEOUT_S
    history = KafkaHistory(0, admin, reader_config, lambda: time.monotonic() > deadline)
    while True:
        try:
            return _newest(history.read(topic, *history.bounds(topic)))
        except Stopped:
            raise no_answer(f"read {topic}", "the end was not reached in time") from None
        except (ClusterError, LogError, UsageError) as error:
            # Retry, since a new topic may not have propagated to every broker yet.
            if isinstance(error, AccessError) or time.monotonic() > deadline:
                raise
            time.sleep(_SETTLING_POLL_S)


def _newest(records: Iterable[LogRecord]) -> dict[str, str]:
    texts: dict[str, str] = {}
    for record in records:
        key = (record.key or b"").decode("utf-8", "replace")
        if record.value is None:
            texts.pop(key, None)
        else:
            texts[key] = record.value.decode("utf-8", "replace")
    return texts

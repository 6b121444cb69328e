"""Resolve Avro writer schemas from the `schemas` topic or, if configured, a schema registry."""

import time
import weakref
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, TypeVar

from confluent_kafka import TopicCollection
from confluent_kafka.admin import AdminClient

from epochfence.errors import AccessError, ClusterError, LogError, UsageError, get_missing, tag_not_found
from epochfence.log.interface import LogRecord
from epochfence.log.kafka.admin_requests import (
    RESPONSE_TIMEOUT_S,
    format_describe_acl,
    no_response_error,
    wait_for_response,
)
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.reader import KafkaHistory, Stopped
from epochfence.log.topics import SCHEMAS, topic_name
from epochfence.logger import Logger
from epochfence.settings import Settings
from epochfence.wire.fingerprint import fingerprint_key, matches_schema_key
from epochfence.wire.registry import Registry

log = Logger()

T = TypeVar("T")

_ONLY_PARTITION = 0
LOOKUP_TIMEOUT_S = 2.0
"""Well below the transaction timeout, because the processor looks up schemas inside a transaction."""
_RETRY_DELAY_S = 0.1
_FAILURE_BACKOFF_S = 1.0
"""After a failure, fail fast for this long, since a blocked lookup stalls all partitions."""
IMPORT_KEY = "unfinished import"
"""`import` writes this key before the first decision, and deletes it after its last record."""


class TopicSchemaLookup:
    """The Kafka implementation of `wire.codec.SchemaLookup`.

    Schemas are immutable and cached forever. Before reporting a fingerprint as unknown, it reads the topic to its end.
    """

    def __init__(self, settings: Settings, bootstrap: str, admin: AdminClient) -> None:
        self._topic = topic_name(settings.topic_prefix, SCHEMAS)
        self._deadline = 0.0
        # A bound method would form a reference cycle, keeping the admin client open until garbage collection.
        is_past_deadline = partial(TopicSchemaLookup._is_past_deadline, weakref.proxy(self))
        self._history = KafkaHistory(
            _ONLY_PARTITION,
            admin,
            reader_config(settings, bootstrap),
            stop=is_past_deadline,
            response_timeout_s=LOOKUP_TIMEOUT_S,
        )
        self._admin = admin
        self._last_topic_id = ""
        self._next_offset = 0
        self._schemas_by_key: dict[str, str] = {}
        self._backoff_until_s = 0.0
        self._is_up_to_date = False
        """Whether `schemas` has been read since the caller's last fetch."""
        self._unknown_ids: set[int] = set()
        """Registry misses since the caller's last fetch."""
        url = settings.schema_registry_url
        timeout_ms = int(LOOKUP_TIMEOUT_S * 1000)
        self._registry = Registry(url, is_past_deadline, log.warning, timeout_ms=timeout_ms) if url else None

    def _is_past_deadline(self) -> bool:
        return time.monotonic() > self._deadline

    def by_fingerprint(self, fingerprint: bytes) -> str | None:
        """Return the schema's JSON text, or None. Raises ClusterError if the topic cannot be read."""
        key = fingerprint_key(fingerprint)
        if key not in self._schemas_by_key and not self._is_up_to_date:
            self._call_with_deadline(self._read_new_records)
            self._is_up_to_date = True
        return self._schemas_by_key.get(key)

    def records_arrived(self) -> None:
        """Clear the cached misses after a fetch, whose records may use new schemas.

        This allows one topic read per fetch, however many bogus fingerprints a sender uses.
        """
        self._is_up_to_date = False
        self._unknown_ids.clear()

    def _read_new_records(self) -> None:
        topic_id = self._fetch_topic_id()
        start, end = self._history.bounds(self._topic)
        if topic_id != self._last_topic_id or not start <= self._next_offset <= end:
            self._next_offset = start  # the topic was truncated or created again
        self._last_topic_id = topic_id
        for record in self._history.read(self._topic, self._next_offset, end):
            if record.value is not None:
                key = (record.key or b"").decode("utf-8", "replace")
                text = record.value.decode("utf-8", "replace")
                if matches_schema_key(key, text):  # a wrong schema would decode the values to wrong data
                    self._schemas_by_key[key] = text
        self._next_offset = end

    def _fetch_topic_id(self) -> str:
        topic = self._topic
        future = self._admin.describe_topics(TopicCollection([topic]), request_timeout=LOOKUP_TIMEOUT_S)[topic]
        return str(wait_for_response(f"describe {topic}", future, format_describe_acl(topic)).topic_id)

    def by_registry_id(self, schema_id: int) -> str | None:
        """Return the schema's JSON text, or None if it is unknown or no registry is configured. Raises ClusterError."""
        registry = self._registry
        if registry is None or schema_id in self._unknown_ids:
            return None
        schema = self._call_with_deadline(lambda: registry.fetch_schema(schema_id))
        if schema is None:
            self._unknown_ids.add(schema_id)
        return schema

    def _call_with_deadline(self, request: Callable[[], T]) -> T:
        now = time.monotonic()
        if now < self._backoff_until_s:
            raise ClusterError("the source of a writer's schema did not answer a moment ago")
        self._deadline = now + LOOKUP_TIMEOUT_S
        try:
            return request()
        except (ClusterError, LogError, Stopped) as error:  # a LogError: the topic was truncated while it was read
            self._backoff_until_s = time.monotonic() + _FAILURE_BACKOFF_S
            message = f"the source of a writer's schema does not answer: {error}"
            missing_prerequisite = None if isinstance(error, Stopped) else get_missing(error)
            raise tag_not_found(missing_prerequisite, ClusterError(message)) from None


def read_schemas(admin: AdminClient, reader_config: Mapping[str, Any], topic: str) -> dict[str, str]:
    """Return the latest value of every key in `topic`. Raises ClusterError after RESPONSE_TIMEOUT_S."""
    deadline = time.monotonic() + RESPONSE_TIMEOUT_S
    history = KafkaHistory(_ONLY_PARTITION, admin, reader_config, stop=lambda: time.monotonic() > deadline)
    while True:
        try:
            return _latest_value_by_key(history.read(topic, *history.bounds(topic)))
        except Stopped:
            raise no_response_error(f"read {topic}", "the end was not reached in time") from None
        except (ClusterError, LogError, UsageError) as error:
            # Retry, since a new topic may not have propagated to every broker yet.
            if isinstance(error, AccessError) or time.monotonic() > deadline:
                raise
            time.sleep(_RETRY_DELAY_S)


def require_no_import(admin: AdminClient, reader_config: Mapping[str, Any], topic: str) -> None:
    """Raise ClusterError while `import` writes the log, in which a finished call can still look open."""
    if IMPORT_KEY in read_schemas(admin, reader_config, topic):
        raise ClusterError("`epochfence import` has not finished writing this log. If it was stopped, run it again")


def _latest_value_by_key(records: Iterable[LogRecord]) -> dict[str, str]:
    texts: dict[str, str] = {}
    for record in records:
        key = (record.key or b"").decode("utf-8", "replace")
        if record.value is None:
            texts.pop(key, None)
        else:
            texts[key] = record.value.decode("utf-8", "replace")
    return texts

"""Inspect a cluster's open transactions, quotas and API versions, and abort a dead worker's transaction.

librdkafka's admin client lacks these requests, so this module uses kafka-python with translated security settings.
Kafka hides transactional ids that the client may not describe, so their transactions appear to have no owner.
"""

import logging
import uuid
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, NamedTuple

from confluent_kafka import TopicPartition

from epochfence.errors import AccessError
from epochfence.log.kafka.kafka_python_security import CannotAskError as CannotAskError
from epochfence.log.kafka.kafka_python_security import translate_security_config
from epochfence.settings import Settings

_TIMEOUT_MS = 10_000


class OpenTransaction(NamedTuple):
    """An open transaction on a partition. Times are in ms since 1970, by the brokers' clocks."""

    topic: str
    partition: int
    producer_id: int
    start_offset: int
    transactional_id: str | None
    """None if no coordinator knows the producer, or this client may not describe the id."""
    since_ms: int
    timeout_ms: int | None  # None without a transactional id
    hanging: bool
    """True if the coordinator considers it finished or does not know it, so it never times out. False if unsure."""
    state: str = ""
    """The coordinator's state, such as `CompleteCommit`. Empty without an id, or once a later transaction began."""


class Quota(NamedTuple):
    entity: dict[str, str | None]
    """Maps `user`, `client-id` or `ip` to a name, or to None for the default quota."""
    limits: dict[str, float]


class TransactionInspector:
    """Wraps a kafka-python admin client. Raises CannotAskError if the brokers do not respond."""

    def __init__(self, settings: Settings, bootstrap: str) -> None:
        # This import takes a tenth of a second, so only programs that need it pay for it.
        import kafka
        import kafka.admin
        import kafka.errors

        self._kafka: Any = kafka
        self._kafka_error: type[Exception] = self._kafka.errors.KafkaError
        logging.getLogger("kafka").addHandler(logging.NullHandler())
        logging.getLogger("kafka").propagate = False
        try:
            self._admin = self._kafka.admin.KafkaAdminClient(
                bootstrap_servers=bootstrap.split(","),
                client_id="epochfence-doctor",
                request_timeout_ms=_TIMEOUT_MS,
                bootstrap_timeout_ms=_TIMEOUT_MS,
                **translate_security_config(settings.kafka, settings.token_provider),
            )
        except (self._kafka_error, OSError, ValueError) as error:
            raise CannotAskError(_summarize_error(error)) from None
        self._prefix = settings.topic_prefix

    def __enter__(self) -> "TransactionInspector":
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(self._kafka_error, OSError):
            self._admin.close()

    def list_open_transactions(self, partitions: Iterable[TopicPartition]) -> list[OpenTransaction]:
        """Return the transactions open on these partitions. Raises AccessError if the processors' ids are hidden."""
        requested = [self._kafka.TopicPartition(partition.topic, partition.partition) for partition in partitions]
        try:
            producers = self._admin.describe_producers(requested)
            if not self._can_describe(f"{self._prefix}doctor"):
                required_acl = f"DESCRIBE on the transactional id {self._prefix}*"
                raise AccessError(f"the processors' transactions cannot be seen: the ACL {required_acl} is missing")
            open_producers = [
                (partition, producer)
                for partition, state in producers.items()
                for producer in state.active_producers
                if producer.current_transaction_start_offset >= 0
            ]
            if not open_producers:
                return []
            producer_ids = {producer.producer_id for _, producer in open_producers}
            id_by_producer = self._fetch_transactional_ids(producer_ids)
            transactional_ids = {id_by_producer[producer_id] for producer_id in producer_ids & id_by_producer.keys()}
            descriptions = self._admin.describe_transactions(transactional_ids) if transactional_ids else {}
            # Access to a random id implies a wildcard ACL.
            can_describe_all = self._can_describe(f"{uuid.uuid4()}")
        except (self._kafka_error, OSError) as error:
            raise CannotAskError(_summarize_error(error)) from None
        return [
            _build_open_transaction(partition, producer, id_by_producer, descriptions, can_describe_all)
            for partition, producer in open_producers
        ]

    def find_oldest_producers(self, partitions: Iterable[tuple[str, int]]) -> dict[tuple[str, int], tuple[int, str]]:
        """Map each (topic, partition) to the (producer id, transactional id) of its oldest open transaction.

        Requires READ on the topic. The transactional id is empty if this client may not describe it.
        """
        try:
            states = self._admin.describe_producers([self._kafka.TopicPartition(*tp) for tp in partitions])
        except (self._kafka_error, OSError) as error:
            raise CannotAskError(_summarize_error(error)) from None
        oldest: dict[tuple[str, int], int] = {}
        for partition, state in states.items():
            producers = state.active_producers
            starts = [(producer.current_transaction_start_offset, producer.producer_id) for producer in producers]
            if open_starts := [(offset, producer_id) for offset, producer_id in starts if offset >= 0]:
                _, oldest[partition.topic, partition.partition] = min(open_starts)
        id_by_producer: dict[int, str] = {}
        with suppress(self._kafka_error, OSError):  # it asks every broker, and one may be down
            id_by_producer = self._fetch_transactional_ids(set(oldest.values()))
        return {tp: (producer_id, id_by_producer.get(producer_id, "")) for tp, producer_id in oldest.items()}

    def _fetch_transactional_ids(self, producer_ids: set[int]) -> dict[int, str]:
        if not producer_ids:
            return {}
        by_broker = self._admin.list_transactions(producer_id_filters=sorted(producer_ids))
        return {entry.producer_id: entry.transactional_id for entries in by_broker.values() for entry in entries}

    def list_transactional_ids(self) -> list[str]:
        """Return the ids that this client may describe. By default, Kafka forgets one a week after its last use."""
        try:
            by_broker = self._admin.list_transactions()
        except (self._kafka_error, OSError) as error:
            raise CannotAskError(_summarize_error(error)) from None
        return [entry.transactional_id for entries in by_broker.values() for entry in entries]

    def abort_transaction(self, transactional_id: str, is_owner_gone: Callable[[], bool]) -> bool:
        """Have the coordinator abort this id's open transaction, and return whether it had one. Needs WRITE on the id.

        A worker that is just restarting must not be fenced. So `is_owner_gone` is asked after the transaction was seen,
        and InitProducerId names that transaction's epoch and is sent once. `init_transactions` would repeat it.
        """
        errors = self._kafka.errors
        try:
            from kafka.protocol.producer import InitProducerIdRequest

            transaction = self._admin.describe_transactions([transactional_id])[transactional_id]
            if transaction.state.value != "Ongoing" or not is_owner_gone():
                return False
            request = InitProducerIdRequest(
                transactional_id=transactional_id,
                transaction_timeout_ms=transaction.transaction_timeout_ms,
                producer_id=transaction.producer_id,
                producer_epoch=transaction.producer_epoch,
                max_version=4,
            )
            manager = self._admin._manager
            outcome = errors.for_code(manager.run(manager.send, request, transaction.coordinator_id).error_code)
        except errors.TransactionalIdNotFoundError:
            return False
        except (self._kafka_error, OSError, AttributeError, ImportError, TypeError) as error:  # not a public API
            raise CannotAskError(_summarize_error(error)) from None
        # The first means that the abort has begun, and the others that the transaction had just ended.
        if outcome not in (errors.ConcurrentTransactionsError, errors.ProducerFencedError, errors.NoError):
            raise CannotAskError(outcome.__name__)
        return True

    def fetch_max_api_versions(self, broker: int) -> dict[int, int]:
        try:
            api_versions = self._admin.get_broker_version_data(broker).api_versions
        except (self._kafka_error, OSError) as error:
            raise CannotAskError(_summarize_error(error)) from None
        return {int(api_key): versions[1] for api_key, versions in api_versions.items()}

    def has_coordinator(self) -> bool:
        """False if the cluster says that it has no coordinator for transactions."""
        try:
            self._can_describe(f"{self._prefix}doctor")
        except (self._kafka_error, OSError) as error:
            return not isinstance(error, self._kafka.errors.CoordinatorNotAvailableError)
        return True

    def fetch_quotas(self) -> list[Quota]:
        """Return the client quotas, or an empty list on failure. Requires DESCRIBE_CONFIGS on the cluster."""
        from kafka.protocol.admin import DescribeClientQuotasRequest

        try:
            manager = self._admin._manager  # the library has this request, but no method for it
            response = manager.run(manager.send, DescribeClientQuotasRequest(components=[], strict=False))
        except (self._kafka_error, OSError, AttributeError):
            return []
        return [
            Quota(
                {part.entity_type: part.entity_name for part in entry.entity},
                {limit.key: limit.value for limit in entry.values},
            )
            for entry in response.entries or ()
        ]

    def _can_describe(self, transactional_id: str) -> bool:
        try:
            self._admin.describe_transactions([transactional_id])
        except self._kafka.errors.TransactionalIdNotFoundError:
            return True
        except self._kafka.errors.TransactionalIdAuthorizationFailedError:
            return False
        return True


def _build_open_transaction(
    partition: Any, producer: Any, id_by_producer: dict[int, str], descriptions: dict[str, Any], can_describe_all: bool
) -> OpenTransaction:
    """Combine a partition's producer state with the coordinator's description of the transaction."""
    transactional_id = id_by_producer.get(producer.producer_id)
    transaction = None if transactional_id is None else descriptions.get(transactional_id)
    is_open = transaction is not None and partition in transaction.topic_partitions
    since_ms = transaction.transaction_start_time_ms if transaction is not None and is_open else producer.last_timestamp
    # A coordinator describes only the last transaction of an id. The records may belong to an earlier one.
    is_latest = is_open or (transaction is not None and 0 <= transaction.transaction_start_time_ms < since_ms)
    return OpenTransaction(
        topic=partition.topic,
        partition=partition.partition,
        producer_id=producer.producer_id,
        start_offset=producer.current_transaction_start_offset,
        transactional_id=transactional_id,
        since_ms=since_ms,
        timeout_ms=transaction.transaction_timeout_ms if transaction is not None else None,
        hanging=not is_open and (transactional_id is not None or can_describe_all),
        state=transaction.state.value if transaction is not None and is_latest else "",
    )


def _summarize_error(error: Exception) -> str:
    first_line = str(error).splitlines()[0] if str(error) else ""
    return f"{type(error).__name__}: {first_line}" if first_line else type(error).__name__

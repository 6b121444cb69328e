"""Run Kafka admin requests with timeouts, and translate Kafka errors into user-facing ones.

Throughout, `action` completes the message "could not ...", and `required_acl` names the permission to mention if access
is denied, such as `READ on the topic T`. A ClusterError may be transient; a UsageError needs a fix by the user.
"""

import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from typing import TypeVar

from confluent_kafka import OFFSET_INVALID, IsolationLevel, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, ListOffsetsResultInfo, OffsetSpec

from epochfence.errors import AccessError, ClusterError, UsageError, tag_not_found
from epochfence.log.kafka.errors import LEADER_CHANGE_CODES, NO_RESPONSE_CODES, UNAUTHORIZED_CODES

T = TypeVar("T")
K = TypeVar("K")

_MAX_ATTEMPTS = 3
_ELECTION_POLL_S = 0.1
_ELECTION_TIMEOUT_FACTOR = 3
_PROBE_TIMEOUT_S = 3.0
_NO_LEADER_CODES = LEADER_CHANGE_CODES | {KafkaError._NOENT}
"""_NOENT means "No leaders found". The admin client still reports it minutes after the election of a leader."""

RESPONSE_TIMEOUT_S = 10.0
EARLIEST: OffsetSpec = OffsetSpec.earliest()  # type: ignore[no-untyped-call]
LATEST: OffsetSpec = OffsetSpec.latest()  # type: ignore[no-untyped-call]

# Caller errors, for which a retry cannot succeed.
_INVALID_REQUEST_CODES = {
    KafkaError.TOPIC_EXCEPTION,
    KafkaError.INVALID_PARTITIONS,
    KafkaError.INVALID_CONFIG,
    KafkaError.INVALID_REQUEST,
    KafkaError.POLICY_VIOLATION,
    KafkaError.SECURITY_DISABLED,  # a request about ACLs to a cluster without access control
}


def call_kafka(action: str, call: Callable[[], T], required_acl: str = "") -> T:
    """Return `call()`, converting a KafkaException to ClusterError or UsageError."""
    try:
        return call()
    except KafkaException as error:
        raise translate_kafka_error(action, error.args[0], required_acl) from None


def wait_for_response(action: str, future: "Future[T]", required_acl: str = "") -> T:
    """Return an admin request's result, translating errors. Waits a second longer than the request's own timeout."""
    try:
        return call_kafka(action, lambda: future.result(timeout=RESPONSE_TIMEOUT_S + 1), required_acl)
    except FutureTimeoutError:
        raise no_response_error(action, f"no answer within {RESPONSE_TIMEOUT_S:.0f} s") from None


def failed_with(future: "Future[T]", code: int) -> bool:
    """Wait for an admin request, and return whether it failed with this error code."""
    try:
        error = future.exception(timeout=RESPONSE_TIMEOUT_S + 1)
    except FutureTimeoutError:
        return False
    return isinstance(error, KafkaException) and error.args[0].code() == code


def send_with_retries(send: "Callable[[], dict[K, Future[T]]]") -> "dict[K, Future[T]]":
    """Send an admin request that is safe to repeat, and return its futures.

    Retries transport errors, which librdkafka reports if it picks a connection that is being closed as idle.
    """
    for _ in range(_MAX_ATTEMPTS):
        futures = send()
        if not any(failed_with(future, KafkaError._TRANSPORT) for future in futures.values()):
            break
    return futures


def fetch_broker_ids(admin: AdminClient, topic: str) -> list[int]:
    """Naming a topic keeps the response small."""

    def send() -> "dict[str, Future[list[int]]]":
        future: Future[list[int]] = Future()
        try:
            future.set_result(list(admin.list_topics(topic, RESPONSE_TIMEOUT_S).brokers))
        except KafkaException as error:
            future.set_exception(error)
        return {topic: future}

    return wait_for_response("list the brokers", send_with_retries(send)[topic])


def delete_records(action: str, admin: AdminClient, topic: str, partition: int, end: int) -> None:
    """Delete the records before the offset `end`."""
    delete_before = [TopicPartition(topic, partition, end)]
    [future] = send_with_retries(
        lambda: admin.delete_records(delete_before, request_timeout=RESPONSE_TIMEOUT_S)
    ).values()
    wait_for_response(action, future, f"DELETE on the topic {topic}")


def list_offsets(
    action: str,
    admin: AdminClient,
    specs: Mapping[TopicPartition, OffsetSpec],
    isolation: IsolationLevel = IsolationLevel.READ_UNCOMMITTED,
    timeout_s: float = RESPONSE_TIMEOUT_S,
) -> dict[TopicPartition, int]:
    """Like `fetch_offset_info`, but return only the offsets. A timestamp after the last record gives -1."""
    infos = fetch_offset_info(action, admin, specs, isolation, timeout_s)
    return {tp: int(info.offset) for tp, info in infos.items()}


def fetch_offset_info(
    action: str,
    admin: AdminClient,
    specs: Mapping[TopicPartition, OffsetSpec],
    isolation: IsolationLevel = IsolationLevel.READ_UNCOMMITTED,
    timeout_s: float = RESPONSE_TIMEOUT_S,
) -> dict[TopicPartition, ListOffsetsResultInfo]:
    """Fetch offsets and their timestamps, retrying through a leader election.

    The admin client caches leaders for minutes, even after a stale-leader error, so each retry refreshes the metadata.
    A killed broker remains the leader until its session expires (9 s by default), so retries continue for three times
    `timeout_s` as long as another broker responds.
    """
    deadline = time.monotonic() + _ELECTION_TIMEOUT_FACTOR * timeout_s
    while True:
        futures = send_with_retries(
            lambda: admin.list_offsets(dict(specs), isolation_level=isolation, request_timeout=timeout_s)
        )
        if not any(map(_is_leaderless, futures.values())) and not _has_dead_leader(admin, futures):
            return {tp: wait_for_response(action, futures[tp], format_describe_acl(tp.topic)) for tp in futures}
        if time.monotonic() > deadline:
            raise no_response_error(action, "it has no leader")
        for topic in {tp.topic for tp in specs}:
            _refresh_leaders(action, admin, topic, timeout_s)
        time.sleep(_ELECTION_POLL_S)


def _refresh_leaders(action: str, admin: AdminClient, topic: str, timeout_s: float) -> None:
    metadata = call_kafka(action, lambda: admin.list_topics(topic, timeout=timeout_s))
    error = metadata.topics[topic].error
    if error is not None and error.code() in UNAUTHORIZED_CODES:
        raise missing_acl_error(action, format_describe_acl(topic))


def _has_dead_leader(admin: AdminClient, futures: Mapping[TopicPartition, "Future[ListOffsetsResultInfo]"]) -> bool:
    """Return whether a leader failed to respond while the rest of the cluster is reachable."""
    for topic_partition, future in futures.items():
        if future.done() and any(failed_with(future, code) for code in NO_RESPONSE_CODES):
            try:
                return len(admin.list_topics(topic_partition.topic, timeout=_PROBE_TIMEOUT_S).brokers) > 1
            except KafkaException:
                return False
    return False


def _is_leaderless(future: "Future[ListOffsetsResultInfo]") -> bool:
    """Detect a missing leader, which shows as either an error or a successful response with an invalid offset."""
    if any(failed_with(future, code) for code in _NO_LEADER_CODES):
        return True
    return future.done() and future.exception() is None and future.result().offset == OFFSET_INVALID


def translate_kafka_error(action: str, error: KafkaError, required_acl: str = "") -> ClusterError | UsageError:
    if error.code() in UNAUTHORIZED_CODES:
        return missing_acl_error(action, required_acl or f"unknown ({error.name()})")
    if hint := get_compression_hint(error):
        return UsageError(f"could not {action}: {error.str()}. {hint}")
    if error.code() == KafkaError.INVALID_REPLICATION_FACTOR:
        advice = "Check that all brokers run, or give `topics apply` a --replication that fits, such as 1"
        return UsageError(f"could not {action}: {error.str().rstrip('.')}. {advice}")
    if error.code() in _INVALID_REQUEST_CODES:
        return UsageError(f"could not {action}: {error.str()}")
    if error.code() in NO_RESPONSE_CODES:
        return no_response_error(action, error.str())
    return ClusterError(f"could not {action}: {error.str()}")


def get_compression_hint(error: KafkaError) -> str:
    if error.code() in (KafkaError.UNSUPPORTED_COMPRESSION_TYPE, KafkaError.UNSUPPORTED_FOR_MESSAGE_FORMAT):
        return 'The cluster may not support lz4: set "compression.type" under [kafka] to "gzip" or "none"'
    return ""


def format_describe_acl(topic: str) -> str:
    return f"DESCRIBE on the topic {topic}, which READ and WRITE include"


def missing_acl_error(action: str, required_acl: str) -> AccessError:
    return AccessError(
        f"could not {action}: not authorized. Missing ACL: {required_acl}. `epochfence topics acls` prints what each "
        "role needs"
    )


_MISSING_TOPIC_GRACE_S = 60.0
_missing_topics: dict[str, tuple[float, float]] = {}
"""Topic -> monotonic times at which it was first and last reported missing."""


def lost_topic_error(topic: str, reason: str) -> ClusterError | UsageError:
    """Return the error for a topic that has disappeared since the client connected.

    A broker that just started may briefly report any topic as unknown. So this is a retriable ClusterError for the
    first minute, after which the topic is considered deleted.
    """
    now_s = time.monotonic()
    first_s, last_s = _missing_topics.get(topic, (now_s, now_s))
    if now_s - last_s > _MISSING_TOPIC_GRACE_S:
        first_s = now_s  # the last report is old, so this is a new outage
    _missing_topics[topic] = first_s, now_s
    message = f"{topic} no longer exists: {reason}. See `epochfence topics check`"
    return UsageError(message) if now_s - first_s > _MISSING_TOPIC_GRACE_S else ClusterError(message)


def mark_topic_present(topic: str) -> None:
    """Reset the grace period, since a rolling restart can hide a topic several times within a minute."""
    _missing_topics.pop(topic, None)


def no_response_error(action: str, reason: str) -> ClusterError:
    message = (
        f"could not {action}: the cluster does not answer ({reason}). Check that Kafka is running, its address "
        "(bootstrap_servers) and the [kafka] settings. For a local broker, run `epochfence broker start`"
    )
    return tag_not_found("cluster_response", ClusterError(message))

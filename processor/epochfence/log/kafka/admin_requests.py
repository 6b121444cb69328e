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

from epochfence.errors import AccessError, ClusterError, UsageError
from epochfence.log.kafka.errors import BETWEEN_LEADERS, NO_ANSWER, NOT_ALLOWED

Returned = TypeVar("Returned")

_ELECTION_POLL_S = 0.1
_ANSWERS_IN_AN_ELECTION = 3
_ANOTHER_BROKER_S = 3.0
_WITHOUT_A_LEADER = BETWEEN_LEADERS | {KafkaError._NOENT}
"""_NOENT means "No leaders found". The admin client still reports it minutes after the election of a leader."""

ANSWER_TIMEOUT_S = 10.0

# Caller errors, for which a retry cannot succeed.
_WRONG_REQUESTS = {
    KafkaError.TOPIC_EXCEPTION,
    KafkaError.INVALID_PARTITIONS,
    KafkaError.INVALID_REPLICATION_FACTOR,
    KafkaError.INVALID_CONFIG,
    KafkaError.INVALID_REQUEST,
    KafkaError.POLICY_VIOLATION,
    KafkaError.SECURITY_DISABLED,  # a request about ACLs to a cluster without access control
}


def ask(what: str, call: Callable[[], Returned], needs: str = "") -> Returned:
    """Return `call()`, converting a KafkaException to ClusterError or UsageError."""
    try:
        return call()
    except KafkaException as error:
        raise as_person_reads(what, error.args[0], needs) from None


def wait(what: str, future: "Future[Returned]", needs: str = "") -> Returned:
    """Return an admin request's result, translating errors. Waits a second longer than the request's own timeout."""
    try:
        return ask(what, lambda: future.result(timeout=ANSWER_TIMEOUT_S + 1), needs)
    except FutureTimeoutError:
        raise no_answer(what, f"no answer within {ANSWER_TIMEOUT_S:.0f} s") from None


def failed_with(future: "Future[Returned]", code: int) -> bool:
    """Wait for an admin request, and return whether it failed with this error code."""
    try:
        error = future.exception(timeout=ANSWER_TIMEOUT_S + 1)
    except FutureTimeoutError:
        return False
    return isinstance(error, KafkaException) and error.args[0].code() == code


def list_offsets(
    what: str,
    admin: AdminClient,
    asked: Mapping[TopicPartition, OffsetSpec],
    level: IsolationLevel = IsolationLevel.READ_UNCOMMITTED,
    timeout_s: float = ANSWER_TIMEOUT_S,
) -> dict[TopicPartition, int]:
    """Like `fetch_offset_info`, but return only the offsets. A timestamp after the last record gives -1."""
    return {place: int(answer.offset) for place, answer in look_up(what, admin, asked, level, timeout_s).items()}


def look_up(
    what: str,
    admin: AdminClient,
    asked: Mapping[TopicPartition, OffsetSpec],
    level: IsolationLevel = IsolationLevel.READ_UNCOMMITTED,
    timeout_s: float = ANSWER_TIMEOUT_S,
) -> dict[TopicPartition, ListOffsetsResultInfo]:
    """Fetch offsets and their timestamps, retrying through a leader election.

    The admin client caches leaders for minutes, even after a stale-leader error, so each retry refreshes the metadata.
    A killed broker remains the leader until its session expires (9 s by default), so retries continue for three times
    `timeout_s` as long as another broker responds.
    """
    deadline = time.monotonic() + _ANSWERS_IN_AN_ELECTION * timeout_s
    while True:
        futures = admin.list_offsets(dict(asked), isolation_level=level, request_timeout=timeout_s)
        if not any(map(_is_between_leaders, futures.values())) and not _has_dead_leader(admin, futures):
            return {place: wait(what, future, to_describe(place.topic)) for place, future in futures.items()}
        if time.monotonic() > deadline:
            raise no_answer(what, "it has no leader")
        for topic in {place.topic for place in asked}:
            _ask_for_leaders(what, admin, topic, timeout_s)
        time.sleep(_ELECTION_POLL_S)


def _ask_for_leaders(what: str, admin: AdminClient, topic: str, timeout_s: float) -> None:
    metadata = ask(what, lambda: admin.list_topics(topic, timeout=timeout_s))
    error = metadata.topics[topic].error
    if error is not None and error.code() in NOT_ALLOWED:
        raise missing_right(what, to_describe(topic))


def _has_dead_leader(admin: AdminClient, futures: Mapping[TopicPartition, "Future[ListOffsetsResultInfo]"]) -> bool:
    """Return whether a leader failed to respond while the rest of the cluster is reachable."""
    for place, future in futures.items():
        if future.done() and any(failed_with(future, code) for code in NO_ANSWER):
            try:
                return len(admin.list_topics(place.topic, timeout=_ANOTHER_BROKER_S).brokers) > 1
            except KafkaException:
                return False
    return False


def _is_between_leaders(future: "Future[ListOffsetsResultInfo]") -> bool:
    """Detect a missing leader, which shows as either an error or a successful response with an invalid offset."""
    if any(failed_with(future, code) for code in _WITHOUT_A_LEADER):
        return True
    return future.done() and future.exception() is None and future.result().offset == OFFSET_INVALID


def as_person_reads(what: str, error: KafkaError, needs: str = "") -> ClusterError | UsageError:
    if error.code() in NOT_ALLOWED:
        return missing_right(what, needs or f"the one behind {error.name()}")
    if advice := compression_advice(error):
        return UsageError(f"could not {what}: {error.str()}. {advice}")
    if error.code() in _WRONG_REQUESTS:
        return UsageError(f"could not {what}: {error.str()}")
    if error.code() in NO_ANSWER:
        return no_answer(what, error.str())
    return ClusterError(f"could not {what}: {error.str()}")


def compression_advice(error: KafkaError) -> str:
    if error.code() in (KafkaError.UNSUPPORTED_COMPRESSION_TYPE, KafkaError.UNSUPPORTED_FOR_MESSAGE_FORMAT):
        return 'The cluster may not support lz4: set "compression.type" under [kafka] to "gzip" or "none"'
    return ""


def to_describe(topic: str) -> str:
    return f"DESCRIBE on the topic {topic}, which READ and WRITE include"


def missing_right(what: str, needs: str) -> AccessError:
    return AccessError(
        f"could not {what}: the cluster does not allow it. A right is missing: {needs}. `epochfence topics acls` "
        "prints what each role needs"
    )


_ABSENT_MAX_S = 60.0
_absent: dict[str, tuple[float, float]] = {}
"""Topic -> monotonic times at which it was first and last reported missing."""


def lost_topic(topic: str, why: str) -> ClusterError | UsageError:
    """Return the error for a topic that has disappeared since the client connected.

    A broker that just started may briefly report any topic as unknown. So this is a retriable ClusterError for the
    first minute, after which the topic is considered deleted.
    """
    now_s = time.monotonic()
    first_s, last_s = _absent.get(topic, (now_s, now_s))
    if now_s - last_s > _ABSENT_MAX_S:
        # The last report is old, so this is a new outage.
        first_s = now_s
    _absent[topic] = first_s, now_s
    said = f"{topic} is not there any more: {why}. See `epochfence topics check`"
    if now_s - first_s > _ABSENT_MAX_S:
        return UsageError(said)
    return ClusterError(said)


def topic_is_there(topic: str) -> None:
    """Reset the grace period, since a rolling restart can hide a topic several times within a minute."""
    _absent.pop(topic, None)


def no_answer(what: str, why: str) -> ClusterError:
    return ClusterError(
        f"could not {what}: the cluster does not answer ({why}). Check that it runs, and check bootstrap_servers and "
        "[kafka]. `epochfence broker start` starts one on this machine"
    )

"""Sends requests to a cluster with a time limit, and turns Kafka's errors into messages for users."""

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
"""How long one answer of the cluster may take."""

# Errors of the caller: the request can never succeed. All others are the cluster's.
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
    """Return `call()`. A KafkaException becomes a ClusterError or UsageError.

    `what` completes the message "could not …". `needs` names the right that the call needs, such as `READ on the topic
    T`.
    """
    try:
        return call()
    except KafkaException as error:
        raise as_person_reads(what, error.args[0], needs) from None


def wait(what: str, future: "Future[Returned]", needs: str = "") -> Returned:
    """The result of an admin request, with the errors of `ask`. The request's own timeout is ANSWER_TIMEOUT_S."""
    try:
        return ask(what, lambda: future.result(timeout=ANSWER_TIMEOUT_S + 1), needs)
    except FutureTimeoutError:
        raise no_answer(what, f"no answer within {ANSWER_TIMEOUT_S:.0f} s") from None


def failed_with(future: "Future[Returned]", code: int) -> bool:
    """Whether this error is the answer to an admin request."""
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
    """The offset of each place; -1 if the request was for a time and no record is as late. Raises the errors of
    `wait`."""
    return {place: int(answer.offset) for place, answer in look_up(what, admin, asked, level, timeout_s).items()}


def look_up(
    what: str,
    admin: AdminClient,
    asked: Mapping[TopicPartition, OffsetSpec],
    level: IsolationLevel = IsolationLevel.READ_UNCOMMITTED,
    timeout_s: float = ANSWER_TIMEOUT_S,
) -> dict[TopicPartition, ListOffsetsResultInfo]:
    """Ask the leaders of partitions for offsets, each with the timestamp of its record.

    An admin client keeps its list of leaders for minutes, even after an answer that the list is old. After an election
    it would get the same error repeatedly. So this function first makes it look up the leaders.

    A broker that was killed stays the leader until its session has ended, by default after 9 seconds. Until then it
    does not answer. So while another broker answers, this waits for three times `timeout_s`.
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
    """Make the admin client look up the leaders. Raises AccessError if the topic may not be described."""
    metadata = ask(what, lambda: admin.list_topics(topic, timeout=timeout_s))
    error = metadata.topics[topic].error
    if error is not None and error.code() in NOT_ALLOWED:
        raise missing_right(what, to_describe(topic))


def _has_dead_leader(admin: AdminClient, futures: Mapping[TopicPartition, "Future[ListOffsetsResultInfo]"]) -> bool:
    """Whether a leader has not answered, although the cluster does."""
    for place, future in futures.items():
        if future.done() and any(failed_with(future, code) for code in NO_ANSWER):
            try:
                return len(admin.list_topics(place.topic, timeout=_ANOTHER_BROKER_S).brokers) > 1
            except KafkaException:
                return False
    return False


def _is_between_leaders(future: "Future[ListOffsetsResultInfo]") -> bool:
    """Whether the answer means that the partition has no leader. Sometimes it has no error, only no offset."""
    if any(failed_with(future, code) for code in _WITHOUT_A_LEADER):
        return True
    return future.done() and future.exception() is None and future.result().offset == OFFSET_INVALID


def as_person_reads(what: str, error: KafkaError, needs: str = "") -> ClusterError | UsageError:
    """The error to raise for an error of Kafka. `needs` as in `ask`."""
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
    """Advice for the user if the error means that the cluster refuses the compression. Otherwise an empty text."""
    if error.code() in (KafkaError.UNSUPPORTED_COMPRESSION_TYPE, KafkaError.UNSUPPORTED_FOR_MESSAGE_FORMAT):
        return 'The cluster may not support lz4: set "compression.type" under [kafka] to "gzip" or "none"'
    return ""


def to_describe(topic: str) -> str:
    """The right to see a topic, as `ask` takes it."""
    return f"DESCRIBE on the topic {topic}, which READ and WRITE include"


def missing_right(what: str, needs: str) -> AccessError:
    """The error to raise if the cluster does not allow the request."""
    return AccessError(
        f"could not {what}: the cluster does not allow it. A right is missing: {needs}. `epochfence topics acls` "
        "prints what each role needs"
    )


_ABSENT_MAX_S = 60.0
"""A topic that the cluster does not know for longer was deleted."""
_absent: dict[str, tuple[float, float]] = {}
"""For each topic that was missing after it had been there: when the cluster first and last said so, in monotonic
seconds."""


def lost_topic(topic: str, why: str) -> ClusterError | UsageError:
    """The error to raise if the cluster does not know a topic that was there when the client began.

    A broker that has just started may say so for a moment about any topic. So for a minute this is a ClusterError, and
    callers retry.
    """
    now_s = time.monotonic()
    first_s, last_s = _absent.get(topic, (now_s, now_s))
    if now_s - last_s > _ABSENT_MAX_S:
        first_s = now_s  # it was there again
    _absent[topic] = first_s, now_s
    said = f"{topic} is not there any more: {why}. See `epochfence topics check`"
    if now_s - first_s > _ABSENT_MAX_S:
        return UsageError(said)
    return ClusterError(said)


def topic_is_there(topic: str) -> None:
    """Note that the cluster knows the topic. If brokers restart one after the other, it may be missing several times
    in a minute."""
    _absent.pop(topic, None)


def no_answer(what: str, why: str) -> ClusterError:
    """The error to raise if the cluster does not answer."""
    return ClusterError(
        f"could not {what}: the cluster does not answer ({why}). Check that it runs, and check bootstrap_servers and "
        "[kafka]. `epochfence broker start` starts one on this machine"
    )

"""Says which rejections mean a misconfigured sender, and what fixes each.

Other rejections, such as STALE_EPOCH and DUPLICATE, are the normal work of the fence. The processor's log, its metrics,
`doctor`, `watch` and the audit all use this one table.
"""

from typing import Final, NamedTuple

from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.protocol.ledgers import FIRST_RULES, PREFIX
from epochfence.protocol.vocabulary import EventType, Reason
from epochfence.text.printable import printable

EXTRA_PARTITION: Final = "EXTRA_PARTITION"
"""Stands for a reason if a record is in a partition beyond the pinned count, and so has no decision."""
MAX_KINDS: Final = 100
"""Senders choose their names. Beyond this many kinds, a count leaves the name out."""
_NAME_CHARACTERS: Final = 100

_FIXES: Final[dict[str, str]] = {
    Reason.MISROUTED: (
        "use the call_id as the key, and send to partition murmur2(key) % {count}. librdkafka needs "
        "partitioner=murmur2_random, and an explicit partition if the topic has more than {count}"
    ),
    EXTRA_PARTITION: (
        "no processor reads this partition. A producer's partitioner uses all partitions of a topic, so give it the "
        "partition murmur2(key) % {count} explicitly, or upgrade it if it is epochfence's"
    ),
    Reason.UNDECODABLE: (
        "write the topic's Avro schema in single-object encoding, with at most 1 MiB. For Confluent's wire format, set "
        "schema_registry_url on the processor. After an upgrade of senders, run `epochfence topics apply`"
    ),
    Reason.MALFORMED: (
        "keep the fields within the ranges that the schema states. An answer needs an epoch and an execution_id, and "
        "a SUCCESS needs a payload"
    ),
    Reason.OVERSIZED: "send a reference instead of the body, or raise max_body_bytes on the processor",
    Reason.EXPIRED: (
        "for a new call, set occurred_at_ms to the present time in ms and check the sender's clock, or raise "
        "retention_ms. A redelivered call must keep its time, or it would run twice"
    ),
    Reason.WRONG_INCARNATION: "copy the incarnation from the dispatch, and send the answer to the dispatch's log",
    Reason.FUTURE_EPOCH: "copy the epoch from the dispatch",
    Reason.WRONG_SPEAKER: "answer a CALL dispatch in `results`, and a COMPENSATE dispatch in `compensations`",
    Reason.UNKNOWN_CALL: "check the call_id and the sender's topic_prefix. For a very late answer, raise retention_ms",
}
SENDER_FAULTS: Final = tuple(reason for reason in Reason if reason in _FIXES)


def is_sender_fault(decision: Decision) -> bool:
    """Whether a correctly configured sender would not have got this decision."""
    reason = decision.reason
    if reason not in _FIXES:
        return False
    if reason is Reason.UNKNOWN_CALL:  # questions and repeated compensations may meet a forgotten call
        return decision.event is EventType.RESULT
    if reason is Reason.WRONG_INCARNATION:
        return not decision.is_question
    if reason is Reason.MALFORMED and decision.rules_version < FIRST_RULES:
        return not decision.call_id.startswith(PREFIX)  # a client finds out that these rules have no ledgers
    return True


class RejectionKind(NamedTuple):
    """Rejections that have one cause. `sender` is the name that the event gives, or empty if that is not known."""

    reason: str
    topic: str
    sender: str

    def fix(self, partition_count: int) -> str:
        """What to change."""
        return _FIXES[self.reason].format(count=partition_count)

    def without_sender(self) -> "RejectionKind":
        """The kind that counts these rejections beyond MAX_KINDS."""
        return self._replace(sender="")


def rejection_kind(reason: str, topic: str, event: Event | None) -> RejectionKind:
    """The kind of a rejected event. `event` is None if it cannot be read."""
    sender = "" if event is None else printable(event.source[:_NAME_CHARACTERS])
    return RejectionKind(str(reason), topic, sender)


def count_rejections(counts: dict[RejectionKind, int], kind: RejectionKind, more: int = 1) -> None:
    """Add to counts that stay bounded."""
    if kind not in counts and len(counts) >= MAX_KINDS:
        kind = kind.without_sender()
    counts[kind] = counts.get(kind, 0) + more

"""Identifies rejected events that indicate a misconfigured sender, and suggests a fix for each.

Other rejections, such as STALE_EPOCH and DUPLICATE, are part of normal fencing. The processor's logging and metrics,
`doctor`, `watch` and the audit all share this table.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, Input
from epochfence.protocol.ledgers import LEDGER_PREFIX, MIN_LEDGER_RULES_VERSION
from epochfence.protocol.vocabulary import EventType, Reason
from epochfence.text.formatting import pluralize, printable

EXTRA_PARTITION: Final = "EXTRA_PARTITION"
"""A pseudo-reason for records beyond the log's fixed partition count, which never get a decision."""
MAX_KINDS: Final = 100
"""Caps cardinality, since sender names are arbitrary. Further kinds are counted without the sender."""
MAX_ID_CHARS: Final = 256
_MAX_SENDER_LENGTH: Final = 100

_FIX_BY_REASON: Final[dict[str, str]] = {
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
SENDER_FAULTS: Final = tuple(reason for reason in Reason if reason in _FIX_BY_REASON)


def is_sender_fault(decision: Decision) -> bool:
    """Return whether the decision rejects an event that a correctly configured sender would not have sent."""
    reason = decision.reason
    if reason not in _FIX_BY_REASON:
        return False
    # State queries and resent compensations may legitimately refer to an expired call.
    if reason is Reason.UNKNOWN_CALL:
        return decision.event is EventType.RESULT
    if reason is Reason.WRONG_INCARNATION:
        return not decision.is_question
    if reason is Reason.MALFORMED and decision.rules_version < MIN_LEDGER_RULES_VERSION:
        # Rules 1 and 2 reject ledger requests, which is how a client learns that the processor still applies them.
        return not decision.call_id.startswith(LEDGER_PREFIX)
    return True


class RejectionKind(NamedTuple):
    """The key by which rejections are grouped. `sender` is the event's `source`, or empty if unknown."""

    reason: str
    topic: str
    sender: str

    def describe_fix(self, partition_count: int) -> str:
        return _FIX_BY_REASON[self.reason].format(count=partition_count)

    def without_sender(self) -> "RejectionKind":
        return self._replace(sender="")


def classify_rejection(reason: str, topic: str, event: Event | None) -> RejectionKind:
    """Build the grouping key for a rejection. `event` is None if it could not be decoded."""
    sender = "" if event is None else printable(event.source[:_MAX_SENDER_LENGTH])
    return RejectionKind(str(reason), topic, sender)


def count_rejections(counts: dict[RejectionKind, int], kind: RejectionKind, increment: int = 1) -> None:
    if kind not in counts and len(counts) >= MAX_KINDS:
        kind = kind.without_sender()
    counts[kind] = counts.get(kind, 0) + increment


@dataclass
class RejectionGroup:
    kind: RejectionKind
    fix: str
    newest: Input
    count: int = 0
    call_ids: list[str] = field(default_factory=list)
    """The most recently read examples."""

    def __str__(self) -> str:
        records = pluralize(self.count, "record")
        sender = f"the sender {self.kind.sender}" if self.kind.sender else "an unknown sender"
        location = f"{self.newest.topic}[{self.newest.partition}]@{self.newest.offset}"
        calls = f" Calls include {format_call_ids(self.call_ids)}." if self.call_ids else ""
        return f"{self.kind.reason}: {records} from {sender}, the newest at {location}.{calls} Fix: {self.fix}"

    def to_json(self) -> dict[str, Any]:
        details = {"count": self.count, "newest_ms": self.newest.timestamp_ms, "call_ids": self.call_ids}
        return {**self.kind._asdict(), **details, "fix": self.fix}


def format_call_ids(call_ids: Iterable[str]) -> str:
    """Join untrusted call ids, truncated and escaped for a terminal."""
    return ", ".join(printable(call_id[:MAX_ID_CHARS]) for call_id in call_ids)

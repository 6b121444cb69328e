"""The one transition that only `epochfence import` makes: it escalates a call whose outcome was lost with the old log.

A booking is running when the log is copied. The old log goes on, so the booking may have been confirmed, refused or
undone since. The restored log cannot know, and must order neither the tool nor its undo:

    at the recovery point    input                     the fold would       this does
    the call is undecided    its ToolCall              dispatch the tool    ESCALATE OUTCOME_UNKNOWN
    the call is open         a Timeout, or an error    dispatch the undo    ESCALATE OUTCOME_UNKNOWN

The live epoch jumps past `max_epochs`. So no late result can start an undo, and an operator's undo has a higher fence
token than any that the old log can have given the tool.

A processor never makes this decision. A replay recognizes it by its verdict and reason, as it does a repair.
"""

from typing import Final

from epochfence.protocol.decisions import Decision, build_decision
from epochfence.protocol.events import Event, Input, Result, ToolCall
from epochfence.protocol.fold import R1_OPEN, R15_ESCALATE, R16_REPLAY, R17_COMPENSATE, R22_OUTCOME_UNKNOWN, match_row
from epochfence.protocol.records import CallRecord, copy_record, opened
from epochfence.protocol.vocabulary import Kind, Reason, Status, Verdict

_REPLACED_ROWS: Final = (R1_OPEN, R15_ESCALATE, R16_REPLAY, R17_COMPENSATE, R22_OUTCOME_UNKNOWN)


def can_escalate(record: CallRecord | None, event: Event, max_body_bytes: int) -> bool:
    """Return whether the event opens a call, or ends the live epoch of one that has no outcome yet."""
    is_committed = record is not None and record.status is Status.COMMITTED
    return not is_committed and match_row(record, event, max_body_bytes) in _REPLACED_ROWS


def escalate_lost_outcome(
    record: CallRecord | None, event: Event, origin: Input, seq: int, rules_version: int
) -> tuple[CallRecord, Decision]:
    """Decide an event for which `can_escalate` is true, in place of `fold`."""
    if record is None:
        assert type(event) is ToolCall
        escalated = opened(event, origin, seq)
    else:
        escalated = copy_record(record)
        escalated.seq = seq
        escalated.call_seq += 1
    if type(event) is Result and event.payload is not None:
        escalated.evidence = event.payload
    escalated.live_epoch = max(escalated.live_epoch, escalated.max_epochs) + 1
    escalated.live_since_ms = origin.timestamp_ms
    escalated.kind = Kind.COMPENSATION
    escalated.status = Status.ESCALATED
    verdict, reason = Verdict.ESCALATE, Reason.OUTCOME_UNKNOWN
    return escalated, build_decision(escalated, event, origin, verdict, reason, None, False, rules_version)

"""Recognizes a call that was in doubt and ended with its effect in place, for the processor's metrics.

For example, an email's request times out, and a lookup then finds the email. Clients mark such events, as
wire/event_ids.py describes. The processor only counts the markers: no decision depends on them.
"""

from enum import StrEnum
from typing import Final

from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import KEPT_EXECUTION_ID
from epochfence.protocol.vocabulary import Outcome, Verdict
from epochfence.wire.event_ids import ReasonCode, keeps_effect, parse_event_reason, parse_result_source

_FINISHED_CODE: Final[str] = ReasonCode.FINISHED.value


class DoubtResolution(StrEnum):
    """How an in-doubt call was resolved with its effect left in place. The values are metric labels."""

    FINISHED = "finished"  # its result was recovered while the caller waited
    KEPT_BY_FENCE = "kept_by_fence"  # its result was recovered after the call was aborted
    KEPT_BY_PERSON = "kept_by_person"  # closed by hand, with `epochfence resolve`


def classify_doubt_resolution(decision: Decision) -> DoubtResolution | None:
    """Return how the decision resolves an in-doubt call while keeping its effect, or None if it does not."""
    # COMMIT closes a call for the first time. SETTLE closes it again, after a late result has reopened it.
    if decision.verdict is not Verdict.COMMIT and decision.verdict is not Verdict.SETTLE:
        return None
    if decision.outcome is Outcome.SUCCESS:  # a tool reports SUCCESS, whereas a reply to an undo request says OK
        if not decision.input.event_id.startswith(_FINISHED_CODE):  # spares most results a call of interpreted code
            return None
        return None if parse_result_source(decision) is None else DoubtResolution.FINISHED
    if decision.execution_id != KEPT_EXECUTION_ID or decision.outcome is not Outcome.OK or not keeps_effect(decision):
        return None
    code = parse_event_reason(decision.input.event_id).code
    if code == ReasonCode.EFFECT_UNKNOWN:
        return None
    is_kept_by_fence = code == ReasonCode.KEPT_BY_FENCE
    return DoubtResolution.KEPT_BY_FENCE if is_kept_by_fence else DoubtResolution.KEPT_BY_PERSON

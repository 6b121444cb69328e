"""Recognizes a call that was in doubt and ended with its effect in place, for the processor's metrics.

For example, an email's request times out, and a lookup then finds the email. Clients mark such events, as
protocol/conventions/finishing.py describes. The processor only counts the markers: no decision depends on them.
"""

from enum import StrEnum

from epochfence.protocol.conventions.finishing import parse_result_source
from epochfence.protocol.conventions.reason_codes import ReasonCode
from epochfence.protocol.conventions.resolutions import KEPT_EXECUTION_ID, Closer, parse_resolution
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Outcome, Verdict

FINISHED_MARKER = f"{ReasonCode.FINISHED}/".encode()
"""The start of the encoded event_id of a recovered result."""
KEPT_MARKER = KEPT_EXECUTION_ID.encode()
"""The encoded execution_id of a Compensation that keeps the effect."""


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
        return None if parse_result_source(decision) is None else DoubtResolution.FINISHED
    if decision.outcome is not Outcome.OK:
        return None
    resolution = parse_resolution(decision)
    if not resolution.is_effect_kept:
        return None
    return DoubtResolution.KEPT_BY_FENCE if resolution.closed_by is Closer.FENCE else DoubtResolution.KEPT_BY_PERSON

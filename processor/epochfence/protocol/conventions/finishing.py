"""How finishing (forward recovery) is recorded in the log.

A call is in doubt when it has no result but may have had an effect. A `Fence` can finish such a call, by retrying it or
looking up its effect, instead of undoing it. The steps are marked in event ids, as `CODE/NONCE DETAIL`:

1. The ToolCall has the label `~finish`. Its id also has the detail `finish`, because decisions do not carry labels.
2. If a result is recovered while the caller is still waiting, a SUCCESS commits with the code `finished` and a
   `ResultSource` value as its detail. A result that arrived on time has no code.
3. Otherwise the call is fenced, but not undone. Finishing continues until a cancellation or a failed compensation.
4. A result recovered after that is sent with the same code. It is rejected as stale, and the rejection passes it to the
   compensator as evidence. The `Fence` then closes the call as kept, with an OK whose detail is that decision's `seq`.
"""

from collections.abc import Mapping
from enum import StrEnum

from epochfence.protocol.conventions.reason_codes import ReasonCode, parse_event_reason
from epochfence.protocol.conventions.relations import FINISH_LABEL
from epochfence.protocol.conventions.resolutions import Closer, parse_resolution
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Outcome, Verdict

FINISH_DETAIL = "finish"
_RESENT_SUFFIX = ", resent after its lookup found nothing"
_FINISHING_CALL_SUFFIX = f" {FINISH_DETAIL}"
_FINISHED_PREFIX = f"{ReasonCode.FINISHED}/"


class FinishLabel(StrEnum):
    """Values of the `~finish` label: whether the tool has an undo. A finishing call's `max_epochs` does not tell."""

    UNDO = "undo"
    NO_UNDO = "no undo"


class ResultSource(StrEnum):
    """Where the result of an in-doubt call came from: the original request, a retry, or the user's lookup function."""

    LATE_ANSWER = "late answer"
    ANOTHER_TRY = "another try"
    LOOKUP = "lookup"


class DoubtResolution(StrEnum):
    """How an in-doubt call was resolved with its effect left in place. The values are metric labels."""

    FINISHED = "finished"
    KEPT_BY_FENCE = "kept_by_fence"
    KEPT_BY_PERSON = "kept_by_person"


def uses_forward_recovery(labels: Mapping[str, str]) -> bool:
    return FINISH_LABEL in labels


def opens_with_forward_recovery(open_decision: Decision) -> bool:
    return open_decision.input.event_id.endswith(_FINISHING_CALL_SUFFIX)


def format_finished_reason(result_source: ResultSource, *, is_resent: bool = False) -> str:
    """Build the event id's code and detail, one per line, for a SUCCESS that resolves an in-doubt call."""
    return f"{ReasonCode.FINISHED}\n{result_source}{_RESENT_SUFFIX if is_resent else ''}"


def parse_result_source(success_decision: Decision) -> ResultSource | None:
    """Return how the result was recovered, or None if it arrived on time."""
    if not success_decision.input.event_id.startswith(_FINISHED_PREFIX):
        return None
    detail = parse_event_reason(success_decision.input.event_id).detail.removesuffix(_RESENT_SUFFIX)
    return next((result_source for result_source in ResultSource if result_source == detail), None)


def is_resent(success_decision: Decision) -> bool:
    """Whether the request was resent after an empty lookup. If that read stale data, the effect now exists twice."""
    return success_decision.input.event_id.endswith(_RESENT_SUFFIX)


def format_kept_reason(result_seq: int) -> str:
    """Build the event id's code and detail for the compensation OK with which a `Fence` keeps a late result."""
    return f"{ReasonCode.KEPT_BY_FENCE}\n{result_seq}"


def parse_kept_result_seq(ok_decision: Decision) -> int | None:
    """Return the `seq` of the decision that carries the kept result as evidence, or None for any other OK."""
    code, detail = parse_event_reason(ok_decision.input.event_id)
    if code != ReasonCode.KEPT_BY_FENCE or not (detail.isascii() and detail.isdigit()):
        return None
    return int(detail)


def classify_doubt_resolution(decision: Decision) -> DoubtResolution | None:
    """Return how the decision resolves an in-doubt call while keeping its effect, or None if it does not."""
    if decision.verdict is not Verdict.COMMIT and decision.verdict is not Verdict.SETTLE:
        return None
    if decision.outcome is Outcome.SUCCESS:
        return None if parse_result_source(decision) is None else DoubtResolution.FINISHED
    if decision.outcome is not Outcome.OK:
        return None
    resolution = parse_resolution(decision)
    if not resolution.is_effect_kept:
        return None
    return DoubtResolution.KEPT_BY_FENCE if resolution.closed_by is Closer.FENCE else DoubtResolution.KEPT_BY_PERSON


# For programs and pickles of the releases up to 0.7.0.
FinishedBy = ResultSource

"""How finishing (forward recovery) is recorded in the log.

A call is in doubt when it has no result but may have had an effect. A `Fence` can finish such a call, by retrying it or
looking up its effect, instead of undoing it. The steps are marked in event ids, as `CODE/NONCE DETAIL`:

1. The ToolCall has the label `~finish`. Its id also has the detail `finish`, because decisions do not carry labels.
2. If a result is recovered while the caller is still waiting, a SUCCESS commits with the code `finished` and a
   `FinishedBy` value as its detail. A result that arrived on time has no code.
3. Otherwise the call is fenced, but not undone. Finishing continues until a cancellation or a failed compensation.
4. A result recovered after that is sent with the same code. It is rejected as stale, and the rejection passes it to the
   compensator as evidence. The `Fence` then closes the call as kept, with an OK whose detail is that decision's `seq`.
"""

from collections.abc import Mapping
from enum import StrEnum

from epochfence.protocol.conventions.closings import Closer, closing_of
from epochfence.protocol.conventions.relations import FINISH
from epochfence.protocol.conventions.remarks import Why, remark_of
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Outcome, Verdict

FINISH_DETAIL = "finish"
"""The detail in the event id of a finishing call's ToolCall."""
_RESENT = ", resent after its lookup found nothing"
_OPENING_END = f" {FINISH_DETAIL}"
_FINISHED = f"{Why.FINISHED}/"


class FinishLabel(StrEnum):
    """Values of the `~finish` label: whether the tool has an undo. A finishing call's `max_epochs` does not tell."""

    UNDO = "undo"
    NO_UNDO = "no undo"


class FinishedBy(StrEnum):
    """Where the result of an in-doubt call came from: the original request, a retry, or the user's lookup function."""

    LATE_ANSWER = "late answer"
    ANOTHER_TRY = "another try"
    LOOKUP = "lookup"


class DoubtEnd(StrEnum):
    """How an in-doubt call was resolved with its effect left in place. The values are metric labels."""

    FINISHED = "finished"
    KEPT_BY_FENCE = "kept_by_fence"
    KEPT_BY_PERSON = "kept_by_person"


def is_finishing(labels: Mapping[str, str]) -> bool:
    return FINISH in labels


def opens_finishing_call(opening: Decision) -> bool:
    return opening.input.event_id.endswith(_OPENING_END)


def finished_why(by: FinishedBy, *, is_resent: bool = False) -> str:
    """Build the `new_id` argument for a SUCCESS that resolves an in-doubt call."""
    return f"{Why.FINISHED}\n{by}{_RESENT if is_resent else ''}"


def finished_by(success: Decision) -> FinishedBy | None:
    """Return how the result was recovered, or None if it arrived on time."""
    if not success.input.event_id.startswith(_FINISHED):
        return None
    detail = remark_of(success.input.event_id).detail.removesuffix(_RESENT)
    return next((by for by in FinishedBy if by == detail), None)


def is_resent(success: Decision) -> bool:
    """Return whether the request was resent because a lookup found nothing.

    If the lookup read stale data, the effect now exists twice.
    """
    return success.input.event_id.endswith(_RESENT)


def kept_why(answer_seq: int) -> str:
    """Build the `new_id` argument for the OK with which a `Fence` keeps a late result."""
    return f"{Why.KEPT_BY_THE_FENCE}\n{answer_seq}"


def kept_answer_seq(ok: Decision) -> int | None:
    """Return the `seq` of the decision that carries the kept result as evidence, or None for any other OK."""
    why, detail = remark_of(ok.input.event_id)
    if why != Why.KEPT_BY_THE_FENCE or not (detail.isascii() and detail.isdigit()):
        return None
    return int(detail)


def doubt_end_of(decision: Decision) -> DoubtEnd | None:
    """Return how the decision resolves an in-doubt call while keeping its effect, or None if it does not."""
    if decision.verdict is not Verdict.COMMIT and decision.verdict is not Verdict.SETTLE:
        return None
    if decision.outcome is Outcome.SUCCESS:
        return None if finished_by(decision) is None else DoubtEnd.FINISHED
    if decision.outcome is not Outcome.OK:
        return None
    closing = closing_of(decision)
    if not closing.effect_stays:
        return None
    return DoubtEnd.KEPT_BY_FENCE if closing.by is Closer.FENCE else DoubtEnd.KEPT_BY_PERSON

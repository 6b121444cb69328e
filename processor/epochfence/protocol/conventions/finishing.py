"""How the log shows a call that a fence finishes when it is in doubt, in place of undoing it.

1. The ToolCall has the label `~finish`. The remark of its id says so too, because decisions repeat no labels.
2. If the doubt ends while the caller waits, a SUCCESS commits. Its remark has the WHY `finished`, and a `FinishedBy`
   as its DETAIL. An answer that came in time has no remark.
3. Otherwise the call is fenced, but nothing is undone: it is *under way*. A cancellation or a failed compensation ends
   the finishing.
4. A later answer is a stale SUCCESS with the same remark. Its decision dispatches the answer as evidence. The fence
   then closes the call as kept (see `closings`). The DETAIL of that OK is the `seq` of the decision with the answer.
"""

from collections.abc import Mapping
from enum import StrEnum

from epochfence.protocol.conventions.closings import Closer, closing_of
from epochfence.protocol.conventions.relations import FINISH
from epochfence.protocol.conventions.remarks import Why, remark_of
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Outcome, Verdict

FINISH_DETAIL = "finish"
"""The DETAIL in the id of a finishing call's ToolCall."""
_RESENT = ", resent after its lookup found nothing"
_OPENING_END = f" {FINISH_DETAIL}"
_FINISHED = f"{Why.FINISHED}/"


class FinishLabel(StrEnum):
    """The values of the label `~finish`. They say whether the tool has an undo, because `max_epochs` does not."""

    UNDO = "undo"
    NO_UNDO = "no undo"


class FinishedBy(StrEnum):
    """The source of the answer that has ended the doubt."""

    LATE_ANSWER = "late answer"
    ANOTHER_TRY = "another try"
    LOOKUP = "lookup"


class DoubtEnd(StrEnum):
    """The ways in which a doubt ends and the effect stays. The values are labels of a metric."""

    FINISHED = "finished"
    KEPT_BY_FENCE = "kept_by_fence"
    KEPT_BY_PERSON = "kept_by_person"


def is_finishing(labels: Mapping[str, str]) -> bool:
    """Whether a fence finishes the call with these labels."""
    return FINISH in labels


def opens_finishing_call(opening: Decision) -> bool:
    """Whether this decision opens a call that a fence finishes. The end of its event_id says so."""
    return opening.input.event_id.endswith(_OPENING_END)


def finished_why(by: FinishedBy, *, is_resent: bool = False) -> str:
    """The remark of a SUCCESS that ends a doubt, in the form that `new_id` takes."""
    return f"{Why.FINISHED}\n{by}{_RESENT if is_resent else ''}"


def finished_by(success: Decision) -> FinishedBy | None:
    """How the doubt was ended, by the decision about a SUCCESS. None for an answer that came in time."""
    if not success.input.event_id.startswith(_FINISHED):
        return None
    detail = remark_of(success.input.event_id).detail.removesuffix(_RESENT)
    return next((by for by in FinishedBy if by == detail), None)


def is_resent(success: Decision) -> bool:
    """Whether the try of this SUCCESS began only because a lookup had found nothing. A lagging search doubles it."""
    return success.input.event_id.endswith(_RESENT)


def kept_why(answer_seq: int) -> str:
    """The remark of the OK by which a fence keeps a call, in the form that `new_id` takes."""
    return f"{Why.KEPT_BY_THE_FENCE}\n{answer_seq}"


def kept_answer_seq(ok: Decision) -> int | None:
    """The `seq` of the decision whose dispatch has the kept answer as its evidence. None for any other OK."""
    why, detail = remark_of(ok.input.event_id)
    if why != Why.KEPT_BY_THE_FENCE or not (detail.isascii() and detail.isdigit()):
        return None
    return int(detail)


def doubt_end_of(decision: Decision) -> DoubtEnd | None:
    """How this decision ends a doubt with an effect that stays. None for all other decisions."""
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

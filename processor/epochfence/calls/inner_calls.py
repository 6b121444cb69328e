"""What the inner calls of a tool mean for its failure. A refusal must not leave their effects."""

from collections.abc import Container

from epochfence.calls.request import Services
from epochfence.calls.rollback.wait_limits import OuterCall
from epochfence.calls.run_state import Run
from epochfence.clients.function_runner import NoEffect
from epochfence.errors import EpochfenceError
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.no_effect import NoEffectKind, no_effect_reason


class InnerCallsStandError(EpochfenceError):
    """A tool has said that it had no effect, but its inner calls could not be undone."""


def is_caused_by(error: BaseException, call_ids: Container[str]) -> bool:
    """Whether the error, a cause of it or a member of its group has the `outcome` of one of these calls."""
    errors = [error]
    for each in errors:
        if getattr(getattr(each, "outcome", None), "call_id", None) in call_ids:
            return True
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        errors += [other for other in (each.__cause__, *members) if other is not None and other not in errors]
    return False


async def take_back_inner_calls(services: Services, run: Run, refusal: NoEffect) -> None:
    """Undo the inner calls of a run that its tool has refused. Raises InnerCallsStandError.

    A run that asks a question or has not started leaves them to the next run.
    """
    if no_effect_reason(refusal.payload).kind is not NoEffectKind.REFUSED:
        return
    outer = OuterCall(CallRef(run.call_id, run.incarnation), str(run.lineage), run.lineage.call_id != run.call_id)
    # An earlier run, or an earlier try in another process, may have made inner calls.
    may_have_others = outer.is_continued or run.tool.finishes
    if not run.inner and not may_have_others:
        return
    inner = await services.rollback.inner_calls(outer, run.inner)
    if inner.refusal is not None:
        raise InnerCallsStandError(inner.refusal.reason)

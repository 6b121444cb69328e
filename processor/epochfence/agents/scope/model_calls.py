"""The end of a model's tool call: the fenced calls that must be rolled back, and the answer or error for the model."""

from typing import Any

from epochfence.agents.history.model_messages import NotDone
from epochfence.agents.scope.call_sites import EnclosedCall, ErrorAnswer, RunningModelCall


def plain_answer(answer: Any) -> Any:
    """The framework's own answer, also for a failed tool."""
    if isinstance(answer, ErrorAnswer):
        return answer.answer
    return answer


def undelivered(asked: RunningModelCall, answer: Any, error: Exception | None) -> list[EnclosedCall]:
    """The calls whose answers the model will not get: the framework has stopped waiting, or has failed afterwards."""
    if asked.fatal is not None or isinstance(error, asked.call.asks):
        return []
    asked.has_failed = error is not None or isinstance(answer, ErrorAnswer)
    direct = [call for call in asked.inside if call.is_direct][-1:]
    if not asked.has_failed:
        return [call for call in direct if call.is_abandoned]
    others = [call for call in asked.inside if not call.is_direct and not call.has_ended]
    return [call for call in (*direct, *others) if call.not_done is None]


def answer_or_raise(asked: RunningModelCall, answer: Any, error: Exception | None, told: list[NotDone | None]) -> Any:
    """The framework's answer, unless a fenced call within has ended without one. `told` is about the undelivered."""
    if asked.fatal is not None:
        raise asked.fatal
    for not_done in filter(None, told):
        raise not_done from not_done.__cause__ or error
    newest = next(reversed([call for call in asked.inside if call.is_direct] or asked.inside), None)
    asked.inside = []  # they refer to `asked`, and a cycle is costly to free
    if newest is not None and newest.not_done is not None:
        is_hidden = newest.is_direct and not newest.not_done.is_without_effect
        is_its_error = newest.is_direct or _comes_from(error, newest.not_done) or error is None
        if is_hidden or (asked.has_failed and is_its_error):
            raise newest.not_done from newest.not_done.__cause__
    if error is not None:
        raise error
    return plain_answer(answer)


def _comes_from(error: BaseException | None, not_done: NotDone) -> bool:
    """Whether an error comes from this `NotDone` or from its cause, also if a framework has wrapped it."""
    for _ in range(100):
        if error is None or error in (not_done, not_done.__cause__):
            break
        error = error.__cause__ or error.__context__
    return error is not None

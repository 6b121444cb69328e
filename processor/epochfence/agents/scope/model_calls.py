"""Decide what to roll back and what to return once a framework has handled a model's tool call.

A framework can time out or fail after a fenced function has started, or swallow its `NotDone` (the error for a call
without a result). A fenced call is *direct* if it is the tool that the model requested, not one called by that tool.
"""

from typing import Any

from epochfence.agents.history.model_messages import NotDone
from epochfence.agents.scope.call_sites import EnclosedCall, ErrorAnswer, RunningModelCall


def plain_answer(answer: Any) -> Any:
    if isinstance(answer, ErrorAnswer):
        return answer.answer
    return answer


def undelivered(asked: RunningModelCall, answer: Any, error: Exception | None) -> list[EnclosedCall]:
    """Return the calls to roll back because the model will not get their results. Also sets `has_failed`."""
    if asked.fatal is not None or isinstance(error, asked.call.asks):
        return []
    asked.has_failed = error is not None or isinstance(answer, ErrorAnswer)
    direct = [call for call in asked.inside if call.is_direct][-1:]
    if not asked.has_failed:
        return [call for call in direct if call.is_abandoned]
    others = [call for call in asked.inside if not call.is_direct and not call.has_ended]
    return [call for call in (*direct, *others) if call.not_done is None]


def answer_or_raise(asked: RunningModelCall, answer: Any, error: Exception | None, told: list[NotDone | None]) -> Any:
    """Return the framework's result or raise its error, unless a fenced call's `NotDone` takes precedence."""
    if asked.fatal is not None:
        raise asked.fatal
    for not_done in filter(None, told):
        raise not_done from not_done.__cause__ or error
    newest = next(reversed([call for call in asked.inside if call.is_direct] or asked.inside), None)
    # Break the reference cycle.
    asked.inside = []
    if newest is not None and newest.not_done is not None:
        # The model must learn of a possible effect, even if the framework swallowed the error.
        is_hidden = newest.is_direct and not newest.not_done.is_without_effect
        is_its_error = newest.is_direct or _comes_from(error, newest.not_done) or error is None
        if is_hidden or (asked.has_failed and is_its_error):
            raise newest.not_done from newest.not_done.__cause__
    if error is not None:
        raise error
    return plain_answer(answer)


def _comes_from(error: BaseException | None, not_done: NotDone) -> bool:
    """Search the exception chain for `not_done` or its cause. The limit guards against cycles."""
    for _ in range(100):
        if error is None or error in (not_done, not_done.__cause__):
            break
        error = error.__cause__ or error.__context__
    return error is not None

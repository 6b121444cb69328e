"""Decide what to roll back and what to return once a framework has handled a model's tool call.

A framework can time out or fail after a fenced function has started, or swallow its `NotDone` (the error for a call
without a result). The model requested at most one of the fenced tools. The others were called by that tool.
"""

from typing import Any

from epochfence.agents.history.model_messages import NotDone
from epochfence.agents.scope.call_sites import EnclosedCall, ErrorAnswer, ModelToolCallState


def unwrap_or_raise(result: Any, error: Exception | None) -> Any:
    if error is not None:
        raise error
    return result.answer if isinstance(result, ErrorAnswer) else result  # a failure that was returned, not raised


def find_undelivered_calls(model_call: ModelToolCallState, result: Any, error: Exception | None) -> list[EnclosedCall]:
    """Return the calls to roll back because the model will not get their results. Also sets `has_failed`."""
    # A fatal error ends the agent run, and an error listed in `asks` only pauses it for user input.
    if model_call.fatal_error is not None or isinstance(error, model_call.call.asks):
        return []
    model_call.has_failed = error is not None or isinstance(result, ErrorAnswer)
    # A framework that retries the tool calls it several times. Only the last call's result would reach the model.
    last_requested = [call for call in model_call.fenced_calls if call.is_requested_by_model][-1:]
    if not model_call.has_failed:
        return [call for call in last_requested if call.is_abandoned]  # the framework stopped waiting for it
    unfinished = [call for call in model_call.fenced_calls if not call.is_requested_by_model and not call.has_ended]
    # A call that ended with an error has no result to lose.
    return [call for call in (*last_requested, *unfinished) if call.error_for_model is None]


def raise_if_not_done(
    model_call: ModelToolCallState, error: Exception | None, rollback_errors: list[NotDone | None]
) -> None:
    """Raise what replaces the framework's outcome: a fatal error, else a rollback's error, else the last call's."""
    if model_call.fatal_error is not None:
        raise model_call.fatal_error
    if not_done := next(filter(None, rollback_errors), None):
        raise not_done from not_done.__cause__ or error
    requested_calls = (call for call in model_call.fenced_calls if call.is_requested_by_model)
    last_call = next(reversed(list(requested_calls) or model_call.fenced_calls), None)
    model_call.fenced_calls = []  # breaks a reference cycle
    if last_call is not None and (not_done := last_call.error_for_model) is not None:
        # The model must learn of a possible effect, even if the framework swallowed the error.
        may_have_effect = last_call.is_requested_by_model and not not_done.is_without_effect
        # A failure that the framework returned instead of raising has no exception chain, so blame the last call.
        is_likely_cause = last_call.is_requested_by_model or _is_caused_by(error, not_done) or error is None
        if may_have_effect or (model_call.has_failed and is_likely_cause):
            raise not_done from not_done.__cause__
    if isinstance(error, NotDone):
        raise error


def _is_caused_by(error: BaseException | None, not_done: NotDone) -> bool:
    """Search the exception chain for `not_done` or its cause. The limit guards against cycles."""
    for _ in range(100):
        if error is None or error in (not_done, not_done.__cause__):
            break
        error = error.__cause__ or error.__context__
    return error is not None

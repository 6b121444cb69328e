"""Choose the value that the caller of a fenced tool receives: the original object, or a copy from the log.

The first `book(12)` runs the function, so the `Ticket` that it returned is at hand. A duplicate, such as a retry after
a crash, does not run it. It has only the logged payload, `{"returned": {"seat": 12}}`, but should get a `Ticket` too.

`ResultConverter.get_result` handles each outcome that the log can report:

    the call succeeded (`Committed`)                  returns the value
    the tool returned a failure, such as "sold out"   returns that value too
    the tool stopped to ask for user input            passes on what the tool returned or raised
    the tool raised, or the call was aborted          raises the error that `CallErrors` builds
"""

from collections.abc import Callable
from typing import Any, NoReturn

from epochfence.agents.call_errors import Caller, CallErrors
from epochfence.agents.call_waiter import CallWaiter
from epochfence.agents.history.model_messages import describe_repeat
from epochfence.agents.identity.changed_tools import ToolChangedError
from epochfence.agents.tool_invocation import ToolInvocation
from epochfence.agents.tool_options import UNSET, FencedTool
from epochfence.agents.values.answers import (
    AWAITED,
    CONVERTED,
    LOSSY,
    NEEDS_USER_INPUT,
    NOT_STORED,
    RETURNED_FAILURE,
    AnswerNotStoredError,
    deserialize_result,
    extract_result_json,
    is_too_large,
)
from epochfence.agents.values.lazy_values import match_iterator_annotation
from epochfence.agents.values.serialization import ValueChangedError
from epochfence.calls.call_log import parse_json_object
from epochfence.calls.request import CallResult
from epochfence.clients.outcomes import Committed, Failed


class ResultConverter:
    """Serves one call. `invocation` has what the function returned or raised in this process, if it ran here.

    `to_framework_type` converts the logged JSON of a tool without a return annotation, say to an MCP image.
    """

    def __init__(
        self,
        invocation: ToolInvocation,
        waiter: CallWaiter,
        errors: CallErrors,
        caller: Caller,
        to_framework_type: Callable[[Any], Any] | None,
    ) -> None:
        self._tool = invocation.tool
        self._codec = invocation.result_codec
        self._invocation = invocation
        self._waiter = waiter
        self._errors = errors
        self._caller = caller
        self._to_framework_type = to_framework_type

    def get_result(self, call_result: CallResult) -> Any:
        outcome = call_result.outcome
        payload = parse_json_object(outcome.payload) if isinstance(outcome, Committed | Failed) else {}
        if isinstance(outcome, Committed):
            self._announce_repeat()
            value = self._get_return_value(call_result, payload)
            return value if self._caller is Caller.MODEL else match_iterator_annotation(value, self._codec.annotation)
        if RETURNED_FAILURE in payload:
            return self._get_return_value(call_result, payload)
        if NEEDS_USER_INPUT in payload and not _is_duplicate(call_result):
            # The tool returned or raised its framework's signal to pause the agent, which must arrive unchanged.
            if self._invocation.error is None:
                return self._invocation.return_value
            raise self._invocation.error
        cause = self._errors.record_cause(payload, is_duplicate=_is_duplicate(call_result))
        raise self._errors.record_failure(call_result, cause) from cause

    def get_sync_result(self, call_result: CallResult) -> Any:
        """Like `get_result`, but return a coroutine if the sync tool returned one, since its caller will await it."""
        result = self.get_result(call_result)
        if not self._tool.wraps_coroutine_function or self._caller is Caller.MODEL:
            return result
        assert isinstance(call_result.outcome, Committed | Failed), "the call has an answer"
        was_awaitable = self._invocation.was_awaitable or AWAITED in parse_json_object(call_result.outcome.payload)
        return _return_async(result) if was_awaitable else result

    def _announce_repeat(self) -> None:
        repeat, scope = self._waiter.repeat, self._invocation.scope
        if repeat is None or scope is None:
            return
        for state in scope.model_tool_calls:
            if state.call.on_repeat is not None:
                state.call.on_repeat(describe_repeat(self._tool.name, repeat))

    def _get_return_value(self, call_result: CallResult, payload: dict[str, Any]) -> Any:
        """Choose between the original object that the function returned here and a copy rebuilt from the log."""
        has_original = self._has_original_value(call_result)
        # For an object without a JSON form, the log has the output of a method such as `to_dict`, or nothing.
        can_rebuild = CONVERTED not in payload and NOT_STORED not in payload
        if has_original and not can_rebuild:
            return self._invocation.return_value
        if NOT_STORED in payload:
            self._raise_result_not_stored(call_result, reason=payload[NOT_STORED])
        # Without a return annotation, a duplicate gives application code plain JSON, such as a list for a tuple. The
        # first call must do the same, or code that works at first would break on a retry.
        needs_json_form = self._caller is Caller.APPLICATION and not self._codec.is_annotated
        if has_original and not _is_duplicate(call_result) and not needs_json_form:
            return self._invocation.return_value
        if LOSSY in payload and self._caller is not Caller.MODEL:  # a model reads the JSON in either case
            reason = "its annotation would rebuild another value. Annotate the tool with the exact type that it returns"
            self._raise_result_not_stored(call_result, reason)
        return self._deserialize(payload, call_result.outcome.call_id)

    def _has_original_value(self, call_result: CallResult) -> bool:
        """Return whether the function returned the logged value here. The log may have accepted another attempt's."""
        outcome = call_result.outcome
        if not isinstance(outcome, Committed):
            return self._invocation.return_value is not UNSET
        local_payload = self._invocation.success_payload
        return local_payload is not None and (outcome.payload == local_payload or is_too_large(outcome.payload))

    def _deserialize(self, payload: dict[str, Any], call_id: str) -> Any:
        convert = self._to_framework_type
        for_framework = self._caller is not Caller.APPLICATION
        try:
            if self._caller is Caller.MODEL:
                return deserialize_result_for_model(self._tool, payload, for_framework=True, rebuild=convert)
            return deserialize_result(self._codec, payload, for_framework=for_framework, to_framework_type=convert)
        except ValueChangedError as error:
            message = f"{self._tool.name} has run before ({call_id}), and did not run again. Its answer is in the log"
            raise ToolChangedError(f"{message}, but {error}", call_id) from None

    def _raise_result_not_stored(self, call_result: CallResult, reason: str) -> NoReturn:
        """Raise the error for a value that is neither at hand nor in the log.

        A model reads in the message whether the call succeeded. Code would take any NotDone for a failure.
        """
        if self._caller is Caller.MODEL or isinstance(call_result.outcome, Failed):
            raise self._errors.record_failure(call_result, cause=None)
        message = f"{self._tool.name} has succeeded ({call_result.outcome.call_id}), and did not run again"
        raise AnswerNotStoredError(f"{message}. Its answer is not in the log, because {reason}")


def _is_duplicate(call_result: CallResult) -> bool:
    """Return whether the outcome comes from a call that another request started."""
    return call_result.run is None


def deserialize_result_for_model(
    tool: FencedTool, stored: dict[str, Any], *, for_framework: bool, rebuild: Callable[[Any], Any] | None = None
) -> Any:
    """Deserialize a stored result, falling back to the stored JSON if the current types would alter it."""
    if NOT_STORED in stored:
        return f"{tool.name} was done. Its answer was not stored."
    try:
        codec = tool.parameters.codecs["return"]
        return deserialize_result(codec, stored, for_framework=for_framework, to_framework_type=rebuild)
    except ValueChangedError:
        return extract_result_json(stored)


async def _return_async(value: Any) -> Any:
    return value

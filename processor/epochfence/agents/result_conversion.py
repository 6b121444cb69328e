"""Turn a call's outcome into what its caller receives: the original object, a copy from the log, or an exception.

The first `book(12)` runs the function, so the `Ticket` that it returned is at hand. A duplicate, such as a retry after
a crash, does not run it. It has only the logged payload, `{"returned": {"seat": 12}}`, but should get a `Ticket` too.

`ResultConverter.get_result` handles each outcome that the log can report:

    the call succeeded (`Committed`)                  returns the value
    the tool returned a failure, such as "sold out"   returns that value too
    the tool stopped to ask for user input            passes on what the tool returned or raised
    the tool raised, or the call was aborted          raises NotDone, whose message tells the model what happened

Just before a NotDone reaches the caller, `to_caller_error` unwraps an error that `no_effect` declares, so that
`except SoldOut` keeps working.
"""

from collections.abc import Callable
from dataclasses import replace
from enum import Enum, auto
from typing import Any, NoReturn

from epochfence.agents.call_waiter import CallWaiter
from epochfence.agents.event_loop_bridge import RuntimeBridge
from epochfence.agents.fence_hints import has_timed_out, warn_of_failed_callback
from epochfence.agents.history.model_messages import (
    NotDone,
    build_aborted_error,
    build_busy_error,
    build_no_effect_error,
    build_result_lost_error,
    describe_repeat,
)
from epochfence.agents.identity.changed_tools import ToolChangedError
from epochfence.agents.state_reader import BeforeFailedError
from epochfence.agents.tool_errors.restored_errors import deserialize_error
from epochfence.agents.tool_errors.stored_errors import format_error_for_model, format_refusal
from epochfence.agents.tool_invocation import ToolInvocation
from epochfence.agents.tool_options import UNSET, FencedTool
from epochfence.agents.values.answers import (
    AWAITED,
    CONVERTED,
    LOSSY,
    NEEDS_USER_INPUT,
    NOT_STORED,
    RETURNED_FAILURE,
    WITHHELD,
    AnswerNotStoredError,
    deserialize_result,
    extract_result_json,
    has_lost_objects,
    is_too_large,
)
from epochfence.agents.values.serialization import ValueChangedError
from epochfence.calls import BusyError
from epochfence.calls.advice.rules import AdviceInputs, ErrorSummary
from epochfence.calls.call_log import parse_json_object
from epochfence.calls.keys.key_conflicts import KeyConflictError
from epochfence.calls.request import CallResult
from epochfence.calls.rollback.holding import TakenBackInPartError
from epochfence.clients.function_runner import should_record_messages
from epochfence.clients.lazy_results import match_iterator_annotation
from epochfence.clients.ledgers import EntryTooLargeError
from epochfence.clients.outcomes import Committed, Failed
from epochfence.clients.round_trip import CallRefusedError
from epochfence.clients.tool_errors.classification import classify
from epochfence.clients.tool_errors.messages import is_withheld, safe_str
from epochfence.clients.tool_errors.returned_errors import ToolReportedError
from epochfence.errors import MisplacedError, TooLargeError
from epochfence.logger import Logger
from epochfence.text.secret_masking import mask_credentials
from epochfence.wire.event_ids import sanitize_detail

log = Logger()

_RAISE_LIMIT = "or raise the setting max_body_bytes"
_OLD_STATE_LIMIT = "the old state is", f"let before= return less, such as the id of an old version, {_RAISE_LIMIT}"
_ARGUMENTS_LIMIT = "its arguments are", f"name the large parameter in unlogged=, {_RAISE_LIMIT}"


class Caller(Enum):
    """Who has called the function `book`."""

    MODEL = auto()  # the model requested `book`
    UNFENCED_TOOL = auto()  # the model requested `plan_trip`, whose code or framework hooks call `book`
    APPLICATION = auto()  # any other code, including a fenced tool


class ResultConverter:
    """Serves one call. `invocation` has what the function returned or raised in this process, if it ran here.

    `to_framework_type` converts the logged JSON of a tool without a return annotation, say to an MCP image.
    """

    def __init__(
        self,
        bridge: RuntimeBridge,
        invocation: ToolInvocation,
        waiter: CallWaiter,
        caller: Caller,
        to_framework_type: Callable[[Any], Any] | None,
    ) -> None:
        self._tool = invocation.tool
        self._codec = invocation.result_codec
        self._invocation = invocation
        self._waiter = waiter
        self._bridge = bridge
        self._caller = caller
        self._to_framework_type = to_framework_type
        self._declared_error: BaseException | None = None
        self.raised: NotDone | None = None  # saved to be raised again if the agent framework swallows it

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
            self._invocation.require_declared_refusal()
            # The tool returned or raised its framework's signal to pause the agent, which must arrive unchanged.
            if self._invocation.error is None:
                return self._invocation.return_value
            raise self._invocation.error
        cause = self._record_cause(payload, is_duplicate=_is_duplicate(call_result))
        raise self._record_failure(call_result, cause) from cause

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
        if WITHHELD in payload and self._caller is not Caller.MODEL:
            reason = "a field of it is named like a secret. If that is harmless, list it in logged="
            self._raise_result_not_stored(call_result, reason)
        if CONVERTED in payload and self._caller is not Caller.MODEL:  # a model reads the JSON in either case
            reason = "only the JSON of its objects is. Return JSON values, or annotate a dataclass or a Pydantic model"
            self._raise_result_not_stored(call_result, reason)
        if LOSSY in payload and self._caller is not Caller.MODEL:
            reason = "its annotation would rebuild another value. Annotate the tool with the exact type that it returns"
            self._raise_result_not_stored(call_result, reason)
        value = self._deserialize(payload, call_result.outcome.call_id)
        had_objects = self._caller is Caller.UNFENCED_TOOL and not self._codec.is_annotated  # in its first call
        if had_objects and has_lost_objects(payload, value):
            self._raise_result_not_stored(call_result, "only an annotation can rebuild its objects. Annotate the tool")
        return value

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
            raise self._record_failure(call_result, cause=None)
        message = f"{self._tool.name} has succeeded ({call_result.outcome.call_id}), and did not run again"
        raise AnswerNotStoredError(f"{message}. Its answer is not in the log, because {reason}")

    # ---- errors ------------------------------------------------------------------------------------------------------

    def _record_failure(self, call_result: CallResult, cause: BaseException | None) -> NotDone:
        self.raised = self.build_for_model(call_result, cause)
        return self.raised

    def build_for_model(self, call_result: CallResult, cause: BaseException | None) -> NotDone:
        outcome = call_result.outcome
        name = self._tool.name
        if isinstance(outcome, Committed):
            error = build_result_lost_error(name, outcome)
        elif isinstance(outcome, Failed):
            error = build_no_effect_error(name, outcome, self._get_no_effect_reason(parse_json_object(outcome.payload)))
        else:
            advice_inputs = self._build_advice_inputs(cause)
            error = build_aborted_error(name, outcome, advice_inputs, show_errors=self._bridge.show_errors)
        error.__cause__ = cause
        return error

    def _build_advice_inputs(self, cause: BaseException | None) -> AdviceInputs:
        """Combine logged and local details of a failure. They determine the advice given to the model."""
        inputs = self._waiter.advice_inputs
        if self._caller is Caller.UNFENCED_TOOL:
            # The enclosing tool may pass different arguments on a retry.
            inputs = replace(inputs, deduplicates_repeats=False, allows_resend=False)
        if isinstance(cause, Exception):
            self._invocation.withhold_sensitive_message(cause)
            logs_messages = should_record_messages(self._bridge.runtime.log.connection)
            inputs = replace(inputs, error=_summarize_error(cause, self._invocation.mask, logs_messages=logs_messages))
        elif inputs.error is not None:
            inputs = replace(inputs, error=inputs.error._replace(message=self._invocation.mask(inputs.error.message)))
        return inputs

    def _get_no_effect_reason(self, stored: dict[str, Any]) -> str:
        """Return the stored message. If it was withheld from the log (stored as ""), use the local exception's."""
        if "message" not in stored:  # only an exception's payload has one
            return "it was refused" if RETURNED_FAILURE in stored else "it did not begin"
        if stored["message"] != "":
            return str(stored["message"])
        error = self._invocation.error
        reason = "" if error is None else self._quote(error)
        return reason or str(stored.get("error"))

    def _record_cause(self, stored: dict[str, Any], *, is_duplicate: bool) -> BaseException | None:
        """Return the tool's exception, if available, and save it as `_declared_error` if `no_effect` declares it."""
        local_error = self._invocation.error
        if is_duplicate and local_error is None:
            # Only declared exceptions are rebuilt from the log.
            self._declared_error = deserialize_error(stored, self._tool.no_effect)
            return self._declared_error
        is_declared = local_error is not None and self._tool.declared_errors.covers(local_error)
        self._declared_error = local_error if is_declared else None
        return local_error

    def build_not_started_error(self, error: Exception, cause: BaseException) -> NotDone:
        if isinstance(error, BeforeFailedError) and error.__cause__:
            reason = self.record_option_failure("before", cause)
        elif isinstance(error, CallRefusedError | TooLargeError):
            subject, advice = _OLD_STATE_LIMIT if isinstance(error, EntryTooLargeError) else _ARGUMENTS_LIMIT
            reason = f"{subject} too large"
            # The model can do nothing about it, and the same call will fail again.
            log.error(f"a tool did not start, because {reason}", tool=self._tool.name, what_to_do=advice)
        else:
            reason = str(error)
        # "Busy" invites a retry, but an earlier call with this key that is partly rolled back may never free the key.
        if isinstance(error, BusyError) and not isinstance(error, TakenBackInPartError):
            return build_busy_error(self._tool.name, reason)
        if isinstance(error, KeyConflictError) and error.is_repeat:  # "had no effect" would read as "is not done"
            return NotDone(self._tool.name, None, f"{self._tool.name}: {reason}")
        return build_no_effect_error(self._tool.name, outcome=None, message=reason)

    def record_option_failure(self, option: str, error: BaseException) -> str:
        """Return what to tell the model when an option's callback raised. Only `no_effect` errors are quoted."""
        self._invocation.withhold_sensitive_message(error)
        if not self._tool.declared_errors.covers(error):
            warn_of_failed_callback(self._tool, option, error)
            return f"its {option}= failed ({type(error).__name__})"
        self._declared_error = error
        return self._quote(error)

    def _quote(self, declared_error: BaseException) -> str:
        if not self._invocation.may_quote(declared_error):
            return type(declared_error).__name__
        return self._invocation.arguments.redact(format_error_for_model(declared_error))

    def to_caller_error(self, error: NotDone) -> BaseException:
        """Return the exception to raise: the tool's own if `no_effect` declares it, KeyConflictError, or `error`."""
        cause = error.__cause__
        # Code would read NotDone as "the invoice is unpaid", although the key's earlier call may have paid it.
        is_conflict_in_code = isinstance(cause, KeyConflictError) and self._caller is not Caller.MODEL
        is_refusal = is_conflict_in_code or cause is self._declared_error
        if error.is_without_effect and cause is not None and is_refusal:
            self._record_for_outer_calls(cause)
            return cause
        self._record_for_outer_calls(error)
        if isinstance(cause, MisplacedError):
            error.add_note(str(cause))
        if self._caller is Caller.APPLICATION and has_timed_out(error):
            error.add_note(
                f"{self._tool.name} has timeout={self._tool.timeout_ms / 1000:g} (seconds). If it needs longer, raise "
                "that in @fenced. Extending it takes both max_timeout= and regular calls of this_call().heartbeat()."
            )
        return error

    def _record_for_outer_calls(self, error: BaseException) -> None:
        scope = self._invocation.scope
        if scope is not None and scope.parent_execution is not None:
            for outer in scope.parent_execution.chain:
                outer.nested_errors.append(error)


def _summarize_error(error: BaseException, mask: Callable[[str], str], *, logs_messages: bool) -> ErrorSummary:
    """Return the exception's class name and a message that is safe to show.

    The message is the first available of:

    1. an error that the tool returned, or the backend's reason for refusing the request, which are always shown;
    2. the exception's message, if messages are logged and it cannot hold an unlogged value that `mask` might miss;
    3. the HTTP status.
    """
    first = error
    # An exception group's own message only counts its errors.
    while isinstance(first, BaseExceptionGroup):
        first = first.exceptions[0]
    message = safe_str(first) if isinstance(first, ToolReportedError) else format_refusal(first)
    if not message and logs_messages and not is_withheld(error):
        message = safe_str(first)
    if not message and (response := classify(first).response) is not None:
        message = f"status {response.status}"
    return ErrorSummary(type(first).__name__, sanitize_detail(mask_credentials(mask(message))))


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

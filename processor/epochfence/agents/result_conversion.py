"""Turn the logged outcome of a tool call into what its caller receives: a value or an exception.

The first `book(12)` runs the function, so its return value or exception is at hand. A duplicate, such as a retry after
a crash, does not run it. It should still behave the same, so its value or exception is rebuilt from the log.

Each call has a `ResultConverter`, which `Fence` uses in two steps once the call has ended:

1. `get_result` (or `get_sync_result`) returns the value of a call that succeeded (`Committed`). If the call failed
   without an effect (`Failed`) or was aborted, it raises `NotDone`, whose message is written for the model.
2. `Fence` catches that `NotDone`, and raises what `to_caller_error` makes of it. For a tool declared with
   `no_effect=SoldOut`, that is the tool's own `SoldOut`, so that the caller's `except SoldOut` keeps working.

Throughout, `stored` is the outcome's JSON payload, such as `{"returned": "booked"}`.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, NoReturn

from epochfence.agents.call_waiter import CallWaiter
from epochfence.agents.event_loop_bridge import RuntimeBridge
from epochfence.agents.fence_hints import has_timed_out
from epochfence.agents.history.model_messages import (
    NotDone,
    build_aborted_error,
    build_no_effect_error,
    build_result_lost_error,
)
from epochfence.agents.identity.call_identity import get_call_fingerprint, warn_key_conflict
from epochfence.agents.identity.changed_tools import ToolChangedError
from epochfence.agents.option_hints import warn_of_failed_callback
from epochfence.agents.scope.call_sites import ModelCall
from epochfence.agents.tool_errors.restored_errors import deserialize_error
from epochfence.agents.tool_errors.stored_errors import format_error_for_model, format_refusal
from epochfence.agents.tool_invocation import ToolInvocation
from epochfence.agents.tool_options import UNSET, FencedTool
from epochfence.agents.values.answers import AWAITED, CONVERTED, NOT_STORED, TOO_LARGE_PAYLOAD, AnswerNotStoredError
from epochfence.agents.values.codec import StoredValue
from epochfence.agents.values.serialization import ValueChangedError
from epochfence.agents.values.shapes import decode_bytes, has_omitted_fields
from epochfence.calls.advice.rules import AdviceInputs, ErrorSummary
from epochfence.calls.request import CallResult
from epochfence.calls.typed_ledger import parse_json_object
from epochfence.clients.function_runner import should_record_messages
from epochfence.clients.outcomes import Committed, Failed
from epochfence.clients.tool_errors.classification import classify
from epochfence.clients.tool_errors.messages import is_withheld, safe_str
from epochfence.errors import MisplacedError
from epochfence.protocol.conventions.reason_codes import sanitize_detail
from epochfence.text.secret_masking import mask_credentials

_WORKER_THREAD_WARNING = (
    "runs in another thread, so that its caller can give it up. It is outside of its caller's database transaction: "
    "call it before or after transaction.atomic()"
)


class ResultConverter:
    """Builds one call's return value or exception.

    While the call runs, `invocation` records what the function returns or raises in this process, and `waiter` what
    the log reports about the call. The form of the result also depends on the caller:

    | caller | `model_call` | `is_direct` |
    |---|---|---|
    | application code | None | False |
    | the agent framework, as the model requested this very tool | the model's request | True |
    | other code that handles a tool request of the model | the model's request | False |
    """

    def __init__(
        self,
        bridge: RuntimeBridge,
        invocation: ToolInvocation,
        waiter: CallWaiter,
        model_call: ModelCall | None,
        *,
        is_direct: bool,
    ) -> None:
        self._bridge = bridge
        self._tool = invocation.tool
        self._invocation = invocation
        self._waiter = waiter
        self._model_call = model_call
        self._is_direct = is_direct
        self._declared_error: BaseException | None = None
        """The failure's cause, if the tool's `no_effect` option declares it harmless. Saved for `to_caller_error`."""
        self.error_for_model: NotDone | None = None
        """The error raised here or by `FencedCall`. Saved to be raised again if the agent framework swallows it."""

    def get_result(self, call_result: CallResult) -> Any:
        """Return the call's value, pass on its request for user input, or raise NotDone."""
        outcome = call_result.outcome
        self.warn_if_key_conflict()
        stored = parse_json_object(outcome.payload) if isinstance(outcome, Committed | Failed) else {}
        if isinstance(outcome, Committed):
            self._record_for_repeat_warning()
            return self._get_return_value(call_result, stored)
        if "refused" in stored:
            # The value matched the tool's `refused` predicate. It is logged as a failure, but is still returned.
            return self._get_return_value(call_result, stored)

        needs_user_input = "asks" in stored
        if needs_user_input and not _is_duplicate(call_result):
            # The tool returned or raised its framework's signal to pause the agent, which must arrive unchanged.
            if self._invocation.error is None:
                return self._invocation.return_value
            raise self._invocation.error

        cause = self._record_failure_cause(call_result, stored)
        self.error_for_model = self.build_failure(call_result, cause)
        raise self.error_for_model from cause

    def get_sync_result(self, call_result: CallResult) -> Any:
        """Like `get_result`, but return a coroutine if the sync tool returned one, since its caller will await it."""
        result = self.get_result(call_result)
        if not self._tool.wraps_coroutine_function or self._is_direct:
            return result
        assert isinstance(call_result.outcome, Committed | Failed), "the call has an answer"
        was_awaitable = self._invocation.was_awaitable or AWAITED in parse_json_object(call_result.outcome.payload)
        return _return_async(result) if was_awaitable else result

    def warn_if_key_conflict(self) -> None:
        """Warn if the outcome belongs to a call with the same key but different arguments."""
        if self._waiter.key_conflict is not None:
            warn_key_conflict(self._tool.name, self._waiter.key_conflict)

    def _record_for_repeat_warning(self) -> None:
        """Record the success in the enclosing step, so that an identical call in that step can be warned about."""
        site = self._invocation.site
        if site is not None and site.numbering.deduplicate:
            site.numbering.returned_fingerprints.add(get_call_fingerprint(self._invocation.arguments))

    def _record_failure_cause(self, call_result: CallResult, stored: dict[str, Any]) -> BaseException | None:
        """Return the tool's exception, if available, and save it as `_declared_error` if `no_effect` declares it."""
        local_error = self._invocation.error
        if _is_duplicate(call_result) and local_error is None:
            # Only declared exceptions are rebuilt from the log.
            self._declared_error = deserialize_error(stored, self._tool.no_effect)
            return self._declared_error
        is_declared = local_error is not None and self._tool.declared_errors.covers(local_error)
        self._declared_error = local_error if is_declared else None
        return local_error

    def _get_return_value(self, call_result: CallResult, stored: dict[str, Any]) -> Any:
        """Choose between the original object that the function returned here and a copy rebuilt from the log."""
        has_original = self._has_original_value(call_result)
        # For an object without a JSON form, the log has the output of a method such as `to_dict`, or nothing.
        can_rebuild = CONVERTED not in stored and NOT_STORED not in stored
        if has_original and not can_rebuild:
            return self._invocation.return_value
        if NOT_STORED in stored:
            self._raise_result_not_stored(call_result, reason=stored[NOT_STORED])
        # Without a return annotation, a duplicate gives application code plain JSON, such as a list for a tuple. The
        # first call must do the same, or code that works at first would break on a retry.
        needs_json_form = self._model_call is None and not self._tool.forms["return"].is_annotated
        if has_original and not _is_duplicate(call_result) and not needs_json_form:
            return self._invocation.return_value
        return self._deserialize(stored, call_result.outcome.call_id)

    def _has_original_value(self, call_result: CallResult) -> bool:
        """Return whether the function returned the logged value here. The log may have accepted another attempt's."""
        outcome = call_result.outcome
        if not isinstance(outcome, Committed):
            return self._invocation.return_value is not UNSET
        local_payload = self._invocation.success_payload
        return local_payload is not None and outcome.payload in (local_payload, TOO_LARGE_PAYLOAD)

    def _deserialize(self, stored: dict[str, Any], call_id: str) -> Any:
        rebuild = None if self._model_call is None else self._model_call.rebuild
        deserialize = deserialize_result_for_model if self._is_direct else _deserialize_result
        try:
            return deserialize(self._tool, stored, for_framework=self._model_call is not None, rebuild=rebuild)
        except ValueChangedError as error:
            message = f"{self._tool.name} has run before ({call_id}), and did not run again. Its answer is in the log"
            raise ToolChangedError(f"{message}, but {error}", call_id) from None

    def _raise_result_not_stored(self, call_result: CallResult, reason: str) -> NoReturn:
        """Raise the error for a value that is neither at hand nor in the log.

        For a success, a model gets a NotDone whose message says that the call succeeded. Code would take any NotDone
        for a failure, so it gets AnswerNotStoredError instead.
        """
        if self._is_direct or isinstance(call_result.outcome, Failed):
            self.error_for_model = self.build_failure(call_result, cause=None)
            raise self.error_for_model
        message = f"{self._tool.name} has succeeded ({call_result.outcome.call_id}), and did not run again"
        raise AnswerNotStoredError(f"{message}. Its answer is not in the log, because {reason}")

    def build_failure(self, call_result: CallResult, cause: BaseException | None) -> NotDone:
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
        if self._model_call is not None and not self._is_direct:
            # The enclosing tool may pass different arguments on a retry.
            inputs = replace(inputs, deduplicates_repeats=False)
        if isinstance(cause, Exception):
            self._invocation.withhold_sensitive_message(cause)
            logs_messages = should_record_messages(self._bridge.runtime.log.connection)
            inputs = replace(inputs, error=_summarize_error(cause, self._invocation.mask, logs_messages=logs_messages))
        elif inputs.error is not None:
            inputs = replace(inputs, error=inputs.error._replace(message=self._invocation.mask(inputs.error.message)))
        return inputs

    def _get_no_effect_reason(self, stored: dict[str, Any]) -> str:
        """Return the stored message. If it was withheld from the log, fall back to the local exception."""
        # Only an exception's payload has a "message" key, and a withheld message is stored as "".
        if stored.get("message") != "":
            return str(stored.get("message", "it was refused" if "refused" in stored else "it did not begin"))
        error = self._invocation.error
        reason = "" if error is None else self._invocation.arguments.redact(format_error_for_model(error))
        return reason or str(stored.get("error"))

    def record_option_failure(self, option: str, error: BaseException) -> str:
        """Return what to tell the model when an option's callback raised. Only `no_effect` errors are quoted."""
        self._invocation.withhold_sensitive_message(error)
        if not self._tool.declared_errors.covers(error):
            warn_of_failed_callback(self._tool, option, error)
            return f"its {option}= failed ({type(error).__name__})"
        self._declared_error = error
        return self._invocation.arguments.redact(format_error_for_model(error))

    def to_caller_error(self, error: NotDone, *, is_in_transaction: bool = False) -> BaseException:
        """Return the exception to raise: the tool's own if `no_effect` declares it, otherwise `error`.

        `is_in_transaction` refers to a Django database transaction, which is then named as the likely cause.
        """
        cause = error.__cause__
        if error.is_without_effect and cause is not None and cause is self._declared_error:
            return cause
        if is_in_transaction and cause is not None and cause is self._invocation.error:
            error.__cause__ = MisplacedError(f"{self._tool.name} {_WORKER_THREAD_WARNING}")
            error.__cause__.__cause__ = cause
            error.add_note(str(error.__cause__))
        if self._model_call is None and has_timed_out(error):
            error.add_note(
                f"{self._tool.name} has timeout={self._tool.timeout_ms / 1000:g} (seconds). If it needs longer, raise "
                "that in @fenced. Extending it takes both max_timeout= and regular calls of this_call().heartbeat()."
            )
        return error


def _is_duplicate(call_result: CallResult) -> bool:
    """Return whether the outcome comes from a call that another request started."""
    return call_result.run is None


def is_in_database_transaction(tool: FencedTool) -> bool:
    """Return whether the calling thread is inside Django's `transaction.atomic()`, and warn once if so."""
    django = sys.modules.get("django.db")
    with suppress(Exception):  # Django may be imported and not be configured
        if django is not None and any(db.in_atomic_block for db in django.connections.all(initialized_only=True)):
            tool.warn_once(f"this tool {_WORKER_THREAD_WARNING}")
            return True
    return False


def deserialize_result_for_model(
    tool: FencedTool, stored: dict[str, Any], *, for_framework: bool, rebuild: Callable[[Any], Any] | None = None
) -> Any:
    """Deserialize a stored result, falling back to the stored JSON if the current types would alter it."""
    if NOT_STORED in stored:
        return f"{tool.name} was done. Its answer was not stored."
    try:
        return _deserialize_result(tool, stored, for_framework=for_framework, rebuild=rebuild)
    except ValueChangedError:
        return decode_bytes(stored.get("returned"), stored.get("shape"))


def _deserialize_result(
    tool: FencedTool, stored: dict[str, Any], *, for_framework: bool, rebuild: Callable[[Any], Any] | None
) -> Any:
    """Rebuild a result from its JSON. Raises ValueChangedError if the current return annotation would alter it.

    The stored *shape* names the types that JSON loses, such as `{"dict": {"price": "Decimal"}}`. `for_framework` is set
    if the result is for a model's tool request. `rebuild` then converts an unannotated result to the framework's type.
    """
    codec = tool.forms["return"]
    json_value = stored.get("returned")
    shape = stored.get("shape")
    type_tag = stored.get("kind")
    if CONVERTED in stored:  # only the output of a method such as `to_dict` was stored
        return decode_bytes(json_value, shape)
    if for_framework and isinstance(shape, list) and has_omitted_fields(shape):
        # A list holds the plain shape, followed by the data to restore the exact classes. That data lacks the secret
        # fields. With the plain shape, the model sees them masked, as it did on the first run.
        shape = shape[0]
        type_tag = None
    if codec.is_annotated:
        return codec.deserialize_checked(StoredValue(json_value, shape, type_tag))
    if not for_framework:
        return decode_bytes(json_value, shape)
    value = codec.deserialize(json_value, shape)
    return value if rebuild is None else rebuild(value)


async def _return_async(value: Any) -> Any:
    return value


def _summarize_error(error: BaseException, mask: Callable[[str], str], *, logs_messages: bool) -> ErrorSummary:
    """Return the exception's class name and a message that is safe to show.

    The message is the first available of:

    1. the backend's reason for refusing the request, which is always shown, as it is for `no_effect` errors;
    2. the exception's message, if messages are logged and it cannot hold an unlogged value that `mask` might miss;
    3. the HTTP status.
    """
    first = error
    # An exception group's own message only counts its errors.
    while isinstance(first, BaseExceptionGroup):
        first = first.exceptions[0]
    message = format_refusal(first)
    if not message and logs_messages and not is_withheld(error):
        message = safe_str(first)
    if not message and (response := classify(first).response) is not None:
        message = f"status {response.status}"
    return ErrorSummary(type(first).__name__, sanitize_detail(mask_credentials(mask(message))))

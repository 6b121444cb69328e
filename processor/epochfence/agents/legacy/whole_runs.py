"""`Fence.run`, the adapter interface of 0.2.0.

The current `Fence.around` fences only the tool's function. `Fence.run` fences the framework's entire handling of the
call (`execute`), including validation and hooks. So the log stores both the function's return value and
the framework's *answer*: what `execute` returns, for the model.

The answer cannot tell whether there was an effect: a hook may fail after `book` has booked. So for each call, a
`FrameworkExecution` watches the function itself:

1. The runtime runs the callback from `build_attempt_callback`, which sets PENDING_EXECUTION and calls `execute`.
2. The framework calls the tool, whose `@fenced` wrapper reports to `function_scope` and `record_return`.
3. `_build_payload` derives the outcome to log, or `_translate_error` if `execute` raised. Raising NoEffect tells
   the runtime that there is nothing to undo.
4. `get_answer` turns the logged outcome into the result of `Fence.run`. If there is no answer, it raises NotDone,
   whose message tells the model what went wrong and whether an effect may remain.

An *interrupt* is what a tool raises or returns to request user input before it has any effect.
"""

import asyncio
import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from threading import Lock
from typing import Any, cast

from epochfence.agents.event_loop_bridge import RuntimeBridge
from epochfence.agents.fenced_call import FencedCall
from epochfence.agents.history.model_messages import NotDone, build_no_effect_error
from epochfence.agents.identity.call_identity import NoKeyError
from epochfence.agents.scope.call_sites import (
    CallIdentity,
    ErrorAnswer,
    ModelCall,
    create_model_call_scope,
    enter_scope,
)
from epochfence.agents.scope.model_calls import unwrap_result
from epochfence.agents.tool_errors.restored_errors import deserialize_error
from epochfence.agents.tool_errors.stored_errors import format_error_for_model
from epochfence.agents.tool_options import UNSET, FencedTool, FenceInterface
from epochfence.agents.values.answers import NEEDS_USER_INPUT, RETURN_VALUE, extract_result_json, serialize_result
from epochfence.calls.request import CallResult
from epochfence.calls.run_state import ExecutionContext
from epochfence.calls.typed_ledger import parse_json_object
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Committed, Failed
from epochfence.errors import EpochfenceError, UsageError
from epochfence.logger import Logger

log = Logger()

_ANSWER = "answer"  # a key of the logged payload


class AnsweredWithError(Exception):
    """The tool's function returned normally, but its framework reported a failure."""


class StartedTwiceError(UsageError):
    """Middleware between the fence and the tool called the tool's function a second time."""


class FrameworkExecution:
    """Watches one call's function, and lets it start only once, unless it is idempotent.

    `fenced_call` is None if the arguments yield no deduplication key: see `expect_rejection`.
    """

    def __init__(self, tool: FencedTool, fenced_call: FencedCall | None, interrupt_types: tuple[type, ...]) -> None:
        self.tool = tool
        self._fenced_call = fenced_call
        self._interrupt_types = interrupt_types
        self._context: ExecutionContext | None = None
        self._raised_undeclared_error = False
        self._is_closed = False
        self._function_exits: list[futures.Future[None]] = []  # one for each start
        self._start_lock = Lock()
        self.returned: Any = UNSET
        self.error: BaseException | None = None
        """The function's exception, or else the framework's."""

    @property
    def _has_started(self) -> bool:
        return bool(self._function_exits)

    @property
    def _has_returned(self) -> bool:
        return self.returned is not UNSET

    def build_attempt_callback(self, execute: Callable[[], Any]) -> Callable[[ExecutionContext], Any]:
        """The callback also waits for a function that the framework left running."""

        async def async_attempt(context: ExecutionContext) -> Any:
            with self._framework_scope(context):
                try:
                    answer = await execute()
                finally:
                    await self._wait_for_function()
            return self._build_payload(answer)

        def sync_attempt(context: ExecutionContext) -> Any:
            with self._framework_scope(context):
                try:
                    answer = execute()
                finally:
                    futures.wait(self._close())
            return self._build_payload(answer)

        return async_attempt if inspect.iscoroutinefunction(execute) else sync_attempt

    @contextmanager
    def _framework_scope(self, context: ExecutionContext) -> Iterator[None]:
        self._context = context
        token = PENDING_EXECUTION.set(self)
        try:
            yield
        except Exception as error:
            # Interrupts aside, keep the function's error, because the framework's says nothing about the effect.
            if self.error is None or isinstance(error, self._interrupt_types):
                self.error = error
            translated = self._translate_error(self.error)
            if translated is error:
                raise
            raise translated from error
        finally:
            PENDING_EXECUTION.reset(token)

    @contextmanager
    def expect_rejection(self) -> Iterator[None]:
        """Let the framework reject arguments that yield no deduplication key, with its usual validation message."""
        token = PENDING_EXECUTION.set(self)  # if it accepts them, `function_scope` raises
        try:
            try:
                yield
            finally:
                PENDING_EXECUTION.reset(token)
        except Exception as error:
            if isinstance(error, (EpochfenceError, *self._interrupt_types)):
                raise
            reason = format_error_for_model(error)
            raise build_no_effect_error(self.tool.name, outcome=None, message=reason) from error

    @contextmanager
    def function_scope(self) -> Iterator[None]:
        """Wrap the tool's function itself. Raises UsageError if it may not start."""
        if self._context is None or self._fenced_call is None:
            raise UsageError(f"{self.tool.name}: its key= cannot make a key from these arguments")
        finished = self._register_start(self._context.call_id)
        token = PENDING_EXECUTION.set(None)
        try:
            with self._fenced_call.invocation.enter_tool_scope(self._context):
                yield
        except BaseException as error:
            self.error = error
            proves_no_effect = isinstance(error, self._interrupt_types) or self.tool.declared_errors.covers(error)
            self._raised_undeclared_error |= not proves_no_effect
            raise
        finally:
            PENDING_EXECUTION.reset(token)
            finished.set_result(None)

    def _register_start(self, call_id: str) -> "futures.Future[None]":
        finished = futures.Future[None]()
        name = self.tool.name
        finished.set_running_or_notify_cancel()  # so it cannot be cancelled
        with self._start_lock:
            is_closed = self._is_closed
            is_duplicate = self._has_started and not self.tool.idempotent
            if not is_closed and not is_duplicate:
                self._function_exits.append(finished)
                return finished
        if is_closed:
            message = "code between the fence and a tool calls it after its call had ended, and was refused"
            log.error(message, tool=name, call_id=call_id, what_to_do="leave the deadline to @fenced(timeout=…)")
            raise UsageError(f"{name} was not started: its call has ended, because something gave up waiting")
        message = "code between the fence and a tool calls it again, and was refused"
        log.error(message, tool=name, call_id=call_id, what_to_do="put retries outside of the fence")
        raise StartedTwiceError(f"{name} was started already: put retries outside of the fence")

    def _close(self) -> "list[futures.Future[None]]":
        """Reject further starts of the function, and return the exits to wait for."""
        with self._start_lock:
            self._is_closed = True
        return self._function_exits

    async def _wait_for_function(self) -> None:
        """Defer cancellation until the function exits. An outcome recorded earlier could miss its effect."""
        cancelled = False
        for exited in self._close():
            while not exited.done():
                try:
                    await asyncio.wrap_future(exited)
                except asyncio.CancelledError:
                    cancelled = True
        if cancelled:
            raise asyncio.CancelledError

    def record_return(self, returned: Any) -> Any:
        if not isinstance(returned, self._interrupt_types):
            self.returned = returned
        return returned

    def _build_payload(self, answer: Any) -> dict[str, Any]:
        """Return the payload of a success. Raise NoEffect if nothing was done, or another error if that is in doubt."""
        if not self._has_returned:
            raise self._build_missing_return_error(answer)
        if isinstance(answer, ErrorAnswer):  # the framework reports a failure, although the function has run
            self.error = AnsweredWithError(str(unwrap_result(answer)))
            raise self.error
        payload, _ = serialize_result(self.tool.parameters.codecs["return"], self.returned)
        if answer is not self.returned:
            payload[_ANSWER] = answer
        if self.tool.refused is not None and self.tool.refused(self.returned):  # say it returned "sold out"
            raise NoEffect(payload)
        try:
            self.tool.declared_results.check_tool_result(self.returned)
        except Exception as error:
            self.error = error
            raise
        return payload

    def _build_missing_return_error(self, answer: Any) -> BaseException:
        """Return what to raise if the framework has answered although the function returned no result."""
        if isinstance(answer, ErrorAnswer):
            answer = unwrap_result(answer)
        elif not self._has_started:
            log.warning(
                "a fenced tool has an answer, but its function was not called: another function answered",
                tool=self.tool.name,
                what_to_do="give the agent the same function as Fence.open",
            )
        if self.error is not None:  # the function raised, and the framework caught it
            return self._translate_error(self.error)
        return NoEffect({_ANSWER: answer})  # it never ran, or returned an interrupt

    def _translate_error(self, error: BaseException) -> BaseException:
        """Return what to raise to the runtime: NoEffect ends the call, while any other error leaves it in doubt."""
        if self._raised_undeclared_error or self._has_returned:  # there may be an effect
            return error
        if isinstance(error, self._interrupt_types):
            return NoEffect({NEEDS_USER_INPUT: True})
        # The function never ran, or raised an error that the tool declares with `@fenced(no_effect=…)`.
        assert self._fenced_call is not None
        self._fenced_call.invocation.error = error  # its message may be withheld from the log, but the model needs it
        return self._fenced_call.invocation.build_no_effect(error)

    def get_answer(self, call_result: CallResult) -> Any:
        """Return the framework's stored answer, or raise the tool's interrupt or NotDone."""
        assert self._fenced_call is not None
        self._fenced_call.result_converter.warn_if_key_conflict()
        outcome = call_result.outcome
        payload = parse_json_object(outcome.payload) if isinstance(outcome, Committed | Failed) else {}
        if _ANSWER in payload:
            return payload[_ANSWER]
        if RETURN_VALUE in payload:
            return extract_result_json(payload)
        is_duplicate = call_result.run is None
        cause = deserialize_error(payload, self.tool.no_effect) if is_duplicate else self.error
        if NEEDS_USER_INPUT in payload and cause is not None:
            raise cause
        raise self._fenced_call.error_builder.build_for_model(call_result, cause) from cause


PENDING_EXECUTION: ContextVar[FrameworkExecution | None] = ContextVar("epochfence_on_its_way", default=None)
"""Tells the `@fenced` wrapper that the call is already fenced by this execution."""


class LegacyRunMixin(ABC):
    """The methods of `Fence` that only adapters of version 0.2.0 call."""

    _bridge: RuntimeBridge

    @abstractmethod
    def _create_call(self, tool: FencedTool, arguments: dict[str, Any]) -> FencedCall:
        """Create a call in the current scope."""

    def unfenced_tool(self, identity: Callable[[], CallIdentity]) -> AbstractContextManager[None]:
        """Return a context manager for running an unfenced tool. Each fenced function inside is a separate call."""
        return self._enter_model_call(ModelCall(identity, name=""))

    async def run(
        self,
        tool: FencedTool,
        arguments: dict[str, Any],
        execute: Callable[[], Any],
        *,
        identity: Callable[[], CallIdentity],
        asks: tuple[type, ...] = (),
        undo_if_cancelled: bool = False,
    ) -> Any:
        """Run `execute` at most once for the call, and return its result as JSON.

        - `identity`: returns the same value on every retry, so that the retry finds the logged call.
        - `asks`: the interrupt types, by which the tool asks for user input.
        - `undo_if_cancelled`: abort the call if this coroutine is cancelled, instead of leaving it for a retry.
        """
        model_call = ModelCall(
            identity, tool.name, arguments=arguments, tool=tool, asks=asks, undo_if_cancelled=undo_if_cancelled
        )
        with self._enter_model_call(model_call):
            return await self._run_execution(tool, arguments, execute, interrupt_types=asks)

    def run_blocking(
        self,
        tool: FencedTool,
        arguments: dict[str, Any],
        execute: Callable[[], Any],
        *,
        identity: Callable[[], CallIdentity],
        asks: tuple[type, ...] = (),
        undo_if_cancelled: bool = False,
    ) -> Any:
        """Blocking version of `run`."""
        model_call = ModelCall(
            identity, tool.name, arguments=arguments, tool=tool, asks=asks, undo_if_cancelled=undo_if_cancelled
        )
        with self._enter_model_call(model_call):
            return self._run_execution_blocking(tool, arguments, execute, interrupt_types=asks)

    async def call(self, tool: FencedTool, arguments: dict[str, Any], execute: Callable[[], Any]) -> Any:
        """Like `run`, for a call inside `with fence.step(…)`. Raises the tool's declared errors directly."""
        with _unwrap_declared_errors(tool):
            return await self._run_execution(tool, arguments, execute, interrupt_types=())

    def call_blocking(self, tool: FencedTool, arguments: dict[str, Any], execute: Callable[[], Any]) -> Any:
        """Blocking version of `call`."""
        with _unwrap_declared_errors(tool):
            return self._run_execution_blocking(tool, arguments, execute, interrupt_types=())

    def cancellation_of(self, call_id: str) -> "futures.Future[None] | None":
        """Return a future that resolves once the call's cancellation is logged, or None if none is pending."""
        unfinished = self._bridge.runtime.unfinished.executions.get(call_id)
        if unfinished is None or (cancelling := unfinished.cancel_task) is None or cancelling.done():
            return None

        async def wait_until_written() -> None:
            await asyncio.shield(cancelling)

        return asyncio.run_coroutine_threadsafe(wait_until_written(), self._bridge.owner.loop)

    def _enter_model_call(self, model_call: ModelCall) -> AbstractContextManager[None]:
        return enter_scope(create_model_call_scope(cast(FenceInterface, self), model_call))

    async def _run_execution(
        self, tool: FencedTool, arguments: dict[str, Any], execute: Any, interrupt_types: tuple[type, ...]
    ) -> Any:
        try:
            fenced_call = self._create_call(tool, dict(arguments))
        except NoKeyError:
            with FrameworkExecution(tool, fenced_call=None, interrupt_types=interrupt_types).expect_rejection():
                answer = execute()
                return unwrap_result(await answer if inspect.isawaitable(answer) else answer)
        execution = FrameworkExecution(tool, fenced_call, interrupt_types)
        return execution.get_answer(await fenced_call.run(execution.build_attempt_callback(execute)))

    def _run_execution_blocking(
        self, tool: FencedTool, arguments: dict[str, Any], execute: Any, interrupt_types: tuple[type, ...]
    ) -> Any:
        try:
            fenced_call = self._create_call(tool, dict(arguments))
        except NoKeyError:
            with FrameworkExecution(tool, fenced_call=None, interrupt_types=interrupt_types).expect_rejection():
                return unwrap_result(execute())
        execution = FrameworkExecution(tool, fenced_call, interrupt_types)
        return execution.get_answer(fenced_call.run_blocking(execution.build_attempt_callback(execute)))


@contextmanager
def _unwrap_declared_errors(tool: FencedTool) -> Iterator[None]:
    try:
        yield
    except NotDone as error:
        if error.is_without_effect and error.__cause__ is not None and tool.declared_errors.covers(error.__cause__):
            raise error.__cause__ from None
        raise

"""`Fence.run`, the adapter interface of 0.2.0.

The current `Fence.around` fences only the tool's function. `Fence.run` fences the framework's entire handling of the
call (`execute`), including validation and hooks. So the log stores both the function's return value ("returned") and
the framework's response ("answer").

`asks` lists *interrupt* types, which a tool raises or returns to request user input before it has any effect.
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
from epochfence.agents.scope import call_sites
from epochfence.agents.scope.call_sites import CallIdentity, ErrorAnswer, ModelCall
from epochfence.agents.scope.model_calls import unwrap_result
from epochfence.agents.tool_options import UNSET, FencedTool, FenceInterface
from epochfence.agents.values.answers import serialize_result
from epochfence.agents.values.serialization import decode_bytes
from epochfence.agents.values.stored_errors import deserialize_error, format_error_for_model
from epochfence.calls import Ended, RunningCall
from epochfence.calls.call_log import parse_json_object
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Committed, Failed
from epochfence.errors import EpochfenceError, UsageError
from epochfence.logger import Log

log = Log()


class AnsweredWithError(Exception):
    """The tool's function returned normally, but its framework reported a failure."""


class StartedTwiceError(UsageError):
    """Middleware between the fence and the tool called the tool's function a second time."""


class Execution:
    """Tracks the tool's function while the framework handles one call, and derives the outcome from what it did.

    The function may start only once unless it is idempotent. It may not start at all if `call` is None, which means
    that no key could be derived from the arguments.
    """

    def __init__(self, tool: FencedTool, call: FencedCall | None, asks: tuple[type, ...]) -> None:
        self.tool = tool
        self._call = call
        self._asks = asks
        self._running: RunningCall | None = None
        self._in_doubt = self._is_closed = False
        self._functions: list[futures.Future[None]] = []
        """One future per invocation of the function, resolved when it exits."""
        self._starting = Lock()
        self.returned: Any = UNSET
        self.error: BaseException | None = None
        """The function's exception, or else the framework's."""

    def body(self, execute: Callable[[], Any]) -> Callable[[RunningCall], Any]:
        """Wrap `execute` for the call runtime. The wrapper waits for a function that the framework left running."""

        async def awaited(running: RunningCall) -> Any:
            with self._by_framework(running):
                try:
                    said = await execute()
                finally:
                    await self._function_has_ended()
            return self._payload(said)

        def plain(running: RunningCall) -> Any:
            with self._by_framework(running):
                try:
                    said = execute()
                finally:
                    futures.wait(self._close())
            return self._payload(said)

        if inspect.iscoroutinefunction(execute):
            return awaited
        return plain

    @contextmanager
    def _by_framework(self, running: RunningCall | None) -> Iterator[None]:
        self._running, token = running, PENDING_EXECUTION.set(self)
        try:
            yield
        except Exception as error:
            meant = error if running is None else self._failure(error)
            if meant is error:
                raise
            raise meant from error
        finally:
            PENDING_EXECUTION.reset(token)

    @contextmanager
    def refused(self) -> Iterator[None]:
        """Let the framework reject arguments that yield no key, so the model gets its usual validation message."""
        try:
            with self._by_framework(None):
                yield
        except Exception as error:
            if isinstance(error, (EpochfenceError, *self._asks)):
                raise
            raise build_no_effect_error(self.tool.name, None, format_error_for_model(error)) from error

    @contextmanager
    def started(self) -> Iterator[None]:
        """Wrap the tool's function itself. Raises UsageError if it may not start."""
        if self._running is None or self._call is None:
            raise UsageError(f"{self.tool.name}: its key= cannot make a key from these arguments")
        ended = self._allow_start(self._running.call_id)
        token = PENDING_EXECUTION.set(None)
        try:
            with self._call.enter_tool_site(self._running):
                yield
        except BaseException as error:
            self.error = error
            self._in_doubt |= not (isinstance(error, self._asks) or self.tool.declared_errors.covers(error))
            raise
        finally:
            PENDING_EXECUTION.reset(token)
            ended.set_result(None)

    def _allow_start(self, call_id: str) -> "futures.Future[None]":
        ended = futures.Future[None]()
        name = self.tool.name
        ended.set_running_or_notify_cancel()  # so it cannot be cancelled
        with self._starting:
            is_closed = self._is_closed
            is_again = bool(self._functions) and not self.tool.idempotent
            if not is_closed and not is_again:
                self._functions.append(ended)
                return ended
        if is_closed:
            said = "code between the fence and a tool calls it after its call had ended, and was refused"
            log.error(said, tool=name, call_id=call_id, what_to_do="leave the deadline to @fenced(timeout=…)")
            raise UsageError(f"{name} was not started: its call has ended, because something gave up waiting")
        said = "code between the fence and a tool calls it again, and was refused"
        log.error(said, tool=name, call_id=call_id, what_to_do="put retries outside of the fence")
        raise StartedTwiceError(f"{name} was started already: put retries outside of the fence")

    def _close(self) -> "list[futures.Future[None]]":
        """Reject further invocations, and return those already started."""
        with self._starting:
            self._is_closed = True
        return self._functions

    async def _function_has_ended(self) -> None:
        """Defer cancellation until the function exits. An outcome recorded earlier could miss its effect."""
        cancelled = False
        for function in self._close():
            while not function.done():
                try:
                    await asyncio.wrap_future(function)
                except asyncio.CancelledError:
                    cancelled = True
        if cancelled:
            raise asyncio.CancelledError

    def keep(self, returned: Any) -> Any:
        """Record the function's return value unless it is an interrupt, and pass it through."""
        if not isinstance(returned, self._asks):
            self.returned = returned
        return returned

    def _payload(self, said: Any) -> dict[str, Any]:
        """Build the payload to log from the framework's response, or raise if the call did not succeed."""
        if isinstance(said, ErrorAnswer):
            if self.returned is not UNSET:
                self.error = AnsweredWithError(str(said.answer))
                raise self.error
            said = said.answer
        elif not self._functions:
            log.warning(
                "a fenced tool has an answer, but its function was not called: another function answered",
                tool=self.tool.name,
                what_to_do="give the agent the same function as Fence.open",
            )
        if self.returned is not UNSET:
            stored, _ = serialize_result(self.tool.forms["return"], self.returned)
            whole = stored | ({} if said is self.returned else {"answer": said})
            if self.tool.refused is not None and self.tool.refused(self.returned):
                raise NoEffect(whole)
            return whole
        if self.error is None:  # the framework has refused the call
            raise NoEffect({"answer": said})
        raise self._failure(self.error)

    def _failure(self, error: BaseException) -> BaseException:
        """Choose the error to report. Prefer the function's, as the framework's says nothing about the effect."""
        if self.error is None or isinstance(error, self._asks):
            self.error = error
        if self._in_doubt or self.returned is not UNSET:
            return self.error
        if isinstance(self.error, self._asks):
            return NoEffect({"asks": True})
        assert self._call is not None
        self._call.error = self.error
        return self._call.build_refusal(self.error)

    def answer(self, ended: Ended) -> Any:
        """Return the framework's stored response, or raise the tool's interrupt or NotDone."""
        assert self._call is not None
        self._call.warn_if_key_conflict()
        said = parse_json_object(ended.outcome.payload) if isinstance(ended.outcome, Committed | Failed) else {}
        if "answer" in said or "returned" in said:
            if "answer" in said:
                return said["answer"]
            return decode_bytes(said["returned"], said.get("shape"))
        cause = deserialize_error(said, self.tool.no_effect) if ended.run is None else self.error
        if "asks" in said and cause is not None:
            raise cause
        raise self._call.build_failure(ended, cause) from cause


PENDING_EXECUTION: ContextVar[Execution | None] = ContextVar("epochfence_on_its_way", default=None)
"""Tells the `@fenced` wrapper that the call is already fenced by this execution."""


class WholeRuns(ABC):
    """The methods of `Fence` that only adapters of version 0.2.0 call."""

    _bridge: RuntimeBridge

    @abstractmethod
    def _create_call(self, tool: FencedTool, arguments: dict[str, Any]) -> FencedCall:
        """Create a call at the current call site."""

    def unfenced_tool(self, identity: Callable[[], CallIdentity]) -> AbstractContextManager[None]:
        """Return a context manager for running an unfenced tool. Each fenced function inside is a separate call."""
        return call_sites.enter_site(
            call_sites.create_model_call_site(cast(FenceInterface, self), ModelCall(identity, ""))
        )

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
        """Run `execute` at most once for the call, and return its result as JSON. See `around` for the options."""
        with self._whole(tool, arguments, identity, asks, undo_if_cancelled):
            return await self._run_whole(tool, arguments, execute, asks)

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
        with self._whole(tool, arguments, identity, asks, undo_if_cancelled):
            return self._run_whole_blocking(tool, arguments, execute, asks)

    async def call(self, tool: FencedTool, arguments: dict[str, Any], execute: Callable[[], Any]) -> Any:
        """Like `run`, for a call in the current step. Raises the tool's declared errors directly."""
        with _declared_errors(tool):
            return await self._run_whole(tool, arguments, execute, ())

    def call_blocking(self, tool: FencedTool, arguments: dict[str, Any], execute: Callable[[], Any]) -> Any:
        """Blocking version of `call`."""
        with _declared_errors(tool):
            return self._run_whole_blocking(tool, arguments, execute, ())

    def cancellation_of(self, call_id: str) -> "futures.Future[None] | None":
        """Return a future that resolves once the call's cancellation is logged, or None if none is pending."""
        run = self._bridge.runtime.unfinished.runs.get(call_id)
        if run is None or (cancelling := run.cancel_task) is None or cancelling.done():
            return None

        async def written() -> None:
            await asyncio.shield(cancelling)

        return asyncio.run_coroutine_threadsafe(written(), self._bridge.owner.loop)

    def _whole(
        self,
        tool: FencedTool,
        arguments: dict[str, Any],
        identity: Any,
        asks: tuple[type, ...],
        undo_if_cancelled: bool,
    ) -> AbstractContextManager[None]:
        return call_sites.enter_site(
            call_sites.create_model_call_site(
                cast(FenceInterface, self), ModelCall(identity, tool.name, "", arguments, tool, asks, undo_if_cancelled)
            )
        )

    async def _run_whole(
        self, tool: FencedTool, arguments: dict[str, Any], execute: Any, asks: tuple[type, ...]
    ) -> Any:
        try:
            call = self._create_call(tool, dict(arguments))
        except NoKeyError:
            with Execution(tool, None, asks).refused():
                return unwrap_result(await answer if inspect.isawaitable(answer := execute()) else answer)
        execution = Execution(tool, call, asks)
        return execution.answer(await call.run(execution.body(execute)))

    def _run_whole_blocking(
        self, tool: FencedTool, arguments: dict[str, Any], execute: Any, asks: tuple[type, ...]
    ) -> Any:
        try:
            call = self._create_call(tool, dict(arguments))
        except NoKeyError:
            with Execution(tool, None, asks).refused():
                return unwrap_result(execute())
        execution = Execution(tool, call, asks)
        return execution.answer(call.run_blocking(execution.body(execute)))


@contextmanager
def _declared_errors(tool: FencedTool) -> Iterator[None]:
    try:
        yield
    except NotDone as error:
        if error.is_without_effect and error.__cause__ is not None and tool.declared_errors.covers(error.__cause__):
            raise error.__cause__ from None
        raise

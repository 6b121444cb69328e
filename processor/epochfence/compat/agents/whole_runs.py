"""`Fence.run`: a fence around a framework's whole handling of a tool, whose answer is stored too.

Adapters that were written for version 0.2.0 use it. `Fence.around` fences the function alone.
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

from epochfence.agents.event_loop_bridge import CoreHandle
from epochfence.agents.fenced_call import FencedCall
from epochfence.agents.history.model_messages import NotDone, no_effect
from epochfence.agents.identity.call_identity import NoKeyError
from epochfence.agents.scope import call_sites
from epochfence.agents.scope.call_sites import CallIdentity, ErrorAnswer, ModelCall
from epochfence.agents.scope.model_calls import plain_answer
from epochfence.agents.tool_options import NOT_SAID, FencedTool, FenceInterface
from epochfence.agents.values.answers import stored_answer
from epochfence.agents.values.serialization import json_form
from epochfence.agents.values.stored_errors import rebuilt_error, text_for_model
from epochfence.calls import Ended, RunningCall
from epochfence.calls.call_log import read
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Committed, Failed
from epochfence.errors import EpochfenceError, UsageError
from epochfence.logger import Log

log = Log()


class AnsweredWithError(Exception):
    """The tool's function has returned, but its framework answers that the tool failed."""


class StartedTwiceError(UsageError):
    """Code between the fence and the tool has called the tool's function a second time."""


class Execution:
    """One run of a tool by its framework. The function may start once, and the outcome depends on what it did.

    `call` is None if the tool's key cannot be made. Then the function cannot start.
    """

    def __init__(self, tool: FencedTool, call: FencedCall | None, asks: tuple[type, ...]) -> None:
        self.tool = tool
        self._call = call
        self._asks = asks
        self._running: RunningCall | None = None
        self._in_doubt = self._is_closed = False
        self._functions: list[futures.Future[None]] = []
        """One future for each start of the function. It is done when the function has ended."""
        self._starting = Lock()
        self.returned: Any = NOT_SAID
        self.error: BaseException | None = None
        """The error of the function, or else the error of its framework."""

    def body(self, execute: Callable[[], Any]) -> Callable[[RunningCall], Any]:
        """The body of the call. It waits for a function that the framework has left running."""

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
        """Let the framework refuse the arguments of a call without a key. The model knows the framework's words."""
        try:
            with self._by_framework(None):
                yield
        except Exception as error:
            if isinstance(error, (EpochfenceError, *self._asks)):
                raise
            raise no_effect(self.tool.name, None, text_for_model(error)) from error

    @contextmanager
    def started(self) -> Iterator[None]:
        """Around the function itself. Raises UsageError if it may not start."""
        if self._running is None or self._call is None:
            raise UsageError(f"{self.tool.name}: its key= cannot make a key from these arguments")
        ended = self._allow_start(self._running.call_id)
        token = PENDING_EXECUTION.set(None)
        try:
            with self._call.inside(self._running):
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
        """End the run, and return the functions that the framework has started. Later starts are refused."""
        with self._starting:
            self._is_closed = True
        return self._functions

    async def _function_has_ended(self) -> None:
        """An outcome from before the function's end would miss its effect. So this wait cannot be cancelled."""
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
        """Keep the function's result, unless it is a question."""
        if not isinstance(returned, self._asks):
            self.returned = returned
        return returned

    def _payload(self, said: Any) -> dict[str, Any]:
        """The payload for the log, from the framework's answer. Raises an error if the run was not a success."""
        if isinstance(said, ErrorAnswer):
            if self.returned is not NOT_SAID:
                self.error = AnsweredWithError(str(said.answer))
                raise self.error
            said = said.answer
        elif not self._functions:
            log.warning(
                "a fenced tool has an answer, but its function was not called: another function answered",
                tool=self.tool.name,
                what_to_do="give the agent the same function as Fence.open",
            )
        if self.returned is not NOT_SAID:
            stored, _ = stored_answer(self.tool.forms["return"], self.returned)
            whole = stored | ({} if said is self.returned else {"answer": said})
            if self.tool.refused is not None and self.tool.refused(self.returned):
                raise NoEffect(whole)
            return whole
        if self.error is None:  # the framework has refused the call
            raise NoEffect({"answer": said})
        raise self._failure(self.error)

    def _failure(self, error: BaseException) -> BaseException:
        """The error for the core. An error that the framework adds proves nothing about the effect."""
        if self.error is None or isinstance(error, self._asks):
            self.error = error
        if self._in_doubt or self.returned is not NOT_SAID:
            return self.error
        if isinstance(self.error, self._asks):
            return NoEffect({"asks": True})
        assert self._call is not None
        self._call.error = self.error
        return self._call.refusal_for(self.error)

    def answer(self, ended: Ended) -> Any:
        """The framework's answer. Raises the tool's question, or NotDone."""
        assert self._call is not None
        self._call.warn_of_conflict()
        said = read(ended.outcome.payload) if isinstance(ended.outcome, Committed | Failed) else {}
        if "answer" in said or "returned" in said:
            if "answer" in said:
                return said["answer"]
            return json_form(said["returned"], said.get("shape"))
        cause = rebuilt_error(said, self.tool.no_effect) if ended.run is None else self.error
        if "asks" in said and cause is not None:
            raise cause
        raise self._call.failure(ended, cause) from cause


PENDING_EXECUTION: ContextVar[Execution | None] = ContextVar("epochfence_on_its_way", default=None)
"""The run whose framework is about to call the tool's function."""


class WholeRuns(ABC):
    """The methods of `Fence` that only adapters of version 0.2.0 call."""

    _core: CoreHandle

    @abstractmethod
    def _call(self, tool: FencedTool, arguments: dict[str, Any]) -> FencedCall:
        """A call of a tool at the present site."""

    def unfenced_tool(self, identity: Callable[[], CallIdentity]) -> AbstractContextManager[None]:
        """A block around a framework's tool that is not fenced. Each fenced function in it is a call of its own."""
        return call_sites.at(call_sites.of_model_call(cast(FenceInterface, self), ModelCall(identity, "")))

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
        """Run `execute` at most once for the call, and return its answer as JSON. The rest is as in `around`."""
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
        """`run` for a thread."""
        with self._whole(tool, arguments, identity, asks, undo_if_cancelled):
            return self._run_whole_blocking(tool, arguments, execute, asks)

    async def call(self, tool: FencedTool, arguments: dict[str, Any], execute: Callable[[], Any]) -> Any:
        """`run` for a call in the present step. Raises the errors that the tool declares."""
        with _declared_errors(tool):
            return await self._run_whole(tool, arguments, execute, ())

    def call_blocking(self, tool: FencedTool, arguments: dict[str, Any], execute: Callable[[], Any]) -> Any:
        """`call` for a thread."""
        with _declared_errors(tool):
            return self._run_whole_blocking(tool, arguments, execute, ())

    def cancellation_of(self, call_id: str) -> "futures.Future[None] | None":
        """A future that is done when the call's cancellation is in the log, or None if none is on its way."""
        run = self._core.calls.unfinished.runs.get(call_id)
        if run is None or (cancelling := run.cancelling) is None or cancelling.done():
            return None

        async def written() -> None:
            await asyncio.shield(cancelling)

        return asyncio.run_coroutine_threadsafe(written(), self._core.home.loop)

    def _whole(
        self,
        tool: FencedTool,
        arguments: dict[str, Any],
        identity: Any,
        asks: tuple[type, ...],
        undo_if_cancelled: bool,
    ) -> AbstractContextManager[None]:
        return call_sites.at(
            call_sites.of_model_call(
                cast(FenceInterface, self), ModelCall(identity, tool.name, "", arguments, tool, asks, undo_if_cancelled)
            )
        )

    async def _run_whole(
        self, tool: FencedTool, arguments: dict[str, Any], execute: Any, asks: tuple[type, ...]
    ) -> Any:
        try:
            call = self._call(tool, dict(arguments))
        except NoKeyError:
            with Execution(tool, None, asks).refused():
                return plain_answer(await answer if inspect.isawaitable(answer := execute()) else answer)
        execution = Execution(tool, call, asks)
        return execution.answer(await call.run(execution.body(execute)))

    def _run_whole_blocking(
        self, tool: FencedTool, arguments: dict[str, Any], execute: Any, asks: tuple[type, ...]
    ) -> Any:
        try:
            call = self._call(tool, dict(arguments))
        except NoKeyError:
            with Execution(tool, None, asks).refused():
                return plain_answer(execute())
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

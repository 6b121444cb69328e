"""Time limits for asyncio tasks, ways to wait for them and to stop them, and their context variables.

Use `timeout` and `timeout_at` in place of asyncio's. During the cleanup of a cancelled task, Python before 3.11.3
raises CancelledError instead of TimeoutError, so a call that is made in a `finally` block would lose its outcome.
Debian 12 ships 3.11.2.
"""

import asyncio
import sys
from collections.abc import Awaitable, Coroutine, Generator, Iterable
from contextlib import suppress
from contextvars import Context, ContextVar
from typing import TYPE_CHECKING, Any, Generic, TypeVar

if TYPE_CHECKING or sys.version_info >= (3, 11, 3):
    TimeLimit = asyncio.Timeout
else:

    class TimeLimit(asyncio.Timeout):
        """Ignores the cancellations that the task received before the block."""

        async def __aenter__(self):
            await super().__aenter__()
            self._cancellations_at_entry = self._task.cancelling()
            return self

        async def __aexit__(self, exc_type, error, traceback):
            await super().__aexit__(None, None, None)  # stops the timer, and withdraws its cancellation
            is_cancelled_externally = self._task.cancelling() > self._cancellations_at_entry
            if isinstance(error, asyncio.CancelledError) and self.expired() and not is_cancelled_externally:
                raise TimeoutError from error


def timeout(delay_s: float | None) -> TimeLimit:
    return TimeLimit(None if delay_s is None else asyncio.get_running_loop().time() + delay_s)


def timeout_at(deadline_s: float | None) -> TimeLimit:
    return TimeLimit(deadline_s)


Result = TypeVar("Result")


class RunningTasks(set["asyncio.Task[Any]"]):
    """Holds strong references to unfinished tasks, since the event loop keeps only weak ones."""

    def spawn(self, coroutine: Coroutine[Any, Any, Result]) -> "asyncio.Task[Result]":
        task = asyncio.create_task(coroutine)
        self.add(task)
        task.add_done_callback(self.discard)
        return task


async def wait_for_event(event: asyncio.Event, timeout_s: float) -> None:
    """Wait until the event is set. Return silently on timeout."""
    with suppress(TimeoutError):
        async with timeout(timeout_s):
            await event.wait()


async def wait_for_first(*futures: "asyncio.Future[Any]", timeout_s: float | None = None) -> None:
    """Wait until any future is done or the timeout expires, without cancelling any of them."""
    await asyncio.wait(futures, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)


# A task that is cancelled once still cleans up: it waits for its thread, reports its outcome and releases its lease.
# When a graceful shutdown times out, the task is *abandoned*: cancelled again at every await, as if it had crashed.
# It must not write to the log, because its thread may still be running.
_ABANDON_INTERVAL_S = 0.01

_abandoned: "set[asyncio.Task[Any]]" = set()


def abandon(tasks: Iterable["asyncio.Task[Any]"]) -> None:
    """Keep cancelling these tasks of the running loop until they finish. Returns immediately."""
    for task in set(tasks) - _abandoned:
        _abandoned.add(task)
        task.add_done_callback(_abandoned.discard)
        _keep_cancelling(task)


def _keep_cancelling(task: "asyncio.Task[Any]") -> None:
    if task.cancel():
        task.get_loop().call_later(_ABANDON_INTERVAL_S, _keep_cancelling, task)


def is_abandoned() -> bool:
    return bool(_abandoned) and asyncio.current_task() in _abandoned


def inherit_abandonment(task: "asyncio.Task[Any]") -> None:
    if is_abandoned():
        abandon([task])


def raise_if_abandoned() -> None:
    if is_abandoned():
        raise asyncio.CancelledError


_CANCEL_INTERVAL_S = 10.0


async def cancel_and_wait(tasks: Iterable["asyncio.Task[Any]"]) -> None:
    """Cancel the tasks and wait for them to finish.

    A task that runs a function in a thread survives cancellation until the function returns. Cancellation is repeated
    only every 10 s, to leave it time to send the result. If the calling task is itself abandoned, the
    tasks are abandoned too, without waiting.
    """
    pending = set(tasks)
    if is_abandoned():
        abandon(pending)
        return
    while pending:
        for task in pending:
            task.cancel()
        _, pending = await asyncio.wait(pending, timeout=_CANCEL_INTERVAL_S)


Value = TypeVar("Value")

# An undo may run in any process. If it saw the context variables of whichever request is around, it would act as that
# user. So it runs with an empty context, but in the same task.
_KEPT: list[ContextVar[Any]] = []


def keep_in_empty_context(variable: ContextVar[Value]) -> ContextVar[Value]:
    """Declare that one of our own variables says nothing about a user, and passes into an empty context."""
    _KEPT.append(variable)
    return variable


def create_empty_context() -> Context:
    context = Context()
    for variable in _KEPT:
        context.run(variable.set, variable.get())
    return context


def run_in_empty_context(coroutine: Coroutine[Any, Any, Value]) -> Awaitable[Value]:
    """Tasks and threads that the coroutine starts inherit the empty context. Cancellation reaches it as usual."""
    return _ContextBound(coroutine, create_empty_context())


class _ContextBound(Generic[Value]):
    """A task of its own would do the same, but a SystemExit in it would stop the event loop."""

    def __init__(self, coroutine: Coroutine[Any, Any, Value], context: Context) -> None:
        self._coroutine = coroutine
        self._context = context

    def __await__(self) -> Generator[Any, Any, Value]:
        resume: Any = self._coroutine.send
        sent: Any = None
        while True:
            try:
                future = self._context.run(resume, sent)
            except StopIteration as stop:
                value: Value = stop.value
                return value
            try:
                resume, sent = self._coroutine.send, (yield future)
            except BaseException as error:  # noqa: BLE001 - passed on to the coroutine
                resume, sent = self._coroutine.throw, error

"""Run user-supplied functions, sync or async, from the event loop.

`run_tool` maps a tool's behaviour to an outcome:

- SUCCESS if it returns.
- FAILURE if it raises NoEffect or an error declared in `no_effect`, so it definitely changed nothing.
- UNKNOWN after any other error. If a connection breaks after a request, the backend may still have processed it.

`call_function` runs undos, lookups and callbacks, and lets their errors propagate. Synchronous functions run in
threads, which are limited per *owner* (any hashable key), so that one slow function cannot starve the others.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from epochfence.clients.attempt_verdict import AttemptVerdict, verdict_of
from epochfence.clients.bodies import Body, NoBodyError, as_bytes, as_payload
from epochfence.clients.returned_work import run_to_end
from epochfence.clients.token import FenceToken
from epochfence.clients.tool_errors.declaration import NoEffectDeclaration
from epochfence.clients.tool_errors.messages import is_withheld, locate_error, logged_detail, reason_of
from epochfence.errors import ClusterError, MisplacedError, PortableError
from epochfence.logger import Log
from epochfence.protocol.conventions.remarks import ERROR
from epochfence.protocol.vocabulary import Outcome
from epochfence.system.abandoned_tasks import stop_if_abandoned
from epochfence.system.bulkhead import Bulkhead, Slot
from epochfence.system.django_connections import close_connections_broken_by
from epochfence.system.threads import DEPTH, Threads, UserThreads, callback_threads
from epochfence.wire.call_uuid import HasUuid

log = Log()

_threads = UserThreads("epochfence-tool")

NO_THREAD_IN_TIME = "no thread was free before the deadline"


class AbortedError(PortableError):
    """Raised to have a call undone because of `reason`. No warning is logged: the caller already has that error."""

    def __init__(self, reason: BaseException) -> None:
        super().__init__()
        self.reason = reason


class NoEffect(PortableError):  # noqa: N818 - an answer, not a fault of the program
    """Raised by a tool that had no effect and cannot have one later.

    The call commits as FAILURE without an undo, and the planner receives `payload`. The constructor raises NoBodyError
    if the payload cannot be serialized.
    """

    def __init__(self, payload: Body = None) -> None:
        super().__init__()
        self.payload = as_payload(payload)


@dataclass(frozen=True, slots=True)
class ToolRun(HasUuid):
    """One execution of a tool, passed to the tool's function.

    Send `uuid` to the backend as the request's idempotency key. A backend that checks `token` can also reject late
    requests: see `epochfence.clients.token` and `epochfence.clients.fence_guard`. `deadline_s` is on the event loop's
    clock. A result that arrives after it is rejected.
    """

    call_id: str
    tool: str
    arguments: bytes | None
    token: FenceToken
    idempotency_key: str
    execution_id: str
    deadline_s: float
    attempt: int

    def _key_of_call(self) -> str:
        return self.idempotency_key


ToolFunction = Callable[[ToolRun], Awaitable[Body]] | Callable[[ToolRun], Body]
"""A coroutine function, or a plain function. A plain function runs in a thread and cannot be cancelled."""


class FunctionOutcome(NamedTuple):
    """What to report to the log. `reason` explains an unknown outcome, in the format of `round_trip.new_id`."""

    outcome: Outcome
    payload: bytes | None
    why: str = ""


async def run_tool(
    function: ToolFunction, run: ToolRun, *, messages: bool = False, no_effect: NoEffectDeclaration | None = None
) -> FunctionOutcome:
    """Run a tool and classify its outcome. Raises only CancelledError.

    `include_messages` adds the error message to the reason.
    """
    end = await end_of(function, run, begin_before_s=run.deadline_s)
    is_covered = end.error is not None and no_effect is not None and no_effect.covers(end.error)
    verdict = verdict_of(end.error, is_declared=is_covered or isinstance(end.error, NoEffect))
    if verdict is AttemptVerdict.SUCCESS:
        return FunctionOutcome(Outcome.SUCCESS, end.payload or b"")
    assert end.error is not None
    if verdict is AttemptVerdict.NO_EFFECT:
        if no_effect is not None and is_covered:
            no_effect.warn_if_unchecked(end.error)
        return FunctionOutcome(Outcome.FAILURE, _payload_of_refusal(end.error, messages=messages))
    if no_effect is not None:
        no_effect.advise_on(end.error)
    if isinstance(end.error, AbortedError):
        error = end.error.reason
        why = f"{ERROR}{type(error).__name__}"
    else:
        error = end.error
        why = warn_of_outcome("a tool", run.tool, run.call_id, error)
    return FunctionOutcome(Outcome.UNKNOWN, None, with_message(why, error, messages=messages))


def _payload_of_refusal(error: BaseException, *, messages: bool) -> bytes | None:
    if isinstance(error, NoEffect):
        return error.payload
    reason = reason_of(error) if messages and not is_withheld(error) else ""
    return as_bytes({"error": type(error).__name__, "message": reason})


def records_messages(connection: object) -> bool:
    """Whether the `error_messages` setting allows storing error messages in the event log."""
    return bool(getattr(connection, "error_messages", True))


def with_message(why: str, error: BaseException, *, messages: bool = True) -> str:
    """Append the error details that the event log may store, as the reason's second line."""
    detail = logged_detail(error, has_messages=messages)
    return f"{why}\n{detail}" if detail else why


def warn_of_outcome(subject: str, tool: str, call_id: str, error: BaseException) -> str:
    """Log why an outcome is unknown, and return a short reason that names the error type.

    `subject` starts the log line, such as "a tool". Only epochfence's own error messages are logged, because others may
    contain tool arguments.
    """
    if isinstance(error, NoBodyError):
        message = f"{subject} gave an answer that cannot be sent, so its outcome is unknown"
        log.warning(message, tool=tool, call_id=call_id, why=str(error))
        return f"no body: {error.given}"
    kind = type(error).__name__
    details = {"why": str(error)} if isinstance(error, MisplacedError) else {}
    message = f"{subject} raised, so its outcome is unknown"
    log.warning(message, tool=tool, call_id=call_id, error=kind, **locate_error(error), **details)
    return f"{ERROR}{kind}"


# ---- capturing results and errors ------------------------------------------------------------------------------------


class FunctionEnd(NamedTuple):
    """A function's serialized return value, or the exception that it raised."""

    payload: bytes | None
    error: BaseException | None


async def end_of(
    function: Callable[[Any], Any], argument: Any, begin_before_s: float = 0, threads: Threads = _threads
) -> FunctionEnd:
    """Run a function, in a thread if it is synchronous, and capture its result or exception.

    The caller is responsible for limiting concurrency. If no thread is available before `start_deadline_s` on the event
    loop's clock, the function does not run, and the captured error is NoEffect.

    SystemExit and StopIteration are captured too, because they would stop the event loop or get lost between threads.
    Raises only if the current task itself is cancelled or closed.
    """
    running = asyncio.current_task()
    try:
        if not needs_thread(function):
            answer = await run_to_end(function(argument))
        else:
            ended = await _run_in_thread(function, argument, begin_before_s, threads)
            if isinstance(ended, FunctionEnd):
                return ended
            answer = await run_to_end(ended)
        return FunctionEnd(as_payload(answer), None)
    except BaseException as error:
        if _ends_the_task(running, error):
            raise
        return FunctionEnd(None, error)


async def _run_in_thread(
    function: Callable[[Any], Any], argument: Any, begin_before_s: float, threads: Threads
) -> FunctionEnd | Awaitable[Any]:
    """Run a synchronous function in a thread. A `start_deadline_s` that is already in the past is ignored."""
    loop = asyncio.get_running_loop()
    has_limit = loop.time() < begin_before_s

    def is_too_late() -> bool:
        return has_limit and loop.time() >= begin_before_s

    try:
        thread = threads.start(partial(_run_plain_function, function, argument, is_too_late))
    except ClusterError as error:
        raise NoEffect({"message": str(error)}) from None
    return await _wait_for_thread(thread)


def needs_thread(function: Callable[[Any], Any]) -> bool:
    """False for a coroutine function, a `partial` of one, and an object whose `__call__` is one."""
    return not (inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__))


class OfLoop:
    """Wraps a function so that it runs in the caller's event loop instead of the connection's."""

    def __init__(self, function: Callable[[Any], Any], loop: asyncio.AbstractEventLoop) -> None:
        self.function = function
        self.loop = loop

    @property
    def is_gone(self) -> bool:
        return self.loop.is_closed()

    async def __call__(self, argument: Any) -> Body:
        """Run the function. Raises its errors."""
        work = end_of(self.function, argument)
        try:
            ending = asyncio.run_coroutine_threadsafe(work, self.loop)
        except RuntimeError:
            work.close()
            raise NoEffect("its event loop was closed before it began") from None
        end = await asyncio.wrap_future(ending)
        if end.error is not None:
            raise end.error
        return end.payload


def freeing_slot(function: Callable[[Any], Any], slot: Slot) -> Callable[[Any], Any]:
    """Wrap a synchronous function to release its thread slot as soon as it returns an awaitable."""
    if isinstance(function, OfLoop):
        return OfLoop(freeing_slot(function.function, slot), function.loop)

    def plain(argument: Any) -> Any:
        answer = function(argument)
        if inspect.isawaitable(answer):
            with suppress(RuntimeError):  # the loop is closed
                slot.granted.get_loop().call_soon_threadsafe(slot.release)
        return answer

    return plain if needs_thread(function) else function


def _ends_the_task(running: "asyncio.Task[Any] | None", error: BaseException) -> bool:
    """Whether the task is really being cancelled or closed. User code can raise the same exception types."""
    if isinstance(error, asyncio.CancelledError):
        return running is None or running.cancelling() > 0
    if isinstance(error, GeneratorExit):
        try:
            # A real GeneratorExit comes from outside the task, for example from the garbage collector.
            return asyncio.current_task() is not running
        except RuntimeError:  # no event loop runs
            return True
    return False


def _run_plain_function(
    function: Callable[[Any], Any], argument: Any, too_late: Callable[[], bool]
) -> FunctionEnd | Awaitable[Any]:
    """Call the function in this thread, and return its captured result or the awaitable that it returned.

    Serialization happens here too, because it can run user code.
    """
    try:
        if too_late():
            raise NoEffect(NO_THREAD_IN_TIME)
        answer = function(argument)
        if inspect.isawaitable(answer):
            return answer
        return FunctionEnd(as_payload(answer), None)
    except BaseException as error:  # noqa: BLE001 - SystemExit and StopIteration must reach the caller too
        return FunctionEnd(None, error)


async def _wait_for_thread(thread: "asyncio.Future[FunctionEnd | Awaitable[Any]]") -> FunctionEnd | Awaitable[Any]:
    """Wait for a thread's result, suppressing cancellation, because the thread itself cannot be stopped.

    Otherwise the outcome would be reported as unknown while the function is still running, and its result would be
    lost.
    """
    task = asyncio.current_task()
    while not thread.done():
        try:
            await asyncio.shield(thread)
        except asyncio.CancelledError:
            if task is None or not task.cancelling():
                raise  # the executor was shut down
            stop_if_abandoned()
            task.uncancel()
    return thread.result()


# ---- undos, lookups and callbacks, whose callers may stop waiting ----------------------------------------------------

_ThreadRunner = Callable[[Callable[[], Any]], Awaitable[Any]]
LastCheck = Callable[[], Awaitable[None]]
"""Called after waiting for a thread. Raises if the function should no longer start."""

_slots = Bulkhead()
_RUNNER: ContextVar[_ThreadRunner | None] = ContextVar("epochfence_thread_runner", default=None)


async def call_function(function: Callable[[Any], Any], argument: Any) -> Any:
    """Call a function, in a thread if it is synchronous. Unlike `run_and_capture`, let errors propagate."""
    if needs_thread(function):
        run_in_thread = _RUNNER.get() or partial(in_thread_of, id(function))
        answer = await run_in_thread(partial(function, argument))
    else:
        answer = function(argument)
    try:
        return await run_to_end(answer)
    except Exception as error:
        await close_connections_broken_by(error)
        raise


async def in_thread_of(owner: Hashable, work: Callable[[], Any], check_last: LastCheck | None = None) -> Any:
    """Run `work` once one of the owner's threads is free. If the wait is cancelled, it never starts."""
    slot = _slots.request(owner, DEPTH.get())
    jobs: list[asyncio.Future[Any]] = []
    try:
        if not slot.is_held:
            await slot.wait()
            if check_last is not None:
                await check_last()
        return await _run_job(jobs, work)
    finally:
        slot.release_after(jobs)


@asynccontextmanager
async def reserved_thread(owner: Hashable) -> AsyncIterator[None]:
    """Wait for one of the owner's threads. In the block, `call_function` uses it and does not wait."""
    slot = _slots.request(owner, DEPTH.get())
    jobs: list[asyncio.Future[Any]] = []
    try:
        await slot.wait()
        with _running_by(partial(_run_job, jobs)):
            yield
    finally:
        slot.release_after(jobs)


@contextmanager
def threads_of(owner: Hashable, check_last: LastCheck) -> Iterator[None]:
    """In this block, `call_function` waits for one of the owner's threads, unless a thread is reserved."""
    with _running_by(_RUNNER.get() or partial(in_thread_of, owner, check_last=check_last)):
        yield


@contextmanager
def _running_by(runner: _ThreadRunner) -> Iterator[None]:
    earlier = _RUNNER.get()
    _RUNNER.set(runner)
    try:
        yield
    finally:
        _RUNNER.set(earlier)  # `reset` would fail if the garbage collector ends the block


async def _run_job(jobs: "list[asyncio.Future[Any]]", work: Callable[[], Any]) -> Any:
    job = callback_threads.start(partial(_without_stop_iteration, work))
    jobs.append(job)
    await asyncio.wait([job])  # a cancellation must not mark the job as done
    return job.result()


def _without_stop_iteration(work: Callable[[], Any]) -> Any:
    """An asyncio future cannot hold StopIteration: it would never complete, and its slot would leak."""
    try:
        return work()
    except StopIteration as error:
        raise RuntimeError("the function raised StopIteration") from error


# ---- compatibility with release 0.1.0 --------------------------------------------------------------------------------

__all__ = ["End", "NoEffect", "OfLoop", "Said", "ToolFunction", "ToolRun", "as_bytes", "as_payload", "call_function"]
__all__ += ["FunctionEnd", "FunctionOutcome", "end_of", "raise_if_ours", "run_tool", "warn_of_outcome"]

End = FunctionEnd
Said = FunctionOutcome


def raise_if_ours(error: BaseException) -> None:
    """Re-raise an error that should terminate the current task, such as its cancellation or Ctrl-C."""
    if _ends_the_task(asyncio.current_task(), error) or not isinstance(error, Exception | asyncio.CancelledError):
        raise error

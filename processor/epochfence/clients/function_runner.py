"""Runs a user's function and finds the outcome.

The outcome is SUCCESS if the function returns. It is FAILURE if the function raises NoEffect, so it certainly had no
effect. It is UNKNOWN after any other error: if a connection breaks after the request, the other side may have done the
work.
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
    """A function wants its call undone because of the error `reason`. Its caller has that error: no warning is due."""

    def __init__(self, reason: BaseException) -> None:
        super().__init__()
        self.reason = reason


class NoEffect(PortableError):  # noqa: N818 - an answer, not a fault of the program
    """Raised by a tool's function that had no effect, and whose work cannot have an effect later.

    The call commits as FAILURE and is not compensated. The planner gets `payload`. Raises NoBodyError if the payload
    cannot be sent.
    """

    def __init__(self, payload: Body = None) -> None:
        super().__init__()
        self.payload = as_payload(payload)


@dataclass(frozen=True, slots=True)
class ToolRun(HasUuid):
    """One start of a tool. The function of the tool gets this.

    Send `uuid` to the backend as the request's idempotency key. A resource that checks `token` can also refuse a late
    request: see `epochfence.clients.token` and `epochfence.clients.fence_guard`. `deadline_s` is on the event loop's
    clock. An answer after the deadline is rejected.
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
    """The outcome of a function. `why` is the reason of an unknown outcome, as `round_trip.new_id` takes it."""

    outcome: Outcome
    payload: bytes | None
    why: str = ""


async def run_tool(
    function: ToolFunction, run: ToolRun, *, messages: bool = False, no_effect: NoEffectDeclaration | None = None
) -> FunctionOutcome:
    """Run a tool's function to its end and return its outcome.

    With `messages` the reason also has the message of an error. Raises CancelledError if this is cancelled, and no
    other error.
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
    """Whether the messages of errors go into the log: the setting `error_messages`."""
    return bool(getattr(connection, "error_messages", True))


def with_message(why: str, error: BaseException, *, messages: bool = True) -> str:
    """The reason, with what the log may store about the error as its second line."""
    detail = logged_detail(error, has_messages=messages)
    return f"{why}\n{detail}" if detail else why


def warn_of_outcome(subject: str, tool: str, call_id: str, error: BaseException) -> str:
    """Log why an outcome is unknown. Returns the reason in a few words: the type of the error.

    `subject` begins the line, such as "a tool". The message of the error may contain arguments, so only messages of
    this package are logged.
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


# ---- a function, to its end ------------------------------------------------------------------------------------------


class FunctionEnd(NamedTuple):
    """The end of a user's function: its payload, or its error."""

    payload: bytes | None
    error: BaseException | None


async def end_of(
    function: Callable[[Any], Any], argument: Any, begin_before_s: float = 0, threads: Threads = _threads
) -> FunctionEnd:
    """Await a coroutine function, or run a plain function in a thread.

    The caller limits the threads, by a slot that it takes before its last check. If the system gives no thread before
    `begin_before_s` on the event loop's clock, the function does not begin. Its error is then NoEffect.

    Returns every error of the function, also SystemExit and StopIteration. Raised here, they would end the event loop
    or get lost between threads. Raises only if the running task itself is cancelled or ends.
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
    """Run a plain function in one of these threads. A time that has passed already sets no limit on its begin."""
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
    """Runs a function in the event loop where the user gave it, if that is not the connection's loop."""

    def __init__(self, function: Callable[[Any], Any], loop: asyncio.AbstractEventLoop) -> None:
        self.function = function
        self.loop = loop

    @property
    def is_gone(self) -> bool:
        """Whether the function cannot run any more, because its loop is closed."""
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
    """The plain function, which frees its slot early if it returns an awaitable. That needs no thread."""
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
    """Whether the error ends the running task. A user's function may raise the same types of error."""
    if isinstance(error, asyncio.CancelledError):
        return running is None or running.cancelling() > 0
    if isinstance(error, GeneratorExit):
        try:
            return asyncio.current_task() is not running
        except RuntimeError:  # no event loop runs
            return True
    return False


def _run_plain_function(
    function: Callable[[Any], Any], argument: Any, too_late: Callable[[], bool]
) -> FunctionEnd | Awaitable[Any]:
    """Run a plain function in this thread. Returns its end, or the awaitable that it has returned.

    Its answer is encoded here, because encoding runs the user's code. It does not begin if `too_late` says so.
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
    """The result of a thread. A thread cannot be cancelled, so a cancelled task still waits for it.

    Otherwise the outcome would be reported as unknown while the function still runs, and its answer would get lost.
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


# ---- functions whose callers may stop waiting: undos, lookups, callbacks ---------------------------------------------

_ThreadRunner = Callable[[Callable[[], Any]], Awaitable[Any]]
LastCheck = Callable[[], Awaitable[None]]
"""Raises an error if a function that has waited must not start any more."""

_slots = Bulkhead()
_RUNNER: ContextVar[_ThreadRunner | None] = ContextVar("epochfence_thread_runner", default=None)


async def call_function(function: Callable[[Any], Any], argument: Any) -> Any:
    """Await a coroutine function, or run a plain function in a thread. `end_of` also handles errors."""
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
    """Run a plain function when one of its owner's threads is free. If the wait is cancelled, it never starts."""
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
    """A future of asyncio cannot carry this error. It would never be done, and its slot never be free."""
    try:
        return work()
    except StopIteration as error:
        raise RuntimeError("the function raised StopIteration") from error


# ---- programs written for release 0.1.0 may use these -----------------------------------------------------------

__all__ = ["End", "NoEffect", "OfLoop", "Said", "ToolFunction", "ToolRun", "as_bytes", "as_payload", "call_function"]
__all__ += ["FunctionEnd", "FunctionOutcome", "end_of", "raise_if_ours", "run_tool", "warn_of_outcome"]

End = FunctionEnd
Said = FunctionOutcome


def raise_if_ours(error: BaseException) -> None:
    """Raise an error that ends the running task: its cancellation, or Ctrl-C."""
    if _ends_the_task(asyncio.current_task(), error) or not isinstance(error, Exception | asyncio.CancelledError):
        raise error

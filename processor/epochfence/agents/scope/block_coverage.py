"""Decide whether the running code is still inside a `with fence.step(…)` or `with fence.transaction(…)` block.

Both blocks group tool calls: a step supplies their ids, and a transaction undoes them if it fails. A call finds its
block in a context variable. If a generator yields inside a transaction, that variable stays set for its *consumer*,
the code that iterates it, whose own calls would wrongly be rolled back too.

So a call checks `WithStatement.is_caller_outside` before it trusts the variable. But some generators yield precisely so
that other code runs inside their block: context managers, fixtures and dependencies. `find_block_frame` skips those.
"""

import asyncio
import dis
import inspect
import sys
import threading
from collections.abc import Iterator
from types import FrameType
from weakref import WeakSet

from epochfence.agents.scope.awaiters import is_awaited_by
from epochfence.errors import MisplacedError

_GENERATOR_FLAGS = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
_CONTEXT_MANAGERS = ("contextlib.",)
_INJECTORS = (
    "_pytest.",
    "pytest_asyncio.",
    "dishka.container.",
    "dishka.async_container.",
    "litestar._kwargs.",
    "taskiq_dependencies.",
)
"""Modules that run generators as fixtures or dependencies. Other modules in these packages also consume streams."""


def _get_task_or_thread() -> object:
    try:
        return asyncio.current_task() or threading.current_thread()
    except RuntimeError:
        return threading.current_thread()


def walk_stack(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _is_in_modules(frame: FrameType | None, modules: tuple[str, ...]) -> bool:
    """Check a frame's module. Generated code, such as Dishka's, has none and is attributed to its caller."""
    names = (caller.f_globals.get("__name__") for caller in walk_stack(frame))
    module = next(filter(None, names), "")
    return f"{module}.".startswith(modules)


def find_block_frame(caller: FrameType, name: str, *, covers_reader: bool | None = None) -> FrameType:
    """Return the frame that opened a block, looking through context managers and dependency injectors.

    `covers_reader` is the user's option to count the consumer as inside. If False, injectors are not skipped.
    """
    wrapper_modules = _CONTEXT_MANAGERS if covers_reader is False else _CONTEXT_MANAGERS + _INJECTORS
    frame = _skip_wrapper_frames(caller, wrapper_modules)
    _require_request_context(frame, name)
    return frame


def _require_request_context(frame: FrameType, name: str) -> None:
    """Raise if a web framework opened the block in a copy of the request's context, which the handler never sees."""
    if _is_in_modules(frame, ("anyio.",)):
        raise MisplacedError(
            f"{name} would not cover the request's calls, because a synchronous dependency runs in a separate thread "
            "and context. Make the dependency `async def`"
        )
    if _is_in_modules(frame, ("litestar._kwargs.",)) and not _is_in_modules(frame.f_back, ("litestar.",)):
        raise MisplacedError(
            f"{name} would not cover the request's calls, because Litestar resolves independent dependencies in "
            "separate tasks. Let this dependency take the handler's other dependencies as parameters"
        )


def _skip_wrapper_frames(caller: FrameType, modules: tuple[str, ...]) -> FrameType:
    for frame in walk_stack(caller):
        is_wrapped_generator = frame.f_code.co_flags & _GENERATOR_FLAGS and _is_in_modules(frame.f_back, modules)
        is_entering = frame.f_code.co_name in ("__enter__", "__aenter__")
        if not is_wrapped_generator and not is_entering and frame.f_globals.get("__name__") != "contextlib":
            return frame
    return caller


class WithStatement:
    """A `with` statement running in `frame`.

    A generator's consumer counts as inside if the user passed `covers_reader=True`, and for compatibility in any step.
    """

    def __init__(self, frame: FrameType, *, is_step: bool = False, covers_reader: bool = False) -> None:
        self.generator = frame if frame.f_code.co_flags & _GENERATOR_FLAGS else None
        self._covers_consumer = is_step or covers_reader
        self.covers_reader = covers_reader
        self._opener: object = _get_task_or_thread()
        self._has_ended = False
        self._tasks_at_exit: WeakSet[asyncio.Task[object]] | None = None  # only if it exits in another context

    def end(self, *, is_same_context: bool) -> None:
        """Mark the block as exited. Tasks that it started may still be running.

        An exit in another context, as when Python closes an abandoned async generator, cannot reset the variable.
        Tasks created later then inherit the stale block, so record which tasks exist now.
        """
        self._has_ended = True
        self.generator = None
        if is_same_context:
            return
        current = _get_task_or_thread()
        self._tasks_at_exit = WeakSet(asyncio.all_tasks() if isinstance(current, asyncio.Task) else ())

    def is_caller_outside(self) -> bool:
        """Return whether the running code is outside the block, even though its context still holds the block.

        While the block is open, only its generator's consumer can be outside. After it has ended, everything is outside
        except the tasks that were spawned in it.
        """
        if self._has_ended:
            return not self._is_caller_spawned_inside()
        if self.generator is None or self._covers_consumer:
            return False
        return self._is_caller_the_consumer()

    def _is_caller_the_consumer(self) -> bool:
        # The opening task runs both the generator and its consumer. Only the stack tells them apart.
        if _get_task_or_thread() is self._opener:
            return all(frame is not self.generator for frame in walk_stack(sys._getframe()))
        # Another task works for the consumer if the opening task awaits it while the generator is paused.
        return self.is_suspended_at_yield() and self._is_awaited_by_opener()

    def _is_caller_spawned_inside(self) -> bool:
        current = _get_task_or_thread()
        if current is self._opener:
            return False
        if self._tasks_at_exit is None:
            return True  # a normal exit has reset the variable, so the caller copied it while the block was open
        if current not in self._tasks_at_exit:
            return False
        return not self._is_awaited_by_opener()  # the opener has left the block, and so has whatever it awaits

    def has_opening_task_ended(self) -> bool:
        return isinstance(self._opener, asyncio.Task) and self._opener.done()

    def _is_awaited_by_opener(self) -> bool:
        return isinstance(self._opener, asyncio.Task) and is_awaited_by(self._opener)

    def is_suspended_at_yield(self) -> bool:
        """Return whether the generator is paused at a `yield`, as opposed to running or paused at an `await`."""
        frame = self.generator
        if frame is None or frame.f_back is not None:  # only a running generator has a caller
            return False
        instructions = dis.get_instructions(frame.f_code)
        opnames = [instruction.opname for instruction in instructions if instruction.offset <= frame.f_lasti]
        if opnames[-1:] == ["RESUME"]:
            opnames.pop()
        return opnames[-1:] == ["YIELD_VALUE"] and opnames[-2:-1] != ["SEND"]  # an `await` is a SEND and a YIELD_VALUE

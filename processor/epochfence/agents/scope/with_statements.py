"""Decide whether the running code is inside a `with fence.step(…)` or `with fence.transaction(…)` block.

A call finds its block in a context variable. If a generator yields inside the block, that variable stays set for its
*reader*, the code that iterates it. An injected dependency wants that, and a stream does not. The fence cannot tell the
two apart, so the author of a transaction states `covers_reader`. A step always covers the reader.

    the call is made by                                covers_reader=True    covers_reader=False
    the generator, wherever it is resumed              inside                inside
    the reader                                         inside                outside
    a task or thread that either of them has started   inside                unknown, so it is refused

A generator under `contextlib.contextmanager` has no reader. Its block is the `with` statement that uses it.
"""

import asyncio
import inspect
import sys
import threading
from enum import Enum, auto
from types import FrameType
from weakref import WeakSet

from epochfence.agents.scope.pool_threads import get_work_item_future, walk_stack
from epochfence.errors import MisplacedError, UsageError


class Position(Enum):
    """Where the running code is, relative to a block that its context holds."""

    INSIDE = auto()
    OUTSIDE = auto()
    UNKNOWN = auto()


class WithStatement:
    """The statement that enters a block. `caller` is the frame that has called `__enter__`. `label` is for errors.

    Raises UsageError if the block is in a generator and `covers_reader` is None, and MisplacedError if no code could
    run inside it.
    """

    def __init__(self, caller: FrameType, label: str, *, covers_reader: bool | None) -> None:
        frame, is_in_context_manager = _skip_context_managers(caller)
        self.label = label
        self.generator = frame if _is_generator(frame) else None
        if self.generator is not None and covers_reader is None:
            raise UsageError(
                f"{label} is in a generator, so state whether it covers the code that reads the generator. Write "
                "fence.transaction(…, covers_reader=True) for a dependency or a fixture, and covers_reader=False for a "
                "stream, whose reader's own calls must stay after a rollback"
            )
        if is_in_context_manager and get_work_item_future(frame) is not None:
            raise MisplacedError(
                f"{label} would cover no call, because a thread pool enters it in a context of its own, as it does "
                "with a synchronous dependency. Make the dependency `async def`"
            )
        self._excludes_reader = self.generator is not None and not covers_reader
        self.is_read_inside = self.generator is not None and not self._excludes_reader
        """Whether the block is in a generator, and covers its reader."""
        self._is_for_other_code = self.is_read_inside or (is_in_context_manager and self.generator is None)
        self._opener = get_task_or_thread()
        self._has_ended = False
        self._tasks_at_exit: WeakSet[asyncio.Task[object]] | None = None  # only if it exits in another context

    @property
    def is_orphaned(self) -> bool:
        """Whether the block has yielded to cover other code, but the task whose context holds it has ended."""
        return self._is_for_other_code and isinstance(self._opener, asyncio.Task) and self._opener.done()

    def end(self, *, is_same_context: bool) -> None:
        """Mark the block as exited. Tasks that it started may still be running.

        An exit in another context, as when Python closes an abandoned async generator, cannot reset the variable.
        Tasks created later then inherit the stale block, so record which tasks exist now.
        """
        self._has_ended = True
        self.generator = None
        if is_same_context:
            return
        current = get_task_or_thread()
        self._tasks_at_exit = WeakSet(asyncio.all_tasks() if isinstance(current, asyncio.Task) else ())

    def locate_caller(self) -> Position:
        """Apply the module's table. After the block has ended, only the tasks that it has left running are inside."""
        if self._has_ended and not self._was_caller_started_while_open():
            return Position.OUTSIDE
        if not self._excludes_reader or any(frame is self.generator for frame in walk_stack(sys._getframe())):
            return Position.INSIDE
        return Position.OUTSIDE if get_task_or_thread() is self._opener else Position.UNKNOWN

    def _was_caller_started_while_open(self) -> bool:
        current = get_task_or_thread()
        if current is self._opener:
            return False
        # A normal exit has reset the variable, so the caller copied it while the block was open.
        return self._tasks_at_exit is None or current in self._tasks_at_exit


def get_task_or_thread() -> object:
    try:
        return asyncio.current_task() or threading.current_thread()
    except RuntimeError:
        return threading.current_thread()


def _is_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR))


def _is_contextlib(frame: FrameType | None) -> bool:
    return frame is not None and frame.f_globals.get("__name__") == "contextlib"


def _skip_context_managers(caller: FrameType) -> tuple[FrameType, bool]:
    """Return the frame that uses the block, and whether it does so through a `contextmanager` of the application."""
    is_in_context_manager = False
    frame: FrameType | None = caller
    while frame is not None:
        if _is_generator(frame) and _is_contextlib(frame.f_back):
            is_in_context_manager = True
        elif frame.f_code.co_name not in ("__enter__", "__aenter__") and not _is_contextlib(frame):
            return frame, is_in_context_manager
        frame = frame.f_back
    return caller, is_in_context_manager

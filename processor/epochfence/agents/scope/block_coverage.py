"""The `with` block of a step or a transaction, and whether the running code is still within it.

A context variable names the innermost block. It goes on naming a block that the code has left in two cases:

1. A generator yields within a transaction. The generator shares its context with its reader, who is outside.
2. A block ends in another context than it began in. Python closes an abandoned async generator in a task of its own.

So a block remembers the frame of its generator, and how it has ended. The reader is outside, and so is each task or
thread for which the reader waits. The reader of a step stays within that step until it ends, because programs for
earlier versions may rely on it.

The opposite holds for a generator that serves as a context manager or a dependency: it yields so that its reader can
work within the block. A program states that with `covers_reader`. Otherwise only the known injectors count as such.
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

_GENERATOR = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
_CONTEXT_MANAGERS = ("contextlib.",)
_INJECTORS = (
    "_pytest.",
    "pytest_asyncio.",
    "dishka.container.",
    "dishka.async_container.",
    "litestar._kwargs.",
    "taskiq_dependencies.",
)
"""Modules that run a generator as a fixture or a dependency. Other parts of the same packages also read streams."""


def _runner() -> object:
    """The task that runs this code, or else its thread."""
    try:
        return asyncio.current_task() or threading.current_thread()
    except RuntimeError:
        return threading.current_thread()


def stack_from(frame: FrameType | None) -> Iterator[FrameType]:
    """A frame and its callers."""
    while frame is not None:
        yield frame
        frame = frame.f_back


def _is_in(frame: FrameType | None, modules: tuple[str, ...]) -> bool:
    """Whether a frame is of one of these modules. Generated code, as of Dishka, counts as its caller's."""
    names = (each.f_globals.get("__name__") for each in stack_from(frame))
    module = next(filter(None, names), "")
    return f"{module}.".startswith(modules)


def frame_of_block(caller: FrameType, name: str, *, covers_reader: bool | None = None) -> FrameType:
    """The frame whose `with` has opened a block. That may be through context managers and dependencies.

    Raises MisplacedError with the block's `name` if a web framework has opened it in a copy of the request's context,
    which it drops before the handler runs.
    """
    lenders = _CONTEXT_MANAGERS if covers_reader is False else _CONTEXT_MANAGERS + _INJECTORS
    frame = _first_own_frame(caller, lenders)
    if _is_in(frame, ("anyio.",)):
        raise MisplacedError(
            f"{name} would not cover the request's calls, because a plain dependency runs in a thread with a context "
            "of its own. Make the dependency `async def`"
        )
    if _is_in(frame, ("litestar._kwargs.",)) and not _is_in(frame.f_back, ("litestar.",)):
        raise MisplacedError(
            f"{name} would not cover the request's calls, because Litestar resolves independent dependencies in "
            "separate tasks. Let this dependency take the handler's other dependencies as parameters"
        )
    return frame


def _first_own_frame(caller: FrameType, lenders: tuple[str, ...]) -> FrameType:
    for frame in stack_from(caller):
        is_lent = frame.f_code.co_flags & _GENERATOR and _is_in(frame.f_back, lenders)
        is_entering = frame.f_code.co_name in ("__enter__", "__aenter__")
        if not is_lent and not is_entering and frame.f_globals.get("__name__") != "contextlib":
            return frame
    return caller


class Block:
    """An open or ended block.

    `frame` is the frame that runs its `with`. `holds_reader`: its generator's reader is within it.
    `is_declared`: the program has said so.
    """

    def __init__(self, frame: FrameType, *, holds_reader: bool, is_declared: bool = False) -> None:
        self.generator = frame if frame.f_code.co_flags & _GENERATOR else None
        self._holds_reader = holds_reader
        self.is_declared = is_declared
        self.has_ended_well = False
        """Set for a transaction that has committed."""
        self._opener: object = _runner()
        self._has_ended = False
        self._alive_at_the_end: WeakSet[asyncio.Task[object]] | None = None
        """Set if the block has ended in another context."""

    def end(self, *, is_in_its_context: bool) -> None:
        """The block is over. Tasks that it has started may go on."""
        self._has_ended = True
        self.generator = None
        if is_in_its_context:
            return
        runner = _runner()
        self._alive_at_the_end = WeakSet(asyncio.all_tasks() if isinstance(runner, asyncio.Task) else ())

    def is_left(self) -> bool:
        """Whether the running code is outside of the block, although its context names the block."""
        if not self._has_ended and (self.generator is None or self._holds_reader):
            return False
        runner = _runner()
        if runner is self._opener:
            return self._has_ended or all(frame is not self.generator for frame in stack_from(sys._getframe()))
        if not self._has_ended:
            return self.is_at_a_yield() and self._works_for_the_opener()
        if self._alive_at_the_end is None:
            return False
        return runner not in self._alive_at_the_end or self._works_for_the_opener()

    def has_outlived_its_task(self) -> bool:
        """Whether the task that has opened the block is done. Its context is gone with it."""
        return isinstance(self._opener, asyncio.Task) and self._opener.done()

    def _works_for_the_opener(self) -> bool:
        """Whether the task that has opened the block waits for the running task or thread."""
        return isinstance(self._opener, asyncio.Task) and is_awaited_by(self._opener)

    def is_at_a_yield(self) -> bool:
        """Whether its generator waits for the reader. Another task may then be the generator's, or the reader's."""
        frame = self.generator
        if frame is None or frame.f_back is not None:
            return False
        done = [step.opname for step in dis.get_instructions(frame.f_code) if step.offset <= frame.f_lasti]
        if done[-1:] == ["RESUME"]:
            done.pop()
        return done[-1:] == ["YIELD_VALUE"] and done[-2:-1] != ["SEND"]  # an `await` is a SEND and a YIELD_VALUE

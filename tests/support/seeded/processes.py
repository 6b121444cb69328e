"""Processes of one simulated machine room: each can die between any two steps, with all that it was doing.

Work that a process gives to a thread is done in the loop, after a while: so the order is the seed's alone.
"""

import asyncio
import contextvars
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

from epochfence.clients.planner_call import AbandonedStartRights
from epochfence.system.tasks import keep_in_empty_context
from epochfence.testing import VirtualTimeLoop
from epochfence.testing.virtual_time import NothingWillComeError
from tests.support.seeded.chance import Chance

_DISK_S = 0.002
_WHOSE = keep_in_empty_context(contextvars.ContextVar("_WHOSE", default=None))


class Process:
    """What runs in it is its own, and so is all that that starts."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.alive = True
        self.tasks: dict[asyncio.Task[Any], None] = {}

    def start(self, work: Coroutine[Any, Any, Any]) -> "asyncio.Task[Any]":
        """Run this in it."""
        context = contextvars.copy_context()
        context.run(_WHOSE.set, self)
        return asyncio.get_running_loop().create_task(work, context=context)

    def kill(self) -> None:
        """It is gone. What it gave to a network is on its way; what it had not written to a disk never will be."""
        self.alive = False
        self._cancel_all()

    def _cancel_all(self) -> None:
        # Again and again: a process that is dead does not tidy up.
        for task in [task for task in self.tasks if not task.done()]:
            task.cancel()
            asyncio.get_running_loop().call_soon(self._cancel_all)


class LeftInProcesses:
    """Each process knows only what it has left itself, and takes that with it when it dies."""

    def __init__(self) -> None:
        self._of: dict[Process | None, AbandonedStartRights] = defaultdict(AbandonedStartRights)

    def add(self, event_ids: Iterable[str]) -> None:
        """See AbandonedStartRights."""
        self._of[_WHOSE.get()].add(event_ids)

    def claim(self, event_id: str) -> bool:
        """See AbandonedStartRights."""
        return self._of[_WHOSE.get()].claim(event_id)


class SeededLoop(VirtualTimeLoop):
    """Virtual time, where threads too are the seed's."""

    def __init__(self, chance: Chance) -> None:
        super().__init__()
        self._chance = chance
        # No socket and no thread could tell anything: the system is not asked, which took a sixth of a run.
        self._selector.select = self._jump_at_once  # type: ignore[attr-defined]
        self.set_task_factory(_task_of_process)  # type: ignore[arg-type]

    def _jump_at_once(self, timeout: float | None = None) -> list[Any]:
        if timeout is None:
            raise NothingWillComeError("every task waits, and no event can wake one")
        if timeout > 0:
            self.jump(timeout)
        return []

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> "asyncio.Future[Any]":  # type: ignore[override]
        """Done after a while, if the process still lives then; told after another."""
        future: asyncio.Future[Any] = self.create_future()
        process = _WHOSE.get()

        def work() -> None:
            if process is not None and not process.alive:
                return
            try:
                told: tuple[Callable[[Any], None], Any] = future.set_result, func(*args)
            except Exception as error:  # noqa: BLE001 - as a thread would, it hands over whatever was raised
                told = future.set_exception, error
            self.call_later(self._chance.delay_s(_DISK_S), lambda: None if future.done() else told[0](told[1]))

        self.call_later(self._chance.delay_s(_DISK_S), work)
        return future


def _task_of_process(
    loop: asyncio.AbstractEventLoop,
    work: Coroutine[Any, Any, Any],
    context: contextvars.Context | None = None,
) -> "asyncio.Task[Any]":
    process = _WHOSE.get() if context is None else context.get(_WHOSE)
    task = asyncio.Task(work, loop=loop, context=context)
    if process is not None:
        process.tasks[task] = None
        task.add_done_callback(lambda done: process.tasks.pop(done, None))
        if not process.alive:
            task.cancel()
    return task

"""Calls fenced tools without a fence: no log, no deadline and no undo, but with a usable `this_call()`."""

import inspect
import time
import uuid
from collections.abc import Awaitable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, cast

from epochfence.agents.scope import call_sites
from epochfence.agents.tool_options import STAND_INS, FencedTool
from epochfence.calls import RunningCall
from epochfence.clients.returned_work import run_to_end
from epochfence.clients.token import FenceToken


class DirectCall(RunningCall):
    """`this_call()` of a call that no log knows."""

    @classmethod
    def new(cls, tool: FencedTool) -> "DirectCall":
        """A call with a key of its own."""
        call_id = f"test/{tool.name}/{uuid.uuid4()}"
        return cls(
            call_id=call_id,
            tool=tool.name,
            arguments=None,
            token=FenceToken(0, 1),
            idempotency_key=f"{call_id}@0",
            execution_id=uuid.uuid4().hex,
            deadline_s=time.monotonic() + tool.timeout_ms / 1000,
            attempt=1,
            run=cast(Any, None),
        )

    def heartbeat(self) -> None:
        """Do nothing, because no deadline is enforced."""


class StandIn:
    """Takes the place of a fence for every tool, and calls its function."""

    def has(self, tool: FencedTool) -> bool:
        """True for every tool."""
        return True

    def in_log(self, tool: str) -> str:
        """The name as it is."""
        return tool

    def lacks_tool(self, name_in_log: str) -> bool:
        """False for every tool."""
        return False

    async def call_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Call a coroutine function."""
        with self.receiving(DirectCall.new(tool)):
            return await run_to_end(tool.function(*args, **named))

    def call_plain_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Call a plain function in the caller's thread. A coroutine that it returns belongs to the same call."""
        call = DirectCall.new(tool)
        with self.receiving(call):
            returned = tool.function(*args, **named)
        return self._continue(call, returned) if inspect.iscoroutine(returned) else returned

    async def _continue(self, call: RunningCall, work: Awaitable[Any]) -> Any:
        with self.receiving(call):
            return await run_to_end(work)

    def receiving(self, call: RunningCall | None = None) -> AbstractContextManager[None]:
        """In this block the calls of fenced tools come here, and `this_call()` is `call`."""
        step = call_sites.Step(lambda: call_sites.CallIdentity("test", "direct", uuid.uuid4().hex), repeats=False)
        return call_sites.at(call_sites.CallSite(self, step, lambda: None, running=call))


@contextmanager
def unfenced() -> Iterator[None]:
    """For unit tests: in this block, in all threads, a fenced tool is an ordinary function.

    It returns and raises what its function does, and each call has a `this_call()` with a new key. A call within a step
    or transaction of an open fence is still fenced.

    Example:

        from epochfence.agents import fenced, this_call
        from epochfence.testing import unfenced

        seats = {}

        @fenced(undo=lambda undo: seats.pop(undo.uuid, None))
        def book(seat: int) -> None:
            seats[this_call().uuid] = seat

        with unfenced():
            book(12)
        assert list(seats.values()) == [12]
    """
    stand_in = StandIn()
    STAND_INS.append(stand_in)
    try:
        yield
    finally:
        STAND_INS.remove(stand_in)

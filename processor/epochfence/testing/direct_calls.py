"""Implements `unfenced()`, which lets unit tests call fenced tools as ordinary functions.

A `@fenced` function normally delegates to an open `Fence`. Here it delegates to a `PassThroughFence`: there is no log,
deadline or undo, but `this_call()` still works. `probe`, which tests a tool's undo, subclasses it to intercept calls.
"""

import inspect
import time
import uuid
from collections.abc import Awaitable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, cast

from epochfence.agents.scope.call_numbering import CallNumbering
from epochfence.agents.scope.call_sites import CallIdentity, CallScope, enter_scope
from epochfence.agents.tenants import require_valid_tenant
from epochfence.agents.tool_options import FENCE_OVERRIDES, FencedTool
from epochfence.calls.run_state import ExecutionContext
from epochfence.clients.lazy_results import await_fully
from epochfence.clients.token import FenceToken


class DirectCall(ExecutionContext):
    """The value of `this_call()` for a call that is not logged."""

    @classmethod
    def new(cls, tool: FencedTool, tenant: str | None = None) -> "DirectCall":
        """Create a call with a unique idempotency key."""
        call_id = f"test/{tool.name}/{uuid.uuid4()}"
        return cls(
            call_id=call_id,
            tool=tool.name,
            arguments=None,
            token=FenceToken(incarnation=0, epoch=1),
            idempotency_key=f"{call_id}@0",
            execution_id=uuid.uuid4().hex,
            deadline_s=time.monotonic() + tool.timeout_ms / 1000,
            attempt=1,
            run=cast(Any, None),  # needed only by a real fence and by `heartbeat`, which is overridden
            tenant=tenant,
        )

    def heartbeat(self) -> None:
        """Do nothing, because no deadline is enforced."""


class PassThroughFence:
    """A fake fence that accepts every tool and calls its function directly."""

    tenant: str | None = None

    def _try_find_tenant(self) -> str | None:
        return self.tenant

    def has(self, tool: FencedTool) -> bool:
        return True

    def in_log(self, tool: str) -> str:
        return tool

    def lacks_tool(self, name_in_log: str) -> bool:
        return False

    async def call_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        with self.intercept_calls(DirectCall.new(tool, self.tenant)):
            return await await_fully(tool.function(*args, **named))

    def call_plain_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Call a sync tool in the caller's thread. If it returns a coroutine, that runs as part of the same call."""
        call = DirectCall.new(tool, self.tenant)
        with self.intercept_calls(call):
            result = tool.function(*args, **named)
        return self._await_in_call(call, result) if inspect.iscoroutine(result) else result

    async def _await_in_call(self, call: ExecutionContext, awaitable: Awaitable[Any]) -> Any:
        with self.intercept_calls(call):
            return await await_fully(awaitable)

    def intercept_calls(self, call: ExecutionContext | None = None) -> AbstractContextManager[None]:
        """Route fenced calls in this block to this object, and make `this_call()` return `call`."""
        numbering = CallNumbering(lambda: CallIdentity("test", "direct", uuid.uuid4().hex), deduplicate=False)
        return enter_scope(CallScope(self, numbering, conversation=lambda: None, running_tool=call))


@contextmanager
def unfenced(*, tenant: str | None = None) -> Iterator[None]:
    """Make fenced tools behave as ordinary functions for the duration of the block, in all threads.

    Results and exceptions pass through unchanged, and each call gets a `this_call()` with a new key. Calls inside a
    step or transaction of an open fence are still fenced.

    `tenant` is the value of `this_call().tenant`.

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
    require_valid_tenant("tenant=", tenant)
    pass_through = PassThroughFence()
    pass_through.tenant = tenant
    FENCE_OVERRIDES.append(pass_through)
    try:
        yield
    finally:
        FENCE_OVERRIDES.remove(pass_through)

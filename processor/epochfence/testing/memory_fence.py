"""`MemoryFence`: a real fence on an in-memory log, with fault injection for users' tests.

While the fence is open, each tool's function is patched to apply the next queued fault: a late start, a lost request or
a lost response. Each undo is patched to escalate (`PersonNeeded`) after a few failures, so that a broken undo fails the
test instead of being retried forever.
"""

import asyncio
import inspect
from collections import Counter, defaultdict, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from datetime import timedelta
from enum import StrEnum
from functools import partial
from typing import Any, cast
from unittest.mock import patch

from epochfence.agents.durations import to_seconds
from epochfence.agents.fence import Fence
from epochfence.agents.scope.accessors import this_call
from epochfence.agents.tool_collection import collect_tools, list_tools
from epochfence.agents.tool_options import FENCE_OVERRIDES, FencedTool, Undo
from epochfence.calls.tools import PersonNeeded
from epochfence.clients.function_runner import call_function
from epochfence.clients.lazy_results import await_fully
from epochfence.errors import UsageError
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Status
from epochfence.stories.story import Story
from epochfence.system.backoff import backoff_delays
from epochfence.system.introspection import wraps
from epochfence.testing.endless_undos import UndoKeepsFailingError
from epochfence.testing.memory import MemoryCluster
from epochfence.text.names import suggest_name

_MAX_UNDO_FAILURES = 3
_PAST_DEADLINE_S = 0.25


class _Fault(StrEnum):
    """Each value is the name of the `MemoryFence` method that queues the fault, for error messages."""

    LATE = "delay_next"
    LOST_REQUEST = "lose_next_request"
    LOST_RESPONSE = "lose_next_answer"


class MemoryFence(Fence):
    """A `Fence` for tests. It needs no broker and no file, and works with the real clock and with `testing.run`.

    Closing waits for all calls and undos to finish, so the test can then inspect its backend. `alerts` collects a
    summary (`Story`) of each call escalated to an operator. Closing raises UndoKeepsFailingError if an undo failed
    three times in a row, and AssertionError if an injected fault was never triggered.

    Example:

        from contextlib import suppress
        from epochfence.agents import NotDone, fenced, this_call
        from epochfence.testing import MemoryFence

        seats = {}

        @fenced(undo=lambda undo: seats.pop(undo.uuid, None))
        def book(seat: int) -> None:
            seats[this_call().uuid] = seat

        with MemoryFence.start([book], timeout=1, settle=0) as fence:
            fence.lose_next_answer(book)
            with suppress(NotDone), fence.step("trip-7", step=1, tool_call_id="a"):
                book(12)
        assert not seats and not fence.alerts
    """

    cluster: MemoryCluster
    alerts: list[Story]
    _injector: "_FaultInjector"

    @classmethod
    @asynccontextmanager
    async def open(
        cls,
        tools: Iterable[object],
        *,
        timeout: float | timedelta | None = None,
        settle: float | timedelta | None = None,
        **options: Any,
    ) -> "AsyncIterator[MemoryFence]":
        """Open the fence. `timeout` and `settle` (seconds) override those of all its tools until it closes.

        `settle` is how long the final undo waits for a request that may still take effect after the timeout.

        Accepts all other options of `Fence.open` except `connection`.
        """
        if "connection" in options:
            raise UsageError("a MemoryFence has its own log in memory: leave out connection=")
        tools = list_tools(tools)
        cluster = MemoryCluster()
        injector = _FaultInjector()
        alerts: list[Story] = []
        on_attention = options.pop("on_attention", None)

        async def alert(summary: Story) -> None:
            alerts.append(summary)
            if on_attention is not None:
                await call_function(on_attention, summary)

        with ExitStack() as stack:
            stack.enter_context(injector.check_on_exit())
            tools_by_name, _ = collect_tools(tools)
            for tool in tools_by_name.values():
                overrides: dict[str, Any] = {"function": injector.wrap_tool(tool), "undo": injector.wrap_undo(tool)}
                overrides["on_failed_recheck"] = partial(injector.count_undo_failure, tool)
                for option, seconds in (("timeout", timeout), ("settle", settle)):
                    if seconds is not None:
                        overrides[f"{option}_ms"] = int(to_seconds(option, seconds) * 1000)
                stack.enter_context(patch.multiple(tool, **overrides))
            async with super().open(tools, connection=cluster.connect(), on_attention=alert, **options) as base_fence:
                fence = cast(MemoryFence, base_fence)
                fence.cluster = cluster
                fence.alerts = alerts
                fence._injector = injector
                # Take precedence over an `unfenced()` block that wraps the whole test suite.
                FENCE_OVERRIDES.append(fence)
                stack.callback(FENCE_OVERRIDES.remove, fence)
                yield fence
                await fence._wait_for_undos()

    @classmethod
    def start(cls, tools: Iterable[object], **options: Any) -> "MemoryFence":
        """Open the fence from synchronous code. Takes the same options as `open`."""
        return cast(MemoryFence, super().start(tools, **options))

    def __enter__(self) -> "MemoryFence":
        super().__enter__()
        return self

    def delay_next(self, tool: object) -> None:
        """Delay the tool's next call until after its deadline. `tool` is a function, a tool object or a name."""
        self._inject(tool, _Fault.LATE)

    def lose_next_request(self, tool: object) -> None:
        """Make the tool's next call raise ConnectionResetError without running its function."""
        self._inject(tool, _Fault.LOST_REQUEST)

    def lose_next_answer(self, tool: object) -> None:
        """Make the tool's next call run its function and then raise ConnectionResetError."""
        self._inject(tool, _Fault.LOST_RESPONSE)

    def _inject(self, tool_ref: object, fault: _Fault) -> None:
        tool = self.tool_of(tool_ref)
        if tool is None:
            name = getattr(tool_ref, "__name__", tool_ref)
            raise UsageError(
                f"{name!r:.60} is not a tool of this fence. {suggest_name(str(name), self.tools)} "
                f"({fault} takes one of the @fenced tools that the fence was opened with)"
            )
        self._injector.faults_by_tool[tool.name].append(fault)

    async def _wait_for_undos(self) -> None:
        """A normal fence may defer pending undos to its next start, but a test has none."""
        delays_s = backoff_delays(0.01, 0.25)
        while any(map(self._has_pending_undo, self.cluster.records())):
            await asyncio.sleep(next(delays_s))

    def _has_pending_undo(self, record: CallRecord) -> bool:
        return record.status is Status.COMPENSATING and record.tool in map(self.in_log, self.tools)


class _FaultInjector:
    def __init__(self) -> None:
        self.faults_by_tool: defaultdict[str, deque[_Fault]] = defaultdict(deque)
        self._loop = asyncio.get_running_loop()
        self._undo_failures: Counter[str] = Counter()
        self._broken_undos: dict[str, tuple[str, Exception]] = {}  # idempotency key -> (tool name, last error)

    @contextmanager
    def check_on_exit(self) -> Iterator[None]:
        """Raise on exit for an unused fault, or for a broken undo even if the test raised: it is the likely cause."""
        try:
            yield
        finally:
            if self._broken_undos:
                name, error = next(iter(self._broken_undos.values()))
                raise UndoKeepsFailingError(f"the undo of {name} keeps failing: {error!r}") from error
        unused = [f"{fault}({name})" for name, faults in self.faults_by_tool.items() for fault in faults]
        if unused:
            raise AssertionError(f"the fault {', '.join(unused)} was never triggered: call the tool after injecting it")

    def wrap_tool(self, tool: FencedTool) -> Callable[..., Any]:
        function = tool.function

        @wraps(function)
        async def async_wrapper(*args: Any, **kwargs: Any) -> Any:
            with self._apply_next_fault(tool) as delay_s:
                if delay_s:
                    await asyncio.sleep(delay_s)
                return await await_fully(function(*args, **kwargs))

        async def await_with_fault(awaitable: Awaitable[Any], fault_context: ExitStack) -> Any:
            with fault_context:
                return await await_fully(awaitable)

        @wraps(function)
        def sync_wrapper(*args: Any, **kwargs: Any) -> Any:
            with ExitStack() as fault_context:
                delay_s = fault_context.enter_context(self._apply_next_fault(tool))
                if delay_s:
                    # Sleep on the loop, whose clock may be virtual.
                    asyncio.run_coroutine_threadsafe(asyncio.sleep(delay_s), self._loop).result()
                result = function(*args, **kwargs)
                # If the function returned an awaitable, the fault must stay active until that completes.
                return await_with_fault(result, fault_context.pop_all()) if inspect.isawaitable(result) else result

        return async_wrapper if inspect.iscoroutinefunction(function) else sync_wrapper

    @contextmanager
    def _apply_next_fault(self, tool: FencedTool) -> Iterator[float]:
        """Apply the next queued fault to the attempt in this block. Yield the start delay in seconds."""
        try:
            fault = self.faults_by_tool[tool.name].popleft()
        except IndexError:
            fault = None
        if fault is _Fault.LOST_REQUEST:
            raise ConnectionResetError("injected fault: the request is lost")
        if fault is _Fault.LATE:
            yield max(this_call().deadline_s - self._loop.time(), 0) + _PAST_DEADLINE_S
        elif fault is _Fault.LOST_RESPONSE:
            with suppress(Exception):  # an error response is lost just like a successful one
                yield 0
            raise ConnectionResetError("injected fault: the answer is lost")
        else:
            yield 0

    def count_undo_failure(self, tool: FencedTool, key: str, error: Exception) -> None:
        """Raise PersonNeeded if the undo of the call with this idempotency key has failed too often."""
        if isinstance(error, PersonNeeded):
            return
        self._undo_failures[key] += 1
        if self._undo_failures[key] >= _MAX_UNDO_FAILURES:
            self._broken_undos[key] = (tool.name, error)
            raise PersonNeeded(f"the undo keeps raising {type(error).__name__}") from error

    def wrap_undo(self, tool: FencedTool) -> Callable[[Undo], Any] | None:
        original_undo = tool.undo
        if original_undo is None:
            return None

        async def undo(call: Undo) -> Any:
            try:
                result = await call_function(original_undo, call)
            except Exception as error:
                self.count_undo_failure(tool, call.key, error)
                raise
            del self._undo_failures[call.key]
            self._broken_undos.pop(call.key, None)
            return result

        return undo

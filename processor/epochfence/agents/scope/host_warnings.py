"""Warn if a tool call may be on the wrong side of a transaction's boundary.

If a transaction fails, the tool calls inside it are undone. A call finds the blocks around it (its `CallScope`) in a
context variable, which threads and generators can make misleading:

    def stream():
        with fence.transaction("trip"):
            pool.submit(book)   # 1. the thread inherits no context, so `book` is not undone
            yield

    for _ in stream():          # the generator's reader
        await pay()             # 2. not undone, unless the transaction has `covers_reader=True`
        create_task(notify())   # 3. cannot be traced to the reader, so it joins the transaction

Cases 1 and 2 are also counted, for the error of a transaction that fails.
"""

import threading
from collections import Counter
from contextvars import ContextVar

from epochfence.agents.event_loop_bridge import RuntimeBridge
from epochfence.agents.scope.call_sites import IS_IN_UNDO, CallScope
from epochfence.agents.tool_options import FencedTool
from epochfence.calls.call_states import parse_call_kind
from epochfence.protocol.conventions.relations import TRANSACTION

_DEFAULT_THREAD_PREFIXES = ("ThreadPoolExecutor", "asyncio_", "Thread-")
"""Names of threads that inherit no context."""
_CARRY_HINT = (
    "wrap the thread's target in epochfence.agents.carry(function), or put an independent call in its own fence.step"
)
# A web framework's dependency yields so that the request runs inside its block. A stream only yields data.
COVERS_READER_HINT = (
    "write fence.transaction(…, covers_reader=True) if the generator is a dependency, or False if it is a stream"
)


class ReaderCallCounter:
    """Counts the calls that a generator's transaction leaves out because `covers_reader` was not specified.

    The transaction creates it on entry, in the context that the reader shares, and clears `is_open` on exit.
    """

    def __init__(self, call_id: str) -> None:
        self.call_id = call_id
        self.is_open = True
        self.count_by_tool: Counter[str] = Counter()
        still_open = [counter for counter in _READER_COUNTERS.get() if counter.is_open]
        _READER_COUNTERS.set((*still_open, self))


_READER_COUNTERS: ContextVar[tuple[ReaderCallCounter, ...]] = ContextVar("epochfence_undeclared_scopes", default=())


def warn_if_scope_ambiguous(bridge: RuntimeBridge, tool: FencedTool, scope: CallScope | None) -> None:
    _count_and_warn_if_reader(tool, scope)
    if scope is None:
        if not IS_IN_UNDO.get():
            _count_and_warn_if_context_lost(bridge, tool)
        return
    # Case 3. A `with fence.step(…)` block, which gives calls their ids, is joined by all of the reader's calls.
    innermost = scope.blocks[-1].statement if scope.blocks else None
    if innermost is not None and not innermost.covers_reader and innermost.is_suspended_at_yield():
        tool.warn_once(
            "this tool is called while a generator waits within a step or a transaction. The call joins that block",
            what_to_do="if the generator's consumer makes the call, open a fence.step there before starting a task",
        )


def _count_and_warn_if_context_lost(bridge: RuntimeBridge, tool: FencedTool) -> None:
    open_transaction_counters = list(bridge.outside_call_counts_by_transaction.values())
    for count_by_tool in open_transaction_counters:
        count_by_tool[tool.name] += 1
    if open_transaction_counters:
        tool.warn_once(
            "this tool is called outside of an open transaction, and is not undone with it", what_to_do=_CARRY_HINT
        )
    elif _may_be_tool_thread(bridge, tool):
        tool.warn_once(
            "a thread calls this tool while another tool runs. The call is not undone with that tool",
            what_to_do=_CARRY_HINT,
        )


def _count_and_warn_if_reader(tool: FencedTool, scope: CallScope | None) -> None:
    """The generator's own calls have its transaction as an ancestor. Others in this context are the reader's."""
    for counter in _READER_COUNTERS.get():
        ancestors = () if scope is None or scope.parent_execution is None else scope.parent_execution.chain
        if counter.is_open and all(ancestor.call_id != counter.call_id for ancestor in ancestors):
            counter.count_by_tool[tool.name] += 1
            tool.warn_once(
                "the reader of a generator calls this tool. The call is not undone with the generator's transaction",
                what_to_do=COVERS_READER_HINT,
            )


def _may_be_tool_thread(bridge: RuntimeBridge, tool: FencedTool) -> bool:
    """Guess whether another running tool started this thread without passing on its context."""
    if not threading.current_thread().name.startswith(_DEFAULT_THREAD_PREFIXES):
        return False
    calls = list(bridge.runtime.unfinished.executions.values())
    tool_calls = [call for call in calls if parse_call_kind(call.call_id) != TRANSACTION]
    # The runtime names a tool "agent/tool".
    return any(call.is_running and call.tool.name.rpartition("/")[2] != tool.name for call in tool_calls)

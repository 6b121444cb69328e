"""Warn when an undo would be missed or delayed, and close the fence when a Celery worker shuts down.

If a `with fence.transaction(…)` block fails, the tool calls inside it are undone. A context variable tracks what is
inside, and can be wrong. So each tool call runs `warn_if_scope_ambiguous`, in case:

- The block runs `pool.submit(book)`. The thread inherits no context, so the booking would not be undone.
- A generator yields inside the block. The code that iterates over it (*consumer* or *reader*) shares its context.
  By default a transaction leaves out the consumer's calls, while a `fence.step` includes them. Both cases warn.
"""

import signal
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from epochfence.agents.event_loop_bridge import RuntimeBridge
from epochfence.agents.scope.call_sites import IS_IN_UNDO, CallSite
from epochfence.agents.tool_options import FencedTool
from epochfence.calls.call_states import parse_call_kind
from epochfence.protocol.conventions.relations import TRANSACTION

_DEFAULT_THREAD_PREFIXES = ("ThreadPoolExecutor", "asyncio_", "Thread-")
"""Names of threads that inherit no context."""
_CARRY_HINT = (
    "wrap the thread's target in epochfence.agents.carry(function), or put an independent call in its own fence.step"
)
COVERS_READER_HINT = (
    "write fence.transaction(…, covers_reader=True) if the generator is a dependency, or False if it is a stream"
)


class ConsumerCallCounter:
    """Counts the calls that a generator's transaction leaves out because `covers_reader` was not specified.

    The transaction creates it on entry, in the context that the consumer shares, and clears `is_open` on exit.
    """

    def __init__(self, call_id: str) -> None:
        self.call_id = call_id
        self.is_open = True
        self.consumer_calls: Counter[str] = Counter()
        still_open = [counter for counter in _CONSUMER_COUNTERS.get() if counter.is_open]
        _CONSUMER_COUNTERS.set((*still_open, self))


_CONSUMER_COUNTERS: ContextVar[tuple[ConsumerCallCounter, ...]] = ContextVar("epochfence_undeclared_scopes", default=())


def warn_if_scope_ambiguous(bridge: RuntimeBridge, tool: FencedTool, site: CallSite | None) -> None:
    """`site` has the `with` blocks and tool calls around this call, if any."""
    _warn_if_consumer_is_left_out(tool, site)
    if site is None:
        if not IS_IN_UNDO.get():
            _warn_if_context_was_lost(bridge, tool)
        return
    # The opposite case: the call has joined a paused generator's block, but may be the consumer's. That happens in a
    # step, and in a transaction if the call comes from a task that cannot be traced to the consumer.
    extent = site.blocks[-1].extent if site.blocks else None
    if extent is not None and not extent.is_opt_in and extent.is_suspended_at_yield():
        tool.warn_once(
            "this tool is called while a generator waits within a step or a transaction. The call joins that block",
            what_to_do="if the generator's consumer makes the call, open a fence.step there before starting a task",
        )


def _warn_if_context_was_lost(bridge: RuntimeBridge, tool: FencedTool) -> None:
    # A transaction that fails lists these counts in its error.
    open_transaction_counters = list(bridge.unscoped_calls.values())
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


def _warn_if_consumer_is_left_out(tool: FencedTool, site: CallSite | None) -> None:
    """The generator's own calls have its transaction as an ancestor. Others in this context are the consumer's."""
    for counter in _CONSUMER_COUNTERS.get():
        parent_runs = () if site is None or site.parent_execution is None else site.parent_execution.chain
        if counter.is_open and all(run.call_id != counter.call_id for run in parent_runs):
            counter.consumer_calls[tool.name] += 1
            tool.warn_once(
                "the reader of a generator calls this tool. The call is not undone with the generator's transaction",
                what_to_do=COVERS_READER_HINT,
            )


def _may_be_tool_thread(bridge: RuntimeBridge, tool: FencedTool) -> bool:
    """Guess whether another running tool started this thread without passing on its context."""
    if not threading.current_thread().name.startswith(_DEFAULT_THREAD_PREFIXES):
        return False
    runs = [
        run
        for run in list(bridge.runtime.unfinished.executions.values())
        if parse_call_kind(run.call_id) != TRANSACTION
    ]
    return any(run.is_running and run.tool.name.rpartition("/")[2] != tool.name for run in runs)  # logged as agent/tool


@contextmanager
def close_on_celery_shutdown(close: Callable[[], None]) -> Iterator[None]:
    """`close` finishes pending undos, normally from `atexit`. Celery's pool processes skip that."""
    if "celery.signals" not in sys.modules:
        yield
        return
    shutdown = sys.modules["celery.signals"].worker_process_shutdown

    def on_shutdown(**_: object) -> None:
        close()

    shutdown.connect(on_shutdown, weak=False)
    try:
        yield
    finally:
        shutdown.disconnect(on_shutdown)


def warn_if_never_closed(tool: FencedTool) -> None:
    """Warn if `atexit` cannot close the fence, because Uvicorn exits by re-raising the signal that stopped it."""
    if getattr(signal.getsignal(signal.SIGTERM), "__module__", "") == "uvicorn.server":
        tool.warn_once(
            "Uvicorn ends this process without closing a fence of Fence.start, so its last undos would have to wait",
            what_to_do="open the fence with `async with Fence.open(…)` in the app's lifespan, or close it there",
        )

"""Guard against hosting setups in which an undo would be missed or delayed.

There are two risks: a call escapes its transaction through a thread or a generator, or a server (Celery, Uvicorn) exits
without running `atexit`, so the fence is never closed. Servers are detected without importing them.

A generator's *consumer* ("reader" in messages) is the code that iterates over it. `covers_reader` declares whether its
calls belong to the generator's transaction. `site` describes a call's enclosing steps, transactions and tools, if any.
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
from epochfence.calls.call_log import TRANSACTION, parse_call_kind

_DEFAULT_THREAD_PREFIXES = ("ThreadPoolExecutor", "asyncio_", "Thread-")
"""Names of threads that inherit no context: those of pools, `run_in_executor` and `threading.Thread`."""
_CARRY_HINT = (
    "give a thread its function as epochfence.agents.carry(function), or open a fence.step around a call of its own"
)
COVERS_READER_HINT = (
    "write fence.transaction(…, covers_reader=True) if the generator is a dependency, or False if it is a stream"
)


class UndeclaredScope:
    """A transaction opened in a generator without `covers_reader`. The consumer's calls count as outside it.

    Create it in the context that opens the transaction, which the consumer shares.
    """

    def __init__(self, call_id: str) -> None:
        self.call_id = call_id
        self.is_open = True
        self.consumer_calls: Counter[str] = Counter()
        still_open = [scope for scope in _UNDECLARED_SCOPES.get() if scope.is_open]
        _UNDECLARED_SCOPES.set((*still_open, self))


_UNDECLARED_SCOPES: ContextVar[tuple[UndeclaredScope, ...]] = ContextVar("epochfence_undeclared_scopes", default=())


def warn_if_scope_ambiguous(bridge: RuntimeBridge, tool: FencedTool, site: CallSite | None) -> None:
    """Warn once if a call may be attributed to the wrong transaction or parent tool."""
    _warn_if_called_by_consumer(tool, site)
    if site is not None:
        block = site.blocks[-1].block if site.blocks else None
        if block is not None and not block.is_declared and block.is_suspended_at_yield():
            tool.warn_once(
                "this tool is called while a generator waits within a step or a transaction. The call joins that block",
                what_to_do="if the call is the reader's, open a fence.step in the reader, before it starts a task",
            )
        return
    if IS_IN_UNDO.get():
        return
    open_transactions = list(bridge.unscoped_calls.values())  # one counter of escaped calls for each
    for calls_outside in open_transactions:
        calls_outside[tool.name] += 1
    if open_transactions:
        tool.warn_once(
            "this tool is called outside of an open transaction, and is not undone with it", what_to_do=_CARRY_HINT
        )
    elif _may_be_tool_thread(bridge, tool):
        tool.warn_once(
            "a thread calls this tool while another tool runs. The call is not undone with that tool",
            what_to_do=_CARRY_HINT,
        )


def _warn_if_called_by_consumer(tool: FencedTool, site: CallSite | None) -> None:
    for scope in _UNDECLARED_SCOPES.get():
        parent_runs = () if site is None or site.parent_run is None else site.parent_run.chain
        if scope.is_open and all(run.call_id != scope.call_id for run in parent_runs):
            scope.consumer_calls[tool.name] += 1
            tool.warn_once(
                "the reader of a generator calls this tool. The call is not undone with the generator's transaction",
                what_to_do=COVERS_READER_HINT,
            )


def _may_be_tool_thread(bridge: RuntimeBridge, tool: FencedTool) -> bool:
    """Guess whether another running tool started this thread without passing on its context."""
    if not threading.current_thread().name.startswith(_DEFAULT_THREAD_PREFIXES):
        return False
    runs = [run for run in list(bridge.runtime.unfinished.runs.values()) if parse_call_kind(run.call_id) != TRANSACTION]
    return any(run.is_running and run.tool.name.rpartition("/")[2] != tool.name for run in runs)  # logged as agent/tool


@contextmanager
def close_on_celery_shutdown(close: Callable[[], None]) -> Iterator[None]:
    """Call `close` if Celery shuts down this pool process, which skips `atexit` handlers."""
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

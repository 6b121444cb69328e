"""Associate an `ExclusiveRun` with each LangGraph run.

An exclusive run supersedes older runs of its conversation, so all nodes of a run must share one such object. LangGraph
runs have no id, but a run shares one RunControl with its subgraphs, which serves as the key.
"""

from collections import deque
from threading import Lock
from weakref import WeakKeyDictionary, WeakValueDictionary

from epochfence.calls.exclusive_runs import ExclusiveRun
from epochfence.errors import extra

with extra("langchain"):
    from langgraph.runtime import get_runtime

_LOCK = Lock()
_RUNS: WeakValueDictionary[object, ExclusiveRun] = WeakValueDictionary()

# RunControl cannot be weakly referenced, so these two keep the values of _RUNS alive. A run lives as long as the stream
# writer of any graph that used it. The deque covers the gap between subgraphs with separate writers.
_RUNS_BY_WRITER: WeakKeyDictionary[object, set[ExclusiveRun]] = WeakKeyDictionary()
_RECENT_RUNS: deque[ExclusiveRun] = deque(maxlen=4096)


def get_or_create_run(thread: str | None, turn: str) -> ExclusiveRun | None:
    """Return the running graph's ExclusiveRun, or None outside a graph."""
    try:
        runtime = get_runtime()
    except (KeyError, RuntimeError):
        return None
    control = getattr(runtime, "control", None)  # a plain Runnable has no runtime
    if control is None:
        return None
    key = (control, thread, turn)
    with _LOCK:
        run = _RUNS.get(key)
        if run is None:
            run = _RUNS[key] = ExclusiveRun()
            _RECENT_RUNS.append(run)
        _RUNS_BY_WRITER.setdefault(runtime.stream_writer, set()).add(run)
    return run

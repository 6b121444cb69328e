"""Finds the ExclusiveRun of a LangGraph run. A run has no id, but it shares one RunControl with its subgraphs."""

from collections import deque
from threading import Lock
from weakref import WeakKeyDictionary, WeakValueDictionary

from epochfence.calls.exclusive_runs import ExclusiveRun
from epochfence.errors import extra

with extra("langchain"):
    from langgraph.runtime import get_runtime

_LOCK = Lock()
_RUNS: WeakValueDictionary[object, ExclusiveRun] = WeakValueDictionary()

# A RunControl allows no weak reference. So a run is kept by the stream writer of each graph that has used it, and
# between two subgraphs with their own writers by being recent.
_BY_WRITER: WeakKeyDictionary[object, set[ExclusiveRun]] = WeakKeyDictionary()
_RECENT: deque[ExclusiveRun] = deque(maxlen=4096)


def find_run(thread: str | None, turn: str) -> ExclusiveRun | None:
    """The same object in each node of the running graph. None outside of a graph."""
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
            _RECENT.append(run)
        _BY_WRITER.setdefault(runtime.stream_writer, set()).add(run)
    return run

"""Detects busy threads that the event loop does not know about, such as those of anyio or aiosqlite.

`VirtualTimeLoop` must not skip ahead while such a thread is working. A thread counts as busy unless its stack shows
that it is waiting on an empty queue. A false positive only slows the test down.
"""

import gc
import sys
import threading
from types import FrameType

_QUEUE_VARIABLE_BY_FUNCTION = {("queue", "get"): "self", ("concurrent.futures.thread", "_worker"): "work_queue"}
"""Maps each (module, function) in which a worker waits for jobs to the local variable that holds its queue."""
_GC_SWITCH_LOCK = threading.RLock()


class BusyThreads:
    """Watches the threads that start from now on, and the workers of existing thread pools."""

    def __init__(self) -> None:
        self.ignored = {thread for thread in threading.enumerate() if not thread.name.startswith("ThreadPoolExecutor")}

    def find(self) -> list[threading.Thread]:
        watched = [thread for thread in threading.enumerate() if thread not in self.ignored and _is_foreign(thread)]
        if not watched:
            return []
        frames = read_current_frames()
        return [thread for thread in watched if not _is_idle(frames.get(thread.ident or 0))]


def read_current_frames() -> dict[int, FrameType]:
    """Return each thread's frame. A garbage collection within that call deadlocks Python 3.11 (cpython#106883)."""
    with _GC_SWITCH_LOCK:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            return sys._current_frames()
        finally:
            if was_enabled:
                gc.enable()


def _is_foreign(thread: threading.Thread) -> bool:
    """False for the current thread and for epochfence's workers, whose jobs the loop already tracks."""
    return not thread.name.startswith("epochfence") and thread is not threading.current_thread()


def _is_idle(frame: FrameType | None) -> bool:
    # Skip frames such as Condition.wait to reach the function that is waiting.
    while frame is not None and frame.f_globals is vars(threading):
        frame = frame.f_back
    if frame is None:
        return False
    queue_variable = _QUEUE_VARIABLE_BY_FUNCTION.get((frame.f_globals.get("__name__", ""), frame.f_code.co_name))
    if queue_variable is None:
        return False
    job_queue = frame.f_locals.get(queue_variable)
    return job_queue is not None and bool(job_queue.empty())

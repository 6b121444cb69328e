"""Handle servers that exit without running `atexit`, where a fence normally closes and finishes its pending undos."""

import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from epochfence.agents.tool_options import FencedTool


@contextmanager
def close_on_celery_shutdown(close: Callable[[], None]) -> Iterator[None]:
    """Call `close` if Celery shuts this pool process down during the block."""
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

"""Limit the CPU time of a block, to stop runaway regular expressions."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager


class TooSlowError(Exception):
    """The block exceeded its CPU time limit."""


@contextmanager
def cpu_limit(limit_s: float) -> Iterator[None]:
    """Raise TooSlowError once the block has used `limit_s` of CPU time. Has no effect outside the main thread.

    This uses a signal because `re` holds the GIL while matching, but still runs signal handlers.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous_handler = signal.signal(signal.SIGVTALRM, _raise_too_slow)
    signal.setitimer(signal.ITIMER_VIRTUAL, limit_s)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, previous_handler)


def _raise_too_slow(*_: object) -> None:
    raise TooSlowError

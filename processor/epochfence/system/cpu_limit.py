"""Limits the processor time of a block."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager


class TooSlowError(Exception):
    """A block has used up its time."""


@contextmanager
def cpu_limit(limit_s: float) -> Iterator[None]:
    """Raise TooSlowError in a block that uses more processor time than the limit. In other threads there is no limit.

    `re` holds the interpreter while it matches, but it runs signal handlers. Only the main thread gets signals.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    earlier = signal.signal(signal.SIGVTALRM, _stop)
    signal.setitimer(signal.ITIMER_VIRTUAL, limit_s)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, earlier)


def _stop(*_: object) -> None:
    """The handler of the timer's signal. It ends the block that is running."""
    raise TooSlowError

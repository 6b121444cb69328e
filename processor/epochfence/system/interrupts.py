"""Ends a `with` block in the main thread from another thread, as cancellation ends an `async with` block.

Only a signal wakes a thread from `time.sleep`, `Event.wait` or a server's `select`. SIGINT will not do, because a shell
makes its background jobs ignore it. SIGURG is ignored by default, so one that arrives late does no harm.
"""

import signal
import threading
from types import FrameType


class BlockInterrupted(BaseException):
    """Passes `except Exception`, and reaches the `with` statement, which raises the real error instead."""


_armed: list["BlockInterrupter"] = []


class BlockInterrupter:
    def __init__(self) -> None:
        self.is_due = False

    def arm(self) -> None:
        """Call it at the start of the block. It does nothing in another thread, or if the program handles SIGURG."""
        if threading.current_thread() is not threading.main_thread():
            return
        if signal.getsignal(signal.SIGURG) in (signal.SIG_DFL, _raise_if_due):
            signal.signal(signal.SIGURG, _raise_if_due)
            _armed.append(self)

    def disarm(self) -> None:
        if self in _armed:
            _armed.remove(self)

    def interrupt(self) -> None:
        """Raise BlockInterrupted in the block, if it still runs. Any thread may call this."""
        self.is_due = True
        if self in _armed:
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGURG)


def _raise_if_due(number: int, frame: FrameType | None) -> None:
    for interrupter in _armed:
        if interrupter.is_due:
            interrupter.disarm()
            raise BlockInterrupted("a gateway or compensator has stopped")

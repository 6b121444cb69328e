"""Signal handling that lets the demo clean up when interrupted."""

import asyncio
import signal
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_POLL_INTERVAL_S = 0.05


class Interrupted(KeyboardInterrupt):
    def __init__(self, signum: int) -> None:
        super().__init__(signum)
        self.signum = signum


@contextmanager
def interruptible() -> Iterator[None]:
    """Raise Interrupted on the first stop signal, and ignore further ones until the block exits.

    Otherwise a second Ctrl-C would abort the cleanup and leave a processor or broker running. The cleanup time is
    bounded.
    """

    def on_first_signal(signum: int, frame: FrameType | None) -> None:
        for stop_signal in _STOP_SIGNALS:
            signal.signal(stop_signal, signal.SIG_IGN)
        raise Interrupted(signum)

    previous_handlers = {signum: signal.signal(signum, on_first_signal) for signum in _STOP_SIGNALS}
    try:
        yield
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)


def run_interruptibly(coroutine: Coroutine[Any, Any, None]) -> None:
    """Like `asyncio.run`, for use inside `interruptible`. A signal cancels the coroutine and is re-raised afterwards.

    Raising Interrupted straight from the handler could interrupt the event loop's own code and lose a callback, which
    would hang the cleanup. asyncio would also log the exception a second time.
    """
    received_signals: list[int] = []
    previous_handlers = {
        signum: signal.signal(signum, lambda signum, _: received_signals.append(signum)) for signum in _STOP_SIGNALS
    }
    try:
        asyncio.run(_cancel_on_signal(received_signals, coroutine))
    except asyncio.CancelledError:
        if not received_signals:
            raise
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)
    if received_signals:
        signal.raise_signal(received_signals[0])


async def _cancel_on_signal(received_signals: list[int], coroutine: Coroutine[Any, Any, None]) -> None:
    task = asyncio.ensure_future(coroutine)
    while not received_signals and not task.done():
        await asyncio.wait([task], timeout=_POLL_INTERVAL_S)
    if received_signals:
        task.cancel()
    await task

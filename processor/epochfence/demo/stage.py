"""Signal handling that lets the demo clean up when interrupted, and a unique topic prefix for each run."""

import asyncio
import signal
import uuid
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from epochfence.settings import Settings

_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_LOOK_S = 0.05


class Interrupted(KeyboardInterrupt):
    """The demo received a stop signal."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.number = number


@contextmanager
def interruptible() -> Iterator[None]:
    """Raise Interrupted on the first stop signal, and ignore further ones until the block exits.

    Otherwise a second Ctrl-C would abort the cleanup and leave a processor or broker running. The cleanup time is
    bounded.
    """

    def first(number: int, frame: FrameType | None) -> None:
        for each in _SIGNALS:
            signal.signal(each, signal.SIG_IGN)
        raise Interrupted(number)

    before = {number: signal.signal(number, first) for number in _SIGNALS}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def act(acts: Coroutine[Any, Any, None]) -> None:
    """Like `asyncio.run`, for use inside `interruptible`. A signal cancels the coroutine and is re-raised afterwards.

    Raising Interrupted straight from the handler could interrupt the event loop's own code and lose a callback, which
    would hang the cleanup. asyncio would also log the exception a second time.
    """
    struck: list[int] = []
    before = {number: signal.signal(number, lambda number, _: struck.append(number)) for number in _SIGNALS}
    try:
        asyncio.run(_unless(struck, acts))
    except asyncio.CancelledError:
        if not struck:
            raise
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
    if struck:
        signal.raise_signal(struck[0])


async def _unless(struck: list[int], acts: Coroutine[Any, Any, None]) -> None:
    task = asyncio.ensure_future(acts)
    while not struck and not task.done():
        await asyncio.wait([task], timeout=_LOOK_S)
    if struck:
        task.cancel()
    await task


def own_prefix(settings: Settings) -> str:
    return f"{settings.topic_prefix}demo-{uuid.uuid4().hex[:6]}."

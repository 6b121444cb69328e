"""Lets a user interrupt the demo safely, and gives it a topic prefix of its own."""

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
    """A signal to end the demo. `number` is the signal."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.number = number


@contextmanager
def interruptible() -> Iterator[None]:
    """Raise Interrupted at the first signal to end. Later signals wait until everything is cleaned up.

    Users press Ctrl-C twice. Without this, the second signal would stop the clean-up and leave a processor or a broker
    behind. The clean-up takes a limited time.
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
    """`asyncio.run` within `interruptible`. A signal cancels the coroutine, and Interrupted is raised at its end.

    If it were raised at once, it could hit the event loop between two lines. Then a callback would be lost, and the
    clean-up would wait for it for ever. asyncio would also report it a second time.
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
    """A unique prefix that begins with the one in the settings."""
    return f"{settings.topic_prefix}demo-{uuid.uuid4().hex[:6]}."

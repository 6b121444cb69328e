"""Watches from outside how a program works off a backlog: by the last stable offsets of `decisions`."""

import time
from typing import NamedTuple

from bench.harness.processes import Running
from bench.harness.stage import Stage

_LOOK_S = 0.05
_QUIET_S = 1.0
"""So long without movement at the end means that all is decided; what was decided is counted afterwards."""
_STUCK_S = 120.0


class Look(NamedTuple):
    """A movement of `decisions`."""

    at_s: float
    offset: int
    """The sum of the last stable offsets."""
    cpu_s: float | None
    """Of the program, so far."""


def wait_until_decided(stage: Stage, process: Running, wanted: int, begin: int = 0) -> list[Look]:
    """Watch until `wanted` offsets after `begin` are there and they move no more. Returns at least two looks."""
    looks = [Look(time.monotonic(), begin, process.cpu_s())]
    while True:
        end, now = stage.ends("decisions"), time.monotonic()
        if end > looks[-1].offset:
            looks.append(Look(now, end, process.cpu_s()))
        still_s = now - looks[-1].at_s
        if looks[-1].offset - begin >= wanted and still_s > _QUIET_S and not stage.has_open_transaction("decisions"):
            return looks
        if still_s > _STUCK_S:
            raise SystemExit(f"{process.name} decides no more after {looks[-1].offset}: {process.last_words()}")
        time.sleep(_LOOK_S)


def second_half(looks: list[Look]) -> tuple[Look, Look]:
    """The last look that is not beyond the middle of the offsets, and the last of all."""
    middle = (looks[0].offset + looks[-1].offset) / 2
    return [look for look in looks[:-1] if look.offset <= middle][-1], looks[-1]

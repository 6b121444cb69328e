"""Progress reporting on standard error for long-running subcommands."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from rich.console import Console

_REPORT_INTERVAL_S = 10.0
_T = TypeVar("_T")


@contextmanager
def show_progress() -> Iterator[Callable[[str], None]]:
    """Yield a callback for status messages. They update a spinner on a terminal, and are rate-limited elsewhere."""
    console = Console(stderr=True, markup=False, highlight=False)
    if console.is_terminal:
        with console.status("") as status:
            yield status.update
    else:
        yield rate_limited(console.print, _REPORT_INTERVAL_S)


def rate_limited(report: Callable[[_T], None], interval_s: float) -> Callable[[_T], None]:
    """Return a callback that passes on at most one call per interval, and none in the first interval."""
    last_report_s = time.monotonic()

    def report_if_due(value: _T) -> None:
        nonlocal last_report_s
        if time.monotonic() - last_report_s >= interval_s:
            last_report_s = time.monotonic()
            report(value)

    return report_if_due

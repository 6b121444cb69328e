"""Progress reporting on standard error for long-running subcommands."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.console import Console

_REPORT_INTERVAL_S = 10.0


@contextmanager
def show_progress() -> Iterator[Callable[[str], None]]:
    """Yield a callback for status messages. They update a spinner on a terminal, and are rate-limited elsewhere."""
    console = Console(stderr=True, markup=False, highlight=False)
    if console.is_terminal:
        with console.status("") as status:
            yield status.update
        return
    last_report_s = time.monotonic()

    def report(message: str) -> None:
        nonlocal last_report_s
        if time.monotonic() - last_report_s >= _REPORT_INTERVAL_S:
            last_report_s = time.monotonic()
            console.print(message)

    yield report

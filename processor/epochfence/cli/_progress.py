"""Progress reporting on standard error for long-running subcommands."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.console import Console

_LINE_EVERY_S = 10.0


@contextmanager
def progress_shown() -> Iterator[Callable[[str], None]]:
    """Yield a callback for status messages. They update a spinner on a terminal, and are rate-limited elsewhere."""
    console = Console(stderr=True, markup=False, highlight=False)
    if console.is_terminal:
        with console.status("") as status:
            yield status.update
        return
    told_s = time.monotonic()

    def tell(words: str) -> None:
        nonlocal told_s
        if time.monotonic() - told_s >= _LINE_EVERY_S:
            told_s = time.monotonic()
            console.print(words)

    yield tell

"""A log in a file for a test: a folder of its own, and what is in the file afterwards."""

import asyncio
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from epochfence.audit.live_sources import FileSource
from epochfence.audit.verification.findings import Proof
from epochfence.audit.verification.verifier import prove
from epochfence.log.file.paths import to_file_address
from tests.support.waiting import until

PATIENCE_S = 60.0


def address(folder: Path) -> str:
    """The log in a folder."""
    return to_file_address(folder / "agent.epochfence")


def proof_of(path: Path) -> Proof:
    """What the audit says of the file."""
    return prove(FileSource(path), at_rest=False)


def processors_of(path: Path) -> list[int]:
    """The processes that decide on a log, which a client has started."""
    return list(_processors(os.fsencode(path)))


def _processors(path: bytes) -> Iterator[int]:
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            words = (process / "cmdline").read_bytes().split(b"\0")
            if path in words and b"epochfence.engine.file" in words:
                yield int(process.name)


def end_processors(path: Path) -> None:
    """Tell the processors of a test's own log to leave, and wait until they have.

    A client that is still connected starts another processor at once, which is not waited for.
    """
    told = set(processors_of(path))
    for process in told:
        with suppress(ProcessLookupError):
            os.kill(process, signal.SIGTERM)
    until(lambda: told.isdisjoint(processors_of(path)), "the end of the processor")


def run(scene: "Callable[[], object]") -> None:
    """A coroutine function in an event loop of its own, within the time that a test is given."""

    async def within() -> None:
        async with asyncio.timeout(PATIENCE_S * 2):
            await scene()  # type: ignore[misc]

    asyncio.run(within())

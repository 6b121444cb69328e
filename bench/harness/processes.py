"""Processes that a bench starts: until when they run, and what CPU time they and their children have taken."""

import json
import os
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

_READY_S = 300.0
"""A start may load a table of millions of calls."""
_END_S = 60.0
_TAIL = 2_000
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
ROOT = Path(__file__).parents[2]
PATIENT = {"EPOCHFENCE_TRANSACTION_TIMEOUT_MS": "60000", "EPOCHFENCE_SESSION_TIMEOUT_MS": "60000"}
"""A machine that is shared stands still now and then: that is slow, and no reason to be fenced."""


@dataclass(frozen=True)
class Running:
    """A process that said `ready`."""

    name: str
    pids: tuple[int, ...]
    """Its own and those of its children when it was ready; empty where there is no /proc."""
    said: Path
    log: Path

    def readies(self) -> int:
        """How often it has said `ready`."""
        return self.said.read_bytes().count(b"ready")

    def partitions(self) -> set[int]:
        """Those that its last `ready` has named."""
        named = self.said.read_text("utf-8").rpartition("partitions=")[2].partition("\n")[0]
        return {int(number) for number in named.split(",") if number}

    def cpu_s(self) -> float | None:
        """Seconds of CPU, user and system, that it and its children have taken so far; None where there is no /proc."""
        return cpu_s_of(self.pids) if self.pids else None

    def resident_bytes(self) -> int | None:
        """Memory of it and its children that is in RAM; None where there is no /proc."""
        pages = [_statm_pages(pid) for pid in self.pids]
        return sum(pages) * os.sysconf("SC_PAGE_SIZE") if pages else None

    def last_words(self) -> str:
        """The end of what it wrote. Java says on standard output why it cannot start."""
        return "".join(file.read_text("utf-8", "replace")[-_TAIL:] for file in (self.said, self.log))


@contextmanager
def running(
    name: str, command: Sequence[str], directory: Path, readies: int = 1, environment: dict[str, str] | None = None
) -> Iterator[Running]:
    """The process from its `readies`-th line that begins with `ready` until the end. Its output goes to files.

    Raises SystemExit where it leaves or is not ready in time, with the end of its log.
    """
    said, log = directory / f"{name}.out", directory / f"{name}.err"
    with said.open("wb") as out, log.open("ab") as err:
        process = subprocess.Popen(
            command, stdout=out, stderr=err, cwd=ROOT, env={**os.environ, **PATIENT, **(environment or {})}
        )
    try:
        deadline = time.monotonic() + _READY_S
        while said.read_bytes().count(b"ready") < readies:
            if process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit(f"{name} is not ready: {Running(name, (), said, log).last_words()}")
            time.sleep(0.02)
        yield Running(name, family(process.pid), said, log)
    finally:
        process.send_signal(signal.SIGTERM)
        try:
            process.wait(_END_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def json_from(module: str, *arguments: str) -> Any:
    """Run a module in a new process, and return the JSON that it prints."""
    environment = {**os.environ, "LANGSMITH_TRACING_V2": "false"}
    return json.loads(subprocess.check_output([sys.executable, "-m", module, *arguments], cwd=ROOT, env=environment))


def leave_on_sigterm() -> None:
    """From now on SIGTERM is an exit, so that this process ends all that it has started."""
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))


def family(root: int) -> tuple[int, ...]:
    """A process and all below it; empty where there is no /proc."""
    children: dict[int, list[int]] = {}
    for entry in Path("/proc").glob("[0-9]*/stat"):
        try:
            parent = int(entry.read_text().rpartition(")")[2].split()[1])
        except OSError:
            continue
        children.setdefault(parent, []).append(int(entry.parent.name))
    found, todo = [], [root] if children else []
    while todo:
        found.append(todo.pop())
        todo += children.get(found[-1], [])
    return tuple(found)


def cpu_s_of(pids: Iterable[int]) -> float:
    """Seconds of CPU, user and system, that these processes have taken so far."""
    return sum(map(_cpu_ticks, pids)) / _TICKS_PER_S


def cpu_s_of_children() -> float:
    """Seconds of CPU, user and system, that the ended children of this process have taken."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _cpu_ticks(pid: int) -> int:
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0
    return int(fields[11]) + int(fields[12])


def _statm_pages(pid: int) -> int:
    try:
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    except OSError:
        return 0

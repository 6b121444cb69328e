"""The rows of the section `wide` that use a file log. Each runs the package on PYTHONPATH, on a copy of the log."""

import os
import re
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from bench.harness.processes import ROOT, Running, cpu_s_of_children, running

_ROUNDS_OF_A_START = 5
_COUNTED_TURNS = 9
_WORK_PER_TURN = 10

Packages = dict[str, Path]
"""By the name of a version."""
Ask = Callable[[str, int], float]
"""Gives an agent some work of a kind, and returns the CPU seconds of agent and processor."""


class Cost(NamedTuple):
    cpu_ms: float
    elapsed_ms: float


class Measured(NamedTuple):
    """`figures` are by the name of their row. `result` must be the same for both versions."""

    figures: dict[str, float]
    result: object = None


class Command(NamedTuple):
    """`FOLDER` stands for the log's folder. The result is the output of `check` if there is one, else its own."""

    words: str
    check: str = ""
    repeats: int = 1
    needs_processor: bool = False
    module: str = "epochfence"


COMMANDS = {
    "version": Command("version", check="table step/chat-0/0/call_0/0", repeats=_ROUNDS_OF_A_START),
    "timeline": Command("audit timeline step/chat-0/0/call_0/0", repeats=_ROUNDS_OF_A_START),
    "verify": Command("audit verify"),
    "export": Command("audit export FOLDER/export", check="audit verify --from FOLDER/export"),
    "table": Command("table"),
    "report": Command("audit report"),
    "what-if": Command("audit what-if --policy REPLAY"),
    "decisions": Command("decisions"),
    "import": Command("import FOLDER/backup --log file:FOLDER/new", check="audit verify --log file:FOLDER/new"),
    "archive": Command(
        "archive FOLDER/archive --older-than 1d --apply --trust-clock",
        check="audit verify --from FOLDER/archive",
        needs_processor=True,
        module="bench.wide.later",
    ),
    "undo": Command("undo --conversation chat-0", needs_processor=True),
    "resolve": Command("resolve --since 1d", needs_processor=True),
    "watch": Command("watch --once"),
}
AGENT_ROWS = {
    "call": ("a fenced call", 600),
    "turn": ("a turn with one call", 200),
    "langchain": ("a LangChain turn", 50),
}
"""The name of each row, and how many are timed after the first."""


def using_package(package: Path) -> AbstractContextManager[object]:
    return patch.dict(os.environ, PYTHONPATH=str(package), PYTHONDONTWRITEBYTECODE="", LANGSMITH_TRACING_V2="false")


@contextmanager
def _using_log(folder: Path) -> Iterator[None]:
    with patch.dict(os.environ, EPOCHFENCE_LOG=f"file:{folder}/log", XDG_STATE_HOME=str(folder)):
        yield


@contextmanager
def _copy_of(original: Path, name: str = "copy") -> Iterator[Path]:
    """The commands print the path, so their copies have the same name."""
    folder = shutil.copytree(original, original.with_name(name))
    try:
        with _using_log(folder):
            yield folder
    finally:
        shutil.rmtree(folder)


def _processor(folder: Path, module: str = "epochfence") -> AbstractContextManager[Running]:
    return running("processor", [sys.executable, "-m", module, "run", "--metrics-address", ""], folder)


def _run(words: str, folder: Path, module: str = "epochfence") -> list[str]:
    """Return the words of the output that have a digit: counts, ids and hashes, without the version's wording."""
    arguments = [word.replace("FOLDER", str(folder)) for word in words.split()]
    done = subprocess.run([sys.executable, "-m", module, *arguments], cwd=ROOT, capture_output=True, check=False)
    if done.returncode > 1 or b"Traceback" in done.stderr:  # 1 reports escalated calls
        raise SystemExit(f"`epochfence {words}` has failed: {done.stderr[-2_000:].decode()}")
    return [str(done.returncode), *(word for word in done.stdout.decode().split() if re.search(r"\d", word))]


@contextmanager
def start_agent(processor: Running, folder: Path) -> Iterator[Ask]:
    command, pipe, errors = [sys.executable, "-m", "bench.wide.agent"], subprocess.PIPE, folder / "agent.err"
    with errors.open("w") as err, subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=err, cwd=ROOT) as agent:

        def ask(kind: str, count: int) -> float:
            assert agent.stdin is not None
            assert agent.stdout is not None
            before_s = processor.cpu_s() or 0
            os.write(agent.stdin.fileno(), f"{kind} {count}\n".encode())
            if not (line := agent.stdout.readline()):
                raise SystemExit(f"the agent has failed: {errors.read_text()[-2_000:]}")
            return float(line) + (processor.cpu_s() or 0) - before_s

        yield ask


def make_log(folder: Path, calls: int) -> Path:
    """Fill a new folder with a log and its backup."""
    folder.mkdir()
    with _using_log(folder):
        with _processor(folder) as processor, start_agent(processor, folder) as ask:
            ask("fill", calls)
        _run("backup FOLDER/backup", folder)
    return folder


def measure_command(name: str, original: Path) -> Measured:
    """The least CPU time of the command's repeats, with that of the processor if it needs one."""
    command = COMMANDS[name]
    cpu_s = []
    with _copy_of(original) as folder:
        with _processor(folder, command.module) if command.needs_processor else nullcontext() as processor:
            for _ in range(command.repeats):
                before_s = _cpu_s_so_far(processor)
                result = _run(command.words, folder, command.module)
                cpu_s.append(_cpu_s_so_far(processor) - before_s)
        if command.check:
            result = _run(command.check, folder)
    return Measured({f"`{name}`, ms": 1000 * min(cpu_s)}, result)


def _cpu_s_so_far(processor: Running | None) -> float:
    return cpu_s_of_children() + ((processor and processor.cpu_s()) or 0)


def measure_agents(kind: str, original: Path, packages: Packages) -> dict[str, Measured]:
    """Sequential work of a new agent of each version. An agent itself checks that each tool ran once."""
    name, count = AGENT_ROWS[kind]
    agents, folders = {}, {}
    with ExitStack() as stack:
        for version, package in packages.items():
            with using_package(package):
                folder = folders[version] = stack.enter_context(_copy_of(original, f"copy of {version}"))
                agents[version] = stack.enter_context(start_agent(stack.enter_context(_processor(folder)), folder))
            agents[version](kind, 1)
        figures = {version: {f"{name}, ms": cost.cpu_ms} for version, cost in take_turns(agents, kind, count).items()}
        for version in packages if kind == "turn" else ():
            figures[version][f"{name}, commits"] = _count_commits(agents[version], folders[version])
    return {version: Measured(own) for version, own in figures.items()}


def take_turns(agents: dict[str, Ask], kind: str, count: int) -> dict[str, Cost]:
    """Return the cost of one piece of work. A machine's speed can double within seconds, so the turns are short."""
    cpu_s, elapsed_s = dict.fromkeys(agents, 0.0), dict.fromkeys(agents, 0.0)
    for version, ask in [*agents.items()] * (count // _WORK_PER_TURN):
        began_s = time.monotonic()
        cpu_s[version] += ask(kind, _WORK_PER_TURN)
        elapsed_s[version] += time.monotonic() - began_s
    return {version: Cost(1000 * cpu_s[version] / count, 1000 * elapsed_s[version] / count) for version in agents}


def _count_commits(ask: Ask, folder: Path) -> float:
    commit_counts = [_read_commit_count(folder)]
    for _ in range(_COUNTED_TURNS):
        ask("turn", 1)
        commit_counts.append(_read_commit_count(folder))
    return statistics.median(after - before for before, after in pairwise(commit_counts))


def _read_commit_count(folder: Path) -> int:
    """SQLite counts its transactions in `iChange` of the WAL index: https://sqlite.org/walformat.html."""
    return int.from_bytes((folder / "log-shm").read_bytes()[8:12], sys.byteorder)

"""A fenced call of this tree beside one of an earlier commit, in one run.

    python -m bench call                                   # the section of the page
    python -m bench.calls.agent_latency --against COMMIT   # more kinds of calls, with both trees interpreted

Each kind of call has an agent in a process of its own. The agents take turns after a few calls, so other programs on
the machine slow all of them alike. On a file, each agent has its own log and processor. On a cluster, all
share the processor that runs there.
"""

import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import epochfence
from bench.harness import machine
from bench.harness.backlog import WrongRunError
from bench.harness.earlier_release import RELEASE, compiled_package, unpack
from bench.harness.processes import ROOT, leave_on_sigterm
from bench.harness.report import Cell, count, steady, table

WORK = ("function calls", "tasks", "timers")
"""The counts of timed_agent.py."""
_NO_SLOWER = 1.1
"""A tenth is for noise."""
_SECTION_CALLS = 400
_COUNTED_CALLS = 100
_TURN = 5
_WARM_UP = 50
_IMPORTS = 7
_AGENT = Path(__file__).with_name("timed_agent.py")

Cluster = dict[str, str] | None
"""The settings that name a cluster; None for a log in a file."""


@dataclass
class Timed:
    """One kind of call. Without a `conversation`, each turn begins a new one."""

    name: str
    agent: "subprocess.Popen[str]"
    conversation: str | None = None
    took_s: list[float] = field(default_factory=list)
    cpu_s: float = 0.0

    def call(self, calls: int, counted: bool = True) -> None:
        """Make so many calls. If the agent has ended, its error is on the terminal and this kind has no figure."""
        try:
            took_s, cpu_s, _ = self._ask(calls, is_counting=False)
        except (BrokenPipeError, json.JSONDecodeError):
            self.took_s.clear()
            return
        if counted:
            self.took_s += took_s
            self.cpu_s += cpu_s

    def count_work(self, calls: int) -> list[float]:
        """Make so many calls, and return the WORK of one. Counting is slow, so these calls are not timed."""
        _, _, counts = self._ask(calls, is_counting=True)
        return [counts.get(name, 0) / calls for name in WORK]

    def _ask(self, calls: int, *, is_counting: bool) -> Any:
        assert self.agent.stdin is not None
        assert self.agent.stdout is not None
        line = json.dumps([self.conversation or uuid.uuid4().hex, calls, is_counting])
        os.write(self.agent.stdin.fileno(), f"{line}\n".encode())
        return json.loads(self.agent.stdout.readline())


class Row(NamedTuple):
    """A kind of call, the kind that it is compared with, and how many times as long it may take."""

    timed: Timed
    beside: Timed | None = None
    limit: float | None = None

    @property
    def ratio(self) -> float | None:
        """Of the medians."""
        if self.beside is None or not self.timed.took_s or not self.beside.took_s:
            return None
        return statistics.median(self.timed.took_s) / statistics.median(self.beside.took_s)

    @property
    def is_within_limit(self) -> bool:
        """A kind without a figure is not."""
        if self.limit is None:
            return bool(self.timed.took_s)
        return self.ratio is not None and self.ratio <= self.limit


def compare(commit: str, calls: int, conversation_calls: int, cluster: Cluster) -> list[Row]:
    """Time so many calls of each kind."""
    leave_on_sigterm()
    with tempfile.TemporaryDirectory(prefix="epochfence-bench-") as name, ExitStack() as stack:
        folder = Path(name)
        earlier = _unpack(commit, folder / "earlier")

        def timed(name: str, tree: Path, kind: str = "undo", conversation: str | None = None) -> Timed:
            agent = stack.enter_context(_agent(tree / "processor", Path(tempfile.mkdtemp(dir=folder)), cluster, kind))
            return Timed(name, agent, conversation)

        released = timed(commit, earlier)
        plain = timed("this tree", ROOT)
        long_name = f"this tree, after {conversation_calls:,} calls in one conversation"
        long = timed(long_name, ROOT, conversation=uuid.uuid4().hex)
        rows = [
            Row(released),
            Row(plain, released, _NO_SLOWER),
            Row(timed('this tree, with `in_doubt="finish"`', ROOT, "finish"), released, _NO_SLOWER),
            Row(timed("this tree, with `resource=`", ROOT, "resource"), released, 3.0),
            Row(long, plain, _NO_SLOWER),
        ]
        long.call(conversation_calls, counted=False)
        _take_turns([row.timed for row in rows], calls)
    return rows


def _take_turns(kinds: list[Timed], calls: int) -> None:
    for timed in kinds:
        timed.call(_WARM_UP, counted=False)
    for done in range(0, calls, _TURN):
        for timed in random.sample(kinds, len(kinds)):  # the place in a turn matters on a busy machine
            timed.call(min(_TURN, calls - done))


def section(rounds: int, few: bool) -> str:
    """For the page: the package that this program has imported, beside the compiled package of the last release."""
    leave_on_sigterm()
    calls = _SECTION_CALLS // 20 if few else _SECTION_CALLS
    this = Path(epochfence.__file__).parents[1]
    kinds = {
        RELEASE: (compiled_package(), "undo"),
        'this version, `in_doubt="undo"`': (this, "undo"),
        'this version, `in_doubt="finish"`': (this, "finish"),
    }
    busy = []
    measured = []
    for _ in range(rounds):
        busy.append(machine.busy_share())
        measured.append(_round(kinds, calls))
    is_quiet = machine.was_quiet(busy)
    rows: list[list[Cell]] = []
    for name in kinds:
        p50_ms, cpu_ms, *counts = zip(*(figures[name] for figures in measured), strict=True)
        costs = [steady(cpu_ms), *map(statistics.median, counts)]  # a count near 0 may differ by more than noise does
        ratio = steady(figures[name][0] / figures[RELEASE][0] for figures in measured)
        rows.append([name, steady(p50_ms) if is_quiet else None, ratio if is_quiet else None, *costs])
    head = ["call", "p50, ms", "ratio", "agent's CPU, ms", *WORK]
    return f"{table(head, rows)}\n{count(rounds, 'round')} of {calls:,} calls. {machine.conditions(busy)}"


def _round(kinds: dict[str, tuple[Path, str]], calls: int) -> dict[str, list[float]]:
    """For each name, with its package and its kind of tool: the p50 in ms, the CPU time in ms, and the WORK."""
    with tempfile.TemporaryDirectory(prefix="epochfence-bench-") as folder, ExitStack() as stack:
        agents = [
            Timed(name, stack.enter_context(_agent(package, Path(tempfile.mkdtemp(dir=folder)), None, kind)))
            for name, (package, kind) in kinds.items()
        ]
        _take_turns(agents, calls)
        figures = {}
        for timed in agents:
            if len(timed.took_s) != calls:
                raise WrongRunError(f"the agent of {timed.name} has ended early")
            times_ms = [1000 * statistics.median(timed.took_s), 1000 * timed.cpu_s / calls]
            figures[timed.name] = [*times_ms, *timed.count_work(_COUNTED_CALLS)]
    return figures


def imports(commit: str) -> str:
    """A table of the CPU time of importing `Fence` in both trees, and of importing asyncio, which it needs."""
    with tempfile.TemporaryDirectory(prefix="epochfence-bench-") as name:
        fence, earlier = "from epochfence.agents import Fence", _unpack(commit, Path(name, "earlier"))
        kinds = {commit: (earlier, fence), "this tree": (ROOT, fence), "asyncio alone": (ROOT, "import asyncio")}
        rounds = [[_import_s(*kind, Path(name, "bytecode")) for kind in kinds.values()] for _ in range(_IMPORTS + 1)]
    medians = [1000 * statistics.median(took_s) for took_s in zip(*rounds[1:], strict=True)]  # the first one compiles
    return table(["import of Fence", "CPU, ms"], [list(row) for row in zip(kinds, medians, strict=True)])


def _import_s(tree: Path, statement: str, bytecode: Path) -> float:
    program = f"import time; began_s = time.process_time(); {statement}; print(time.process_time() - began_s)"
    environment = {**os.environ, "PYTHONPATH": str(tree / "processor"), "PYTHONDONTWRITEBYTECODE": ""}
    command = [sys.executable, "-P", "-X", f"pycache_prefix={bytecode}", "-c", program]
    return float(subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True).stdout)


def _unpack(commit: str, folder: Path) -> Path:
    return unpack(commit, folder, "processor", "schemas", "topics")


@contextmanager
def _agent(package: Path, folder: Path, cluster: Cluster, kind: str) -> Iterator["subprocess.Popen[str]"]:
    connection = cluster or {"log": f"file:{folder}/log"}
    told = {"connection": connection, "journal": str(folder / "journal.sqlite"), "kind": kind}
    environment = {**os.environ, "PYTHONPATH": str(package)}
    command = [sys.executable, "-P", str(_AGENT), json.dumps(told)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment, text=True) as agent:
        try:
            yield agent
        except BaseException:
            agent.terminate()
            raise


def render(rows: list[Row]) -> str:
    """A table, and the load under which it was measured."""
    lines = []
    for row in rows:
        took_s = row.timed.took_s
        times = [1000 * statistics.median(took_s), 1000 * row.timed.cpu_s / len(took_s)] if took_s else [None, None]
        ratio = None if row.ratio is None or row.beside is None else f"{row.ratio:.2f} × {row.beside.name}"
        verdict = "ok" if row.is_within_limit else "TOO SLOW" if took_s else "FAILED"
        lines.append([row.timed.name, *times, ratio, None if row.limit is None else f"{row.limit:g}", verdict])
    head = ["call", "p50, ms", "agent's CPU, ms", "ratio", "limit", "verdict"]
    return f"{table(head, lines)}\nLoad average {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores."

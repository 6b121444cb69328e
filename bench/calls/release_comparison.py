"""A fenced call of this tree beside one of an earlier commit, in one run: the option `--against` of agent_latency.py.

Each kind of call has an agent in a process of its own. The agents take turns after a few calls, so other programs on
the machine slow all of them alike. Both trees are interpreted. On a file, each agent has its own log and processor. On
a cluster, all share the processor that runs there.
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
from typing import NamedTuple

from bench.harness.earlier_release import unpack
from bench.harness.processes import ROOT, leave_on_sigterm
from bench.harness.report import table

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
        assert self.agent.stdin is not None
        assert self.agent.stdout is not None
        try:
            os.write(
                self.agent.stdin.fileno(), f"{json.dumps([self.conversation or uuid.uuid4().hex, calls])}\n".encode()
            )
            took_s, cpu_s = json.loads(self.agent.stdout.readline())
        except (BrokenPipeError, json.JSONDecodeError):
            self.took_s.clear()
            return
        if counted:
            self.took_s += took_s
            self.cpu_s += cpu_s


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

        def timed(name: str, tree: Path, with_resource: bool = False, conversation: str | None = None) -> Timed:
            agent = stack.enter_context(_agent(tree, Path(tempfile.mkdtemp(dir=folder)), cluster, with_resource))
            return Timed(name, agent, conversation)

        released, plain = timed(commit, earlier), timed("this tree", ROOT)
        long = timed(
            f"this tree, after {conversation_calls:,} calls in one conversation", ROOT, False, uuid.uuid4().hex
        )
        rows = [
            Row(released),
            Row(plain, released, 1.25),
            Row(timed("this tree, with `resource=`", ROOT, True), released, 3.0),
            Row(long, plain, 1.1),  # no slower, with a tenth for noise
        ]
        long.call(conversation_calls, counted=False)
        for row in rows:
            row.timed.call(_WARM_UP, counted=False)
        for done in range(0, calls, _TURN):
            for row in random.sample(rows, len(rows)):  # the place in a turn matters on a busy machine
                row.timed.call(min(_TURN, calls - done))
    return rows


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
def _agent(tree: Path, folder: Path, cluster: Cluster, with_resource: bool) -> Iterator["subprocess.Popen[str]"]:
    connection = cluster or {"log": f"file:{folder}/log"}
    told = {"connection": connection, "journal": str(folder / "journal.sqlite"), "with_resource": with_resource}
    environment = {**os.environ, "PYTHONPATH": str(tree / "processor")}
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

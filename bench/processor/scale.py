"""What grows with what: the table's size, the bodies', the partitions, the length of history.

Of tables: how long a start takes that loads one, and the memory of the process that holds it. Of settings and data: the
CPU time of an event. Of history: that a start does not take longer after eight times as much of it. And the disk.

    python -m bench scale
"""

import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from bench.harness import machine
from bench.harness.backlog import Backlog, fill
from bench.harness.contestants import Contestant, ours
from bench.harness.made_table import write
from bench.harness.processes import Running, running
from bench.harness.report import Cell, cell, count, figure, table
from bench.harness.stage import Stage, broker, new_stage
from bench.harness.watching import wait_until_decided
from bench.harness.workload import SMALL, records
from bench.processor.throughput import measure
from epochfence.log.topics import topic_name
from epochfence.wire.schemas import INPUT_TOPICS

_CALLS = 500_000
_EVENTS = 180_000
_SHORT_RETENTION_MS = 1_000
_CLOCK_AHEAD_MS = 3_600_000
"""The senders' clock in the history runs ahead, so that a short retention refuses no call as EXPIRED."""


class Table(NamedTuple):
    """An epoch table that a processor finds at its start. `on_disk`: closed calls are in a store."""

    calls: int
    closed: bool = False
    body_bytes: int = 64
    on_disk: bool = False


class Scale:
    """The parts, on one broker."""

    def __init__(self, bootstrap: str, directory: Path, rounds: int) -> None:
        self._bootstrap = bootstrap
        self._directory = directory
        self._rounds = rounds
        self.busy_shares: list[float] = []

    @contextmanager
    def _started(self, stage: Stage, who: Contestant) -> Iterator[tuple[Running, float]]:
        """(process, seconds from its start to its first `ready`)."""
        self.busy_shares.append(machine.busy_share())
        began = time.monotonic()
        with running("scale", who.command(stage, self._directory), self._directory, 1, who.environment) as process:
            yield process, time.monotonic() - began

    def _with_store(self, stage: Stage) -> Contestant:
        return replace(ours(1), environment={"EPOCHFENCE_STORE_DIRECTORY": str(self._directory / stage.prefix)})

    def start(self, found: Table) -> tuple[Cell, int | None]:
        """Seconds until it is ready, and bytes of memory. A store is filled by an earlier start."""
        stage = new_stage("scale", self._bootstrap)
        write(stage, found.calls, closed=found.closed, body_bytes=found.body_bytes)
        who = self._with_store(stage) if found.on_disk else ours(1)
        starts = []
        for _ in range(found.on_disk + self._rounds):
            with self._started(stage, who) as (process, ready_s):
                starts.append(ready_s)
                resident = process.resident_bytes()
        return figure(starts[-self._rounds :]), resident

    def costs(self, events: int) -> tuple[list[list[Cell]], str]:
        """Rows with the CPU time of an event, and a sentence about the disk."""
        small = fill(new_stage("scale", self._bootstrap), SMALL, events)
        rows: list[list[Cell]] = [["64-byte bodies, 4 partitions", self._cpu_us(small, ours(1))]]
        disk = self._disk(small.stage)
        rows.append(["the hot path interpreted", self._cpu_us(small, ours(1, interpreted=True))])
        rows.append(["closed calls on disk", self._cpu_us(small, self._with_store(small.stage))])
        wide = fill(new_stage("scale", self._bootstrap, 12), SMALL, events)
        rows.append(["12 partitions", self._cpu_us(wide, ours(1))])
        return rows, disk

    def _cpu_us(self, backlog: Backlog, who: Contestant) -> Cell:
        rounds = []
        for _ in range(self._rounds):
            shutil.rmtree(self._directory / backlog.stage.prefix, ignore_errors=True)  # the store of the last round
            rounds.append(measure(backlog, who, self._directory).cpu_us_per_event)
        return figure(rounds)

    def history(self, lengths: list[int]) -> str:
        """A sentence about starts after so many decided events, where old calls were forgotten and few are open."""
        stage = new_stage("history", self._bootstrap)
        who = replace(ours(1), environment={"EPOCHFENCE_RETENTION_MS": str(_SHORT_RETENTION_MS)})
        sent = records(SMALL, max(lengths), start_ms=time.time_ns() // 1_000_000 + _CLOCK_AHEAD_MS)
        starts = []
        decided = 0
        for length in lengths:
            before = stage.ends("decisions")
            wanted = stage.fill(islice(sent, length - decided))
            decided = length
            with self._started(stage, who) as (process, _):
                wait_until_decided(stage, process, wanted, begin=before)
            with self._started(stage, who) as (process, ready_s):
                starts.append(f"{cell(ready_s)} s after {length:,} events")
        return f"If a short `retention_ms` has removed most calls, a start takes {' and '.join(starts)}."

    def _disk(self, stage: Stage) -> str:
        calls = stage.ends("tool-calls")
        inputs = sum(self._on_disk(stage, name) for name in INPUT_TOPICS) / calls
        decisions = self._on_disk(stage, "decisions") / calls
        row = self._on_disk(stage, "epoch-table") / sum(1 for _ in stage.committed("epoch-table"))
        return (
            f"On the broker's disk, a call with 64-byte bodies needs {cell(inputs)} bytes for its inputs, "
            f"{cell(decisions)} for its decisions and {cell(row)} in the epoch table."
        )

    def _on_disk(self, stage: Stage, name: str) -> int:
        return bytes_on_disk(self._directory / "broker" / "data", topic_name(stage.prefix, name))


def bytes_on_disk(data: Path, topic: str) -> int:
    """The size of a topic's segments. A broker keeps a deleted topic of that name for a while, under `…-delete`."""
    partitions = [found for found in data.iterdir() if found.name.removeprefix(f"{topic}-").isdecimal()]
    return sum(segment.stat().st_size for partition in partitions for segment in partition.glob("*.log"))


def section(rounds: int, few: bool) -> str:
    """For the page."""
    calls, events = (_CALLS // 100, _EVENTS // 20) if few else (_CALLS, _EVENTS)
    tables = [Table(0), Table(calls), Table(calls, closed=True), Table(calls, closed=True, on_disk=True)]
    tables += [Table(calls // 10, closed=closed, body_bytes=2_048) for closed in (False, True)]
    with broker() as (bootstrap, directory):
        scale = Scale(bootstrap, directory, rounds)
        starts = {found: scale.start(found) for found in tables}
        costs, disk = scale.costs(events)
        history = scale.history([events // 3, events // 3 * 8])
    quiet = machine.was_quiet(scale.busy_shares)
    conditions = machine.conditions(scale.busy_shares)
    return (
        f"{_starts(starts, quiet)}\n{table(['variant', 'CPU µs/event'], costs)}\n"
        f"{f'{history} ' if quiet else ''}{disk}\n\n{count(rounds, 'round')}. {conditions}"
    )


def _starts(starts: dict[Table, tuple[Cell, int | None]], quiet: bool) -> str:
    empty = starts[Table(0)][1]
    rows = []
    for found, (ready_s, resident) in starts.items():
        state = ("closed" if found.closed else "open") + (", on disk" if found.on_disk else "")
        memory = per_call = None
        if resident is not None and empty is not None:
            memory = resident / (1 << 20)
            per_call = (resident - empty) / found.calls if found.calls and not found.on_disk else None
        rows.append([found.calls, state, found.body_bytes, ready_s if quiet else None, memory, per_call])
    return table(["calls in the table", "state", "body bytes", "start, s", "memory, MiB", "bytes per call"], rows)

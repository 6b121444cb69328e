"""The rate of `epochfence publish` beside that of one worker of the processor, on the same log.

The processor works off a backlog, and then the publisher copies its decisions to an empty topic. Both are measured from
outside, in the second half of a run. The publisher's memory is measured in the middle of the log and at its end.
outcomes.py measures the other topic.
"""

import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

from bench.harness import machine
from bench.harness.backlog import Backlog, WrongRunError, fill
from bench.harness.contestants import ours
from bench.harness.processes import ROOT, Running
from bench.harness.report import Cell, cell, count, figure, table
from bench.harness.stage import broker, new_stage
from bench.harness.watching import Look, second_half
from bench.harness.workload import SMALL
from bench.processor import outcomes, throughput
from epochfence.log.kafka.propagation import wait_until_propagated
from epochfence.log.kafka.reader import fetch_high_watermarks
from epochfence.log.kafka.topic_requirements import TopicRequirements
from epochfence.log.kafka.topic_setup import ensure_topic
from epochfence.log.topics import PUBLISHED_DECISIONS, load_published_decisions_spec

EVENTS = 400_000
PUBLISHERS = {"decisions": [], "decisions with `--bodies`": ["--bodies"]}
_LOOK_S = 0.05
_STUCK_S = 120.0


class Run(NamedTuple):
    """One publisher copying the log once."""

    per_s: float
    cpu_us: float | None
    middle_mb: float
    end_mb: float


def measure(backlog: Backlog, options: list[str], directory: Path) -> Run:
    """Publish the decisions to a new topic, which is deleted afterwards. Raises SystemExit for a wrong count."""
    stage = backlog.stage
    topic = ensure_topic(
        stage.admin, load_published_decisions_spec(), stage.prefix, stage.bootstrap, TopicRequirements()
    )
    fetch_high_watermarks(stage.admin, [topic], list(range(stage.partitions)))  # this waits for the leaders
    log = directory / "publisher.log"
    command = [sys.executable, "-m", "epochfence", "publish", "--decisions", "--no-outcomes", *options, *stage.where]
    command += ["--state", str(directory / "publisher"), "--metrics-address", ""]
    with log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=output, cwd=ROOT) as process:
        try:
            memory_mb = _watch(backlog, Running("publisher", (process.pid,), log, log))
        finally:
            process.terminate()
    if (written := stage.ends(PUBLISHED_DECISIONS)) != backlog.events:
        raise WrongRunError(f"the publisher has written {written:,} records for {backlog.events:,} decisions")
    stage.admin.delete_topics([topic])[topic].result()
    wait_until_propagated(lambda: topic not in stage.admin.list_topics(timeout=10).topics)
    first, last = second_half(list(memory_mb))
    counted = last.offset - first.offset
    cpu_us = None if first.cpu_s is None or last.cpu_s is None else (last.cpu_s - first.cpu_s) / counted * 1e6
    return Run(counted / (last.at_s - first.at_s), cpu_us, memory_mb[first], memory_mb[last])


def _watch(backlog: Backlog, process: Running) -> dict[Look, float]:
    """Each movement of the published topic until it is complete, with the resident memory at that moment."""
    last = Look(time.monotonic(), 0, process.cpu_s())
    memory_mb = {last: 0.0}
    while last.offset < backlog.events:
        time.sleep(_LOOK_S)
        end = backlog.stage.ends(PUBLISHED_DECISIONS)
        if end > last.offset:
            last = Look(time.monotonic(), end, process.cpu_s())
            memory_mb[last] = (process.resident_bytes() or 0) / 1e6
        elif time.monotonic() - last.at_s > _STUCK_S:
            raise SystemExit(f"the publisher writes no more after {end:,} records: {process.last_words()}")
    return memory_mb


def section(rounds: int, few: bool) -> str:
    """For the page."""
    decided: list[throughput.Run] = []
    published: dict[str, list[Run]] = {name: [] for name in PUBLISHERS}
    summarized: list[outcomes.Run] = []
    with broker() as (bootstrap, directory):
        backlog = fill(new_stage("publish", bootstrap), SMALL, EVENTS // (10 if few else 1))
        for _ in range(rounds):
            decided.append(throughput.measure(backlog, ours(1), directory))
            for name, options in PUBLISHERS.items():
                published[name].append(measure(backlog, options, directory))
            summarized.append(outcomes.measure(backlog, directory))
    rates = [run.events_per_s for run in decided]
    per_s, cpu_us, peak_mb, *_ = zip(*summarized, strict=True)
    rows: list[list[Cell]] = [
        ["processor, 1 worker", figure(rates), figure(run.cpu_us_per_event for run in decided), None, None],
        *([name, *map(figure, zip(*runs, strict=True))] for name, runs in published.items()),
        ["outcomes", *map(figure, (per_s, cpu_us)), None, figure(peak_mb)],
    ]
    ratio = figure(run.per_s / rate for run, rate in zip(published["decisions"], rates, strict=True))
    shares = [(worker.cpu_us_per_event or 0) / own for worker, own in zip(decided, cpu_us, strict=True)]
    busy = [run.busy_share for run in decided]
    notes = [f"{count(rounds, 'round')} of {backlog.events:,} events, published as JSON."]
    notes.append(f"By CPU time, `outcomes` keeps up with {cell(figure(shares))} of a worker.")
    if machine.was_quiet(busy):
        notes.append(f"`published-decisions` has {cell(ratio)} times the worker's rate.")
    else:
        rows = [[name, None, *others] for name, _, *others in rows]
    head = ["program", "decisions/s", "CPU µs/decision", "MB in the middle", "MB at the end"]
    return f"{table(head, rows)}\n{' '.join(notes)} {machine.conditions(busy)}"

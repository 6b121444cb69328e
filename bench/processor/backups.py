"""What a backup's run costs as the history grows, and how long a restore takes. The store is SeaweedFS on loopback.

A run copies one minute of a Kafka log. The points of a day are made from a file log, which needs no waiting between
them, and are restored to Kafka. Each measured command has a process of its own, whose start is not counted.
"""

import json
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, redirect_stdout
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from bench.harness import machine, seaweed
from bench.harness.contestants import ours
from bench.harness.processes import json_from, running
from bench.harness.report import Cell, cell, count, figure, table
from bench.harness.stage import Stage, broker, new_stage
from bench.harness.watching import wait_until_decided
from bench.harness.workload import SMALL, records
from epochfence.audit.backups.points import iter_point_numbers, read_point
from epochfence.audit.backups.stores import BucketStore
from epochfence.audit.export import export
from epochfence.audit.live_sources import FileSource
from epochfence.engine.file.decider import Decider
from epochfence.log.file.messages import EventToAppend
from epochfence.log.kafka.propagation import wait_until_propagated
from epochfence.operations.backing_up.live_logs import LiveFile
from epochfence.operations.backing_up.run import back_up
from epochfence.protocol.admission import Parameters
from epochfence.system.clock import wall_clock_ms

HISTORY_EVENTS = 20_000
MINUTE_EVENTS = 6_000
POINTS = 1_440
POINT_EVENTS = 70
LARGE_POINT_EVENTS = 5_000
_LAG_CALLS = 500
_HEAD = ["time, s", "CPU, s", "peak MB", "requests"]


class Cost(NamedTuple):
    wall_s: float
    cpu_s: float
    peak_mb: float
    requests: int
    ended_at_ms: int


def measure(*arguments: str) -> Cost:
    return Cost(*json_from("bench.processor.backups", *arguments))


def _summarize(costs: Sequence[Cost]) -> list[Cell]:
    wall_s, cpu_s, peak_mb, requests, _ = zip(*costs, strict=True)
    return [figure(wall_s), figure(cpu_s), figure(peak_mb), max(requests)]


@contextmanager
def _servers() -> Iterator[tuple[str, Path, seaweed.Seaweed]]:
    with broker() as (bootstrap, directory):
        (directory / "seaweed").mkdir()
        with seaweed.serving(directory / "seaweed") as server:
            yield bootstrap, directory, server


def measure_runs(stage: Stage, directory: Path, url: str, rounds: int, scale: int) -> tuple[list[list[Cell]], float]:
    """Return a row for each length of the history, and the longest time until a point was visible."""
    sent = records(SMALL, sys.maxsize, stage.partitions, wall_clock_ms(), _LAG_CALLS)
    store, processor = BucketStore(url), ours(1)
    rows: list[list[Cell]] = []
    total, delay_s = 0, 0.0
    with running(processor.name, processor.command(stage, directory), directory, 1, processor.environment) as process:

        def add_and_back_up(events: int) -> Cost:
            begin = stage.ends("decisions")
            stage.fill(islice(sent, events), _LAG_CALLS)
            wait_until_decided(stage, process, events, begin)
            return measure("backup", url, *stage.where)

        for history in (HISTORY_EVENTS // scale, 10 * HISTORY_EVENTS // scale):
            add_and_back_up(history - total)
            costs = []
            for _ in range(rounds):
                costs.append(add_and_back_up(MINUTE_EVENTS // scale))
                point = read_point(store, next(iter_point_numbers(store)))
                delay_s = max(delay_s, (costs[-1].ended_at_ms - point.time_ms) / 1000)
            total = history + rounds * MINUTE_EVENTS // scale
            rows.append([f"a run after {history:,} events", *_summarize(costs)])
    return rows, delay_s


def write_points(path: Path, prefix: str, url: str, points: int, point_events: int) -> None:
    sent = records(SMALL, points * point_events, start_ms=wall_clock_ms(), lag_calls=point_events)
    store = BucketStore(url)
    with closing(Decider(path, prefix, Parameters(), None)) as decider:
        while batch := [EventToAppend(0, one.input, one.key, one.value) for one in islice(sent, point_events)]:
            decider.decide(batch)
            with closing(LiveFile(path)) as source:
                back_up(source, store)


def _empty_topics(stage: Stage) -> None:
    topics = {name for name in stage.admin.list_topics(timeout=60).topics if name.startswith(stage.prefix)}
    for future in stage.admin.delete_topics(list(topics)).values():
        future.result(60)
    wait_until_propagated(lambda: not topics & stage.admin.list_topics(timeout=60).topics.keys())
    stage.make_topics()


def _restore(stage: Stage, location: str, events: int, open_calls: int) -> Cost:
    """The import adds a decision for each call that it escalates."""
    cost = measure("import", location, *stage.where)
    if not events <= (restored := stage.ends("decisions")) <= events + open_calls:
        raise SystemExit(f"the import has restored {restored:,} of {events:,} decisions")
    return cost


def section(rounds: int, few: bool) -> str:
    """For the page."""
    scale = 10 if few else 1
    points, busy = POINTS // scale, [machine.busy_share()]
    events = points * POINT_EVENTS
    with _servers() as (bootstrap, directory, server):
        rows, delay_s = measure_runs(new_stage("backup", bootstrap), directory, server.create_url(), rounds, scale)
        stage, url = new_stage("restore", bootstrap), server.create_url()
        write_points(directory / "log", stage.prefix, url, points, POINT_EVENTS)
        export(FileSource(directory / "log"), directory / "export")
        from_export = _restore(stage, str(directory / "export"), events, POINT_EVENTS)
        _empty_topics(stage)
        from_points = _restore(stage, url, events, POINT_EVENTS)
    rows.append([f"`import` of {events:,} events from one export", *_summarize([from_export])])
    rows.append([f"the same from {points:,} points", *_summarize([from_points])])
    notes = [
        f"{count(rounds, 'run')} of {MINUTE_EVENTS // scale:,} new events each.",
        f"A point was visible within {cell(delay_s)} s, so `--every 1m` loses at most {60 + delay_s:.0f} s of calls.",
        machine.conditions(busy, if_busy="so the times are too long"),
    ]
    return f"{table(['command', *_HEAD], rows)}\n{' '.join(notes)}"


def million_section(rounds: int, few: bool) -> str:
    """For the page. It takes longer than the other section."""
    points, busy = 2 if few else 200, [machine.busy_share()]
    with _servers() as (bootstrap, directory, server):
        stage, url = new_stage("restore", bootstrap), server.create_url()
        write_points(directory / "log", stage.prefix, url, points, LARGE_POINT_EVENTS)
        events = points * LARGE_POINT_EVENTS
        row = [f"`import` of {events:,} events", *_summarize([_restore(stage, url, events, LARGE_POINT_EVENTS)])]
    conditions = machine.conditions(busy, if_busy="so the time is too long")
    return f"{table(['command', *_HEAD], [row])}\n{count(points, 'point')}. {conditions}"


def main() -> None:
    """Run the subcommand in the arguments, and print its `Cost`."""
    import obstore.store  # noqa: F401 - a start is not counted

    from epochfence.cli import backup  # noqa: F401
    from epochfence.cli import main as command_line

    requests: list[None] = []

    def counted(method: Callable[..., Any]) -> Callable[..., Any]:
        def request(*arguments: Any) -> Any:
            requests.append(None)
            return method(*arguments)

        return request

    for name in ("list_names", "read", "create", "delete"):
        setattr(BucketStore, name, counted(getattr(BucketStore, name)))
    began_s, began_cpu_s, output = time.monotonic(), time.process_time(), sys.stdout
    with redirect_stdout(sys.stderr):
        try:
            command_line.main()
        except SystemExit as error:
            if error.code:
                raise
    wall_s, cpu_s = time.monotonic() - began_s, time.process_time() - began_cpu_s
    cpu_s += os.times().children_user + os.times().children_system  # the workers of `import`
    status = Path("/proc/self/status").read_text()
    peak_mb = int(status.partition("VmHWM:")[2].split()[0]) / 1000
    print(json.dumps(Cost(wall_s, cpu_s, peak_mb, len(requests), wall_clock_ms())), file=output)


if __name__ == "__main__":
    main()

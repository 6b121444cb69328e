"""How long partitions get no decision when a second process joins, is stopped, or is killed.

All programs begin with the same table, and have the same session timeout and transaction timeout. Kafka Streams also
has the heartbeat interval of a processor with standbys. A process is killed with and without uncommitted decisions. A
transaction that has only sent its offsets is not seen.

    python -m bench rebalance
"""

import os
import signal
import statistics
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from confluent_kafka import Producer
from confluent_kafka.admin import NewTopic

from bench.harness import machine, made_table
from bench.harness.contestants import Contestant, kafka_streams, ours
from bench.harness.probe import Probe, probing
from bench.harness.processes import Running, running
from bench.harness.report import Cell, count, table
from bench.harness.stage import Stage, broker, new_stage
from bench.harness.workload import SMALL, records
from epochfence.log.kafka.options import STANDBY_HEARTBEAT_MS, sender_config
from epochfence.log.kafka.reader import fetch_high_watermarks, fetch_stable_offsets
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.routing import partition_for_key
from epochfence.wire.schemas import INPUT_TOPICS

PLAIN, STANDBY, ON_DISK = "no standbys", "standbys", "standbys on disk"
STREAMS, STREAMS_STANDBY = "Kafka Streams", "Kafka Streams with a standby"
JOIN, SIGTERM, KILL, KILL_OPEN, KEPT = "join", "SIGTERM", "`kill -9`", "in a transaction", "kept partitions"
_SESSION_TIMEOUT_MS = 6_000
_STREAMS_COMMIT_MS = 10
_LONGEST_HEARTBEAT_S = 0.5
_SETTLE_S = 1.0
_BURST = 50
_LOOK_S = 0.05
_IDLE_SAMPLE_S = 0.5
_IDLE_CORES = 0.3
_WITHIN_S = 120.0

Stalls = dict[str, list[float]]
"""By column of the table: the seconds in each round."""


class Case(NamedTuple):
    """A row of the table."""

    program: str
    calls: int
    events: tuple[str, ...] = (SIGTERM,)
    are_open: bool = False
    events_per_s: int = 0


CASES = (
    Case(STANDBY, 1_000_000, (SIGTERM, KILL, KILL_OPEN)),
    Case(STREAMS_STANDBY, 1_000_000, (SIGTERM, KILL)),
    Case(STANDBY, 100_000),
    Case(ON_DISK, 1_000_000),
    Case(ON_DISK, 100_000),
    Case(STANDBY, 1_000_000, events_per_s=5_000),
    Case(STANDBY, 100_000, are_open=True),
    Case(PLAIN, 1_000_000),
)


class Program(NamedTuple):
    """A program on a stage that has its table, and a call of each partition to ask about."""

    who: Contestant
    stage: Stage
    call_ids: Mapping[int, str] = {}


def prepare(case: Case, closed: list[made_table.Row], bootstrap: str, directory: Path) -> Program:
    """Write the case's table to a new stage. `closed` has enough rows of closed calls."""
    stage = new_stage("rebalance", bootstrap)
    rows = closed[: case.calls]
    if case.are_open:
        rows = list(made_table.rows(case.calls, closed=False, body_bytes=SMALL.body_bytes))
    who = _prepare_streams(stage, rows) if case.program == STREAMS_STANDBY else _prepare(case, stage, rows, directory)
    # Each partition is asked about the call that is loaded last.
    return Program(who, stage, {partition_for_key(key, stage.partitions): key.decode() for key, _ in rows})


def _prepare(case: Case, stage: Stage, rows: list[made_table.Row], directory: Path) -> Contestant:
    made_table.write_rows(stage, "epoch-table", rows)
    made_table.seal(stage)
    environment = {
        "EPOCHFENCE_SESSION_TIMEOUT_MS": str(_SESSION_TIMEOUT_MS),
        "EPOCHFENCE_TRANSACTION_TIMEOUT_MS": str(stage.settings.transaction_timeout_ms),
        "EPOCHFENCE_WATCHDOG_GRACE_MS": "3600000",  # only the probe may write to `timeouts`
    }
    if case.program in (STANDBY, ON_DISK):
        environment["EPOCHFENCE_STANDBY"] = "true"
    if case.program == ON_DISK:
        environment["EPOCHFENCE_STORE_DIRECTORY"] = str(directory / "stores")
    return as_worker(ours(1), environment)


def as_worker(who: Contestant, environment: dict[str, str]) -> Contestant:
    """A worker without a parent. It has the slot with the name of its directory."""

    def command(stage: Stage, directory: Path) -> list[str]:
        options = ["--slot", directory.name, "--worker", "0", "--metrics-address", "", *stage.where]
        return [sys.executable, "-m", "epochfence", "run", *options]

    return replace(who, command=command, environment=who.environment | environment)


def _prepare_streams(stage: Stage, rows: list[made_table.Row]) -> Contestant:
    changelog = "streams-epoch-table-changelog"
    topic = NewTopic(stage.prefix + changelog, stage.partitions, config={"cleanup.policy": "compact"})
    stage.admin.create_topics([topic])[topic.topic].result(_WITHIN_S)
    made_table.write_rows(stage, changelog, rows)
    timeouts = {
        "consumer.session.timeout.ms": _SESSION_TIMEOUT_MS,
        "producer.transaction.timeout.ms": stage.settings.transaction_timeout_ms,
    }
    return kafka_streams(1, _STREAMS_COMMIT_MS, overrides=streams_group(stage, standby=True) | timeouts)


def streams_group(stage: Stage, *, standby: bool) -> dict[str, object]:
    """The settings with which several processes of Kafka Streams share a stage."""
    return {
        "application.id": f"{stage.prefix}streams",
        "num.standby.replicas": int(standby),
        "consumer.heartbeat.interval.ms": STANDBY_HEARTBEAT_MS,
        # Otherwise a new process warms up first, and gets its partitions after a minute at the earliest.
        "acceptable.recovery.lag": 2**63 - 1,
    }


def measure(case: Case, program: Program, directory: Path, rounds: int) -> Stalls:
    """One table and one staying process serve all rounds. Raises WrongRunError if a decision is wrong."""
    stage, home = program.stage, directory / program.stage.prefix
    stalls: Stalls = defaultdict(list)
    load = _loading(stage, case.events_per_s) if case.events_per_s else nullcontext()
    with start(program, home / "a") as staying, probing(stage, program.call_ids) as probe, load:
        _wait_for_owners(probe, stage, staying)
        for number in range(rounds):
            kept = []
            for event in case.events:
                probe.take_stalls_s()
                with start(program, home / "b") as guest:
                    joined = _wait_for_owners(probe, stage, staying, guest)
                    moved = guest.partitions()
                    if not case.events_per_s:
                        wait_until_idle(guest)
                    # A process learns of a rebalance by a heartbeat. The rounds are spread evenly over its interval.
                    time.sleep(_SETTLE_S + _LONGEST_HEARTBEAT_S * (number + 0.5) / rounds)
                    probe.take_stalls_s()
                    if event == SIGTERM:
                        os.kill(guest.pids[0], signal.SIGTERM)
                    else:
                        _kill(guest, stage, with_open_decisions=event == KILL_OPEN)
                    left = _wait_for_owners(probe, stage, staying)
                stalls[event].append(max(left[partition] for partition in moved))
                stalls[JOIN].append(max(joined[partition] for partition in moved))
                kept += [found[partition] for found in (joined, left) for partition in found.keys() - moved]
            stalls[KEPT].append(max(kept))
    return stalls


def start(program: Program, directory: Path, *, readies: int = 1) -> AbstractContextManager[Running]:
    directory.mkdir(parents=True, exist_ok=True)
    who = program.who
    return running(who.name, who.command(program.stage, directory), directory, readies, who.environment)


def wait_until_shared(stage: Stage, *processes: Running) -> None:
    def is_shared() -> bool:
        shares = [process.partitions() for process in processes]
        return len(set().union(*shares)) == stage.partitions == len(shares) * max(map(len, shares))

    _wait_until(is_shared, processes[0])


def _wait_for_owners(probe: Probe, stage: Stage, *processes: Running) -> dict[int, float]:
    """Wait until they share the partitions evenly, and each partition has answered since. Returns the stalls."""
    wait_until_shared(stage, *processes)
    shared_at_s = time.monotonic()
    _wait_until(lambda: probe.has_answers_after(shared_at_s), processes[0])
    return probe.take_stalls_s()


def wait_until_idle(process: Running) -> None:
    """A standby goes on loading after its process is ready."""

    def is_idle() -> bool:
        before_s = process.cpu_s() or 0.0
        time.sleep(_IDLE_SAMPLE_S)
        return (process.cpu_s() or 0.0) - before_s < _IDLE_CORES * _IDLE_SAMPLE_S

    _wait_until(is_idle, process)


def _kill(process: Running, stage: Stage, *, with_open_decisions: bool) -> None:
    own = sorted(process.partitions())
    topics = [stage.prefix + "decisions"]

    def is_open() -> bool:
        return fetch_high_watermarks(stage.admin, topics, own) != fetch_stable_offsets(stage.admin, topics, own)

    def freeze_if_fitting() -> bool:
        os.kill(process.pids[0], signal.SIGSTOP)
        for _ in range(2):
            time.sleep(_LOOK_S / 5)  # for the requests and markers that are on their way
            if is_open() != with_open_decisions:
                os.kill(process.pids[0], signal.SIGCONT)
                return False
        return True

    _wait_until(freeze_if_fitting, process)
    os.kill(process.pids[0], signal.SIGKILL)


def _wait_until(condition: Callable[[], bool], process: Running) -> None:
    deadline_s = time.monotonic() + _WITHIN_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise SystemExit(f"the rebalance of {process.name} does not end: {process.last_words()}")
        time.sleep(_LOOK_S)


@contextmanager
def _loading(stage: Stage, events_per_s: int) -> Iterator[None]:
    """Send the small events at this rate, except to `timeouts`, where the probe counts the offsets."""
    over = threading.Event()

    def send() -> None:
        producer, began_s = Producer(sender_config(stage.settings, stage.bootstrap)), time.monotonic()
        endless = records(SMALL, sys.maxsize, stage.partitions, wall_clock_ms())
        for number, sent in enumerate(sent for sent in endless if INPUT_TOPICS[sent.input] != "timeouts"):
            producer.produce(stage.prefix + INPUT_TOPICS[sent.input], sent.value, sent.key, sent.partition)
            producer.poll(0)
            if number % _BURST == 0 and over.wait(began_s + number / events_per_s - time.monotonic()):
                break
        producer.flush()

    with ThreadPoolExecutor(1) as thread:
        sending = thread.submit(send)
        try:
            yield
        finally:
            over.set()
        sending.result()


def section(rounds: int, few: bool) -> str:
    """For the page."""
    cases = [case._replace(calls=case.calls // 1_000) if few else case for case in CASES]
    closed = list(made_table.rows(cases[0].calls, closed=True, body_bytes=SMALL.body_bytes))
    measured, busy_shares = {}, []
    with broker() as (bootstrap, directory):
        for case in cases:
            program = prepare(case, closed, bootstrap, directory)
            busy_shares.append(machine.busy_share())
            measured[case] = stalls = measure(case, program, directory, rounds)
            print(case, {name: [round(s, 2) for s in own] for name, own in stalls.items()}, flush=True)
    conditions = machine.conditions(busy_shares, if_busy="which lengthens these times")
    return f"{render(measured)}\nMedians of {count(rounds, 'round')}. {conditions}"


def render(measured: Mapping[Case, Stalls]) -> str:
    """A join of Kafka Streams has no figure, because its defaults would avoid that stall."""
    columns = (SIGTERM, JOIN, KILL, KILL_OPEN, KEPT)
    rows: list[list[Cell]] = []
    for case, stalls in measured.items():
        shown = {**stalls, JOIN: []} if case.program == STREAMS_STANDBY else stalls
        medians = [f"{statistics.median(shown[column]):.2f}" if shown.get(column) else None for column in columns]
        load = f", {case.events_per_s:,} events/s" if case.events_per_s else ""
        rows.append([case.program, f"{case.calls:,}{' open' if case.are_open else ''}{load}", *medians])
    return table(["program", "calls", *(f"{column}, s" for column in columns)], rows)

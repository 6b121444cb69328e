"""How long partitions get no decision when a second process joins, is stopped, or is killed.

All programs begin with the same table, and have the same session timeout and transaction timeout. Kafka Streams also
has the processor's heartbeat interval. A process is killed while it has no uncommitted decisions, because an open
transaction makes each program wait for the broker's timer, which adds up to ten seconds by chance. A transaction that
has only sent its offsets is not seen.

    python -m bench rebalance
"""

import os
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from confluent_kafka.admin import NewTopic

from bench.harness import machine, made_table
from bench.harness.contestants import Contestant, kafka_streams, ours, released
from bench.harness.probe import Probe, probing
from bench.harness.processes import Running, running
from bench.harness.report import Cell, count, figure, table
from bench.harness.stage import Stage, broker, new_stage
from epochfence.log.kafka.options import processor_consumer_config
from epochfence.wire.routing import partition_for_key

_CALLS = 1_000_000
_STREAMS = "Kafka Streams"
_STREAMS_COMMIT_MS = 10
_JOIN, _SIGTERM, _KILL, _KEPT = "join", "SIGTERM", "`kill -9`", "kept partitions"
_LONGEST_HEARTBEAT_S = 3.0
_LOOK_S = 0.05
_IDLE_SAMPLE_S = 0.5
_IDLE_CORES = 0.3
_WITHIN_S = 120.0

Stalls = dict[str, list[float]]
"""By column of the table: the seconds in each round."""


class Program(NamedTuple):
    """A program on a stage that has its table."""

    who: Contestant
    stage: Stage


def processor(who: Contestant, stage: Stage, rows: list[made_table.Row]) -> Program:
    """This version or a release, with the default timeouts. A process has the slot with the name of its directory."""
    made_table.write_rows(stage, "epoch-table", rows)
    made_table.seal(stage)

    def command(stage: Stage, directory: Path) -> list[str]:
        options = ["--slot", directory.name, "--worker", "0", "--metrics-address", "", *stage.where]
        return [sys.executable, "-m", "epochfence", "run", *options]

    timeouts = {
        "EPOCHFENCE_SESSION_TIMEOUT_MS": str(stage.settings.session_timeout_ms),
        "EPOCHFENCE_TRANSACTION_TIMEOUT_MS": str(stage.settings.transaction_timeout_ms),
    }
    return Program(replace(who, command=command, environment=who.environment | timeouts), stage)


def streams(standbys: int, stage: Stage, rows: list[made_table.Row]) -> Program:
    """Kafka Streams, with the rows in the changelog of its store."""
    changelog = "streams-epoch-table-changelog"
    topic = NewTopic(stage.prefix + changelog, stage.partitions, config={"cleanup.policy": "compact"})
    stage.admin.create_topics([topic])[topic.topic].result(_WITHIN_S)
    made_table.write_rows(stage, changelog, rows)
    consumer = processor_consumer_config(stage.settings, stage.bootstrap, "")
    overrides = {
        "application.id": f"{stage.prefix}streams",
        "num.standby.replicas": standbys,
        "consumer.session.timeout.ms": consumer["session.timeout.ms"],
        "consumer.heartbeat.interval.ms": consumer["heartbeat.interval.ms"],
        "producer.transaction.timeout.ms": stage.settings.transaction_timeout_ms,
        # Otherwise a new process warms up first, and gets its partitions after a minute at the earliest.
        "acceptable.recovery.lag": 2**63 - 1,
    }
    name = f"{_STREAMS}, {'with a' if standbys else 'no'} standby"
    return Program(replace(kafka_streams(1, _STREAMS_COMMIT_MS, overrides=overrides), name=name), stage)


def measure(program: Program, call_ids: Mapping[int, str], directory: Path, rounds: int) -> Stalls:
    """One table and one staying process serve all rounds. Raises WrongRunError if a decision is wrong."""
    stage = program.stage
    stalls: Stalls = defaultdict(list)
    with _start(program, directory / "a") as staying, probing(stage, call_ids) as probe:
        _wait_for_owners(probe, stage, staying)
        for number in range(rounds):
            kept = []
            for event in (_SIGTERM, _KILL):
                probe.take_stalls_s()
                with _start(program, directory / "b") as guest:
                    joined = _wait_for_owners(probe, stage, staying, guest)
                    moved = guest.partitions()
                    _wait_until_idle(guest)
                    # A process learns of a rebalance by a heartbeat. The rounds are spread evenly over its interval.
                    time.sleep(_LONGEST_HEARTBEAT_S * (number + 0.5) / rounds)
                    probe.take_stalls_s()
                    if event == _KILL:
                        _kill_without_open_decisions(guest, stage)
                    else:
                        os.kill(guest.pids[0], signal.SIGTERM)
                    left = _wait_for_owners(probe, stage, staying)
                stalls[event].append(max(left[partition] for partition in moved))
                stalls[_JOIN].append(max(joined[partition] for partition in moved))
                kept += [found[partition] for found in (joined, left) for partition in found.keys() - moved]
            stalls[_KEPT].append(max(kept))
    return stalls


def _start(program: Program, directory: Path) -> AbstractContextManager[Running]:
    directory.mkdir(parents=True, exist_ok=True)
    who = program.who
    return running(who.name, who.command(program.stage, directory), directory, 1, who.environment)


def _wait_for_owners(probe: Probe, stage: Stage, *processes: Running) -> dict[int, float]:
    """Wait until they share the partitions evenly, and each partition has answered since. Returns the stalls."""

    def is_shared() -> bool:
        shares = [process.partitions() for process in processes]
        return len(set().union(*shares)) == stage.partitions == len(shares) * max(map(len, shares))

    _wait_until(is_shared, processes[0])
    shared_at_s = time.monotonic()
    _wait_until(lambda: probe.has_answers_after(shared_at_s), processes[0])
    return probe.take_stalls_s()


def _wait_until_idle(process: Running) -> None:
    """A standby goes on loading after its process is ready."""

    def is_idle() -> bool:
        before_s = process.cpu_s() or 0.0
        time.sleep(_IDLE_SAMPLE_S)
        return (process.cpu_s() or 0.0) - before_s < _IDLE_CORES * _IDLE_SAMPLE_S

    _wait_until(is_idle, process)


def _kill_without_open_decisions(process: Running, stage: Stage) -> None:
    def freeze_unless_open() -> bool:
        os.kill(process.pids[0], signal.SIGSTOP)
        time.sleep(_LOOK_S / 5)  # for the requests that are on their way
        is_open = stage.has_open_transaction("decisions")
        if is_open:
            os.kill(process.pids[0], signal.SIGCONT)
        return not is_open

    _wait_until(freeze_unless_open, process)
    os.kill(process.pids[0], signal.SIGKILL)


def _wait_until(condition: Callable[[], bool], process: Running) -> None:
    deadline_s = time.monotonic() + _WITHIN_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise SystemExit(f"the rebalance of {process.name} does not end: {process.last_words()}")
        time.sleep(_LOOK_S)


def section(rounds: int, few: bool) -> str:
    """For the page."""
    rows = list(made_table.rows(1_000 if few else _CALLS, closed=True, body_bytes=64))
    measured, busy_shares = {}, []
    with broker() as (bootstrap, directory):
        programs = [processor(who, new_stage("rebalance", bootstrap), rows) for who in (ours(1), released(1))]
        programs += [streams(standbys, new_stage("rebalance", bootstrap), rows) for standbys in (0, 1)]
        # Each partition is asked about the call that is loaded last.
        call_ids = {partition_for_key(key, programs[0].stage.partitions): key.decode() for key, _ in rows}
        for program in programs:
            busy_shares.append(machine.busy_share())
            measured[program.who.name] = stalls = measure(program, call_ids, directory / program.stage.prefix, rounds)
            print(program.who.name, {name: [round(s, 2) for s in own] for name, own in stalls.items()}, flush=True)
        busy_shares.append(machine.busy_share())
    conditions = machine.conditions(busy_shares, if_busy="which lengthens these times")
    return f"{render(measured)}\n{count(rounds, 'round')} with {len(rows):,} closed calls in the table. {conditions}"


def render(measured: Mapping[str, Stalls]) -> str:
    """A join of Kafka Streams has no figure, because its defaults would avoid that stall."""
    columns = (_SIGTERM, _KILL, _JOIN, _KEPT)
    rows: list[list[Cell]] = []
    for name, stalls in measured.items():
        shown = {**stalls, _JOIN: []} if name.startswith(_STREAMS) else stalls
        rows.append([name, *(figure(shown[column]) for column in columns)])
    return table(["program", *(f"{column}, s" for column in columns)], rows)

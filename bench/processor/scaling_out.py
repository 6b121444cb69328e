"""The publisher of `outcomes`, its shards and `import`, each beside the previous release.

The release decides each log, so that both versions can read it. Only the first log was used for tuning. The second has
the labels and ledgers of `@fenced`, and rollbacks, whose undos the shards must forward.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from bench.harness import beside_release, machine
from bench.harness.backlog import WrongRunError
from bench.harness.contestants import ours
from bench.harness.earlier_release import RELEASE, compiled_package
from bench.harness.processes import ROOT, running
from bench.harness.report import Cell, count, figure, table
from bench.harness.stage import Stage, broker, new_stage
from bench.harness.watching import wait_until_decided
from bench.harness.workload import FENCED, SMALL, Mix, Sent, records
from epochfence.log.kafka.propagation import wait_until_propagated
from epochfence.log.topics import INPUT_TOPICS, OUTCOMES, PUBLISHED_TOPICS
from epochfence.protocol.events import Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause, Orphans, Policy, Reason, Verdict
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.call_names import NO_RUNNER, to_undo_id
from epochfence.wire.codec import encode_event
from epochfence.wire.routing import partition_for_key

EVENTS = 200_000
SHARDS = 4
MIXES = {"small events": SMALL, "fenced calls with rollbacks": FENCED}
_ROLLED_BACK_ONE_IN = 50


def _roll_back(call_ids: list[str], partitions: int) -> Iterator[Sent]:
    """Open an undo call for each, and then ask for the undos."""
    undo_ids, now_ms = list(map(to_undo_id, call_ids)), wall_clock_ms()
    terms = 30_000, Policy.COMPENSATE, Orphans.COMPENSATE, 8, NO_RUNNER, "agent", now_ms
    calls = [ToolCall(f"{one}/open", one, "reserve_seat", b"{}", "", *terms) for one in undo_ids]
    timeouts = [Timeout(f"{one}/ask", one, 1, None, Cause.CANCELLED, "agent", now_ms) for one in undo_ids]
    for topic, events, verdict in (("tool-calls", calls, Verdict.OPEN), ("timeouts", timeouts, Verdict.FENCE)):
        for event in events:
            key, expected = event.call_id.encode(), (verdict, Reason.NONE)
            yield Sent(
                0, INPUT_TOPICS.index(topic), partition_for_key(key, partitions), key, encode_event(event), expected
            )


def _decide_log(stage: Stage, mix: Mix, events: int, directory: Path) -> int:
    """Return the number of decisions."""
    sent = list(records(mix, events, stage.partitions, wall_clock_ms()))
    total = stage.fill(sent)
    if mix.is_fenced:
        results = (one for one in sent if INPUT_TOPICS[one.input] == "results" and one.expected[0] is Verdict.COMMIT)
        call_ids = [one.key.decode() for one in results][::_ROLLED_BACK_ONE_IN]
        total += stage.fill(_roll_back(call_ids, stage.partitions), lag_calls=max(1, len(call_ids)))
    processor = ours(1)
    environment = {**processor.environment, "PYTHONPATH": str(compiled_package())}
    with running(processor.name, processor.command(stage, directory), directory, 1, environment) as process:
        wait_until_decided(stage, process, total, 0)
    return total


def _run_at_once(package: Path, commands: list[list[str]]) -> list[float]:
    """Run subcommands, and return the CPU seconds of each, with its children."""
    with ExitStack() as stack:
        output = stack.enter_context(tempfile.TemporaryFile())
        start = partial(
            subprocess.Popen, env=beside_release.environment(package), stdout=output, stderr=output, cwd=ROOT
        )
        processes = [stack.enter_context(start([sys.executable, "-m", "epochfence", *words])) for words in commands]
        ends = [os.wait4(process.pid, 0) for process in processes]
        if any(status for _, status, _ in ends):
            output.seek(0)
            raise SystemExit(f"`epochfence {commands[0][0]}` has failed: {output.read().decode()[-2_000:]}")
    return [usage.ru_utime + usage.ru_stime for _, _, usage in ends]


def _delete_topics(stage: Stage, names: tuple[str, ...] | None = None) -> None:
    """By default, all of the stage's."""
    topics = {name for name in stage.admin.list_topics(timeout=60).topics if name.startswith(stage.prefix)}
    topics = {topic for topic in topics if names is None or topic.removeprefix(stage.prefix) in names}
    for future in stage.admin.delete_topics(list(topics)).values():
        future.result(60)
    wait_until_propagated(lambda: not topics & stage.admin.list_topics(timeout=60).topics.keys())


def _publish(stage: Stage, package: Path, shards: int) -> tuple[float, dict[bytes | None, str]]:
    """Return the CPU seconds of the busiest shard, less those of a run with nothing to do, and the outcomes."""
    with tempfile.TemporaryDirectory() as folder:
        commands = [["publish", "--once", "--state", f"{folder}/{index}", *stage.where] for index in range(shards)]
        if shards > 1:
            commands = [[*command, "--shard", f"{index}/{shards}"] for index, command in enumerate(commands)]
        full, idle = _run_at_once(package, commands), _run_at_once(package, commands)
    outcomes = {message.key(): json.loads(message.value() or b"")["outcome"] for message in stage.committed(OUTCOMES)}
    _delete_topics(stage, PUBLISHED_TOPICS)
    return max(full) - sum(idle) / shards, outcomes


def _measure_publishers(stage: Stage, name: str, decisions: int, rounds: int) -> list[list[Cell]]:
    expected: dict[bytes | None, str] = {}
    shares = []

    def publish(package: Path, shards: int) -> float:
        cpu_s, outcomes = _publish(stage, package, shards)
        expected.update({} if expected else outcomes)
        if outcomes != expected:
            raise WrongRunError(f"{count(shards, 'shard')} of {package} wrote other outcomes than the first run")
        return cpu_s / decisions * 1e6

    def measure(package: Path) -> dict[str, float]:
        cpu_us = publish(package, 1)
        if package == beside_release.THIS_PACKAGE:
            shard_cpu_us = publish(package, SHARDS)
            shares.append((shard_cpu_us, shard_cpu_us / cpu_us))
        return {f"{name}, one publisher": cpu_us}

    rows = [beside_release.row(*item) for item in beside_release.alternate(measure, rounds).items()]
    return [*rows, [f"{name}, the busiest of {SHARDS} shards", None, *map(figure, zip(*shares, strict=True))]]


def shards_section(rounds: int, few: bool) -> str:
    """For the page."""
    events, busy = EVENTS // (10 if few else 1), [machine.busy_share()]
    rows = []
    with broker() as (bootstrap, directory):
        for name, mix in MIXES.items():
            stage = new_stage("shards", bootstrap)
            rows += _measure_publishers(stage, name, _decide_log(stage, mix, events, directory), rounds)
    head = ["CPU µs/decision", RELEASE, beside_release.THIS_VERSION, "ratio"]
    conditions = machine.conditions(busy, if_busy="so trust only the ratios")
    return f"{table(head, rows)}\n{count(rounds, 'round')} of {events:,} events. {conditions}"


def _measure_import(stage: Stage, name: str, export: Path, package: Path) -> dict[str, float]:
    _delete_topics(stage)
    stage.make_topics()
    figures = {}
    with tempfile.TemporaryDirectory() as folder:
        targets = {"Kafka": stage.where, "a file": ["--log", f"file:{folder}/log", "--prefix", stage.prefix]}
        for target, where in targets.items():
            began_s = time.monotonic()
            (cpu_s,) = _run_at_once(package, [["import", str(export), *where]])
            figures[f"{name} to {target}, time"] = time.monotonic() - began_s
            figures[f"{name} to {target}, CPU"] = cpu_s
    return figures


def import_section(rounds: int, few: bool) -> str:
    """For the page."""
    events, busy = EVENTS // (10 if few else 1), [machine.busy_share()]
    rows = []
    with broker() as (bootstrap, directory):
        for name, mix in MIXES.items():
            stage = new_stage("import", bootstrap)
            export = directory / f"{stage.prefix}export"
            _decide_log(stage, mix, events, directory)
            _run_at_once(compiled_package(), [["audit", "export", str(export), *stage.where]])
            measured = beside_release.alternate(partial(_measure_import, stage, name, export), rounds)
            rows += [beside_release.row(*item) for item in measured.items()]
    if not machine.was_quiet(busy):
        rows = [row for row in rows if not str(row[0]).endswith(", time")]
    head = ["`import`, s", RELEASE, beside_release.THIS_VERSION, "ratio"]
    conditions = machine.conditions(busy, if_busy="so only CPU time is shown")
    return f"{table(head, rows)}\n{count(rounds, 'round')} of {events:,} events. {conditions}"

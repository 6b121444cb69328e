# ruff: noqa: E501
"""Engines with one thing wrong, on a real broker: each must be caught by the checker.

    python -m tests.chaos.mutants [NAME...] [--write]      acts them out, and says what the checker found
    python -m tests.chaos.mutants --run NAME POINT GATE --slot ...    is `epochfence run` with that mutant in the place of the code

Exit code 1 if a mutant was not caught, or if the engine as it is does not pass where its mutant fails.
"""

import argparse
import sys
import tempfile
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.chaos import table
from tests.chaos.stage import Keeper
from tests.support.independent.checker import Report, check
from tests.support.logs import builders
from tests.support.logs.load import pouring
from tests.support.mutants.swap import Mutant, in_place
from tests.support.processes.processor_process import RunningProcessor
from tests.support.programs.held_processor import HeldProcessor, run_held
from tests.support.servers.cluster import Cluster, provide, unique_prefix
from tests.support.servers.sandbox import Sandbox, until

WORKSHOP = Path(__file__).resolve().parents[2] / "var" / "chaos-mutants"
_WORKER = "epochfence.engine.process.worker"
_TRANSACTIONS = "epochfence.engine.kafka.transactions"
_RESTORE = "epochfence.engine.process.assignment"
_HISTORY = "epochfence.log.kafka.reader"
_MERGE = "epochfence.engine.merge"
LONG_MS = 60_000
"""A transaction that outlives a session."""
SILENT_S = 20.0
"""Longer than a slot takes that leaves, is fenced once, and starts again."""
ROUNDS = 4


def _edit(module: str, old: str, new: str) -> Mutant:
    return Mutant("", module, old, new, "checker")


Play = Callable[[Sandbox, "Make"], None]
Make = Callable[..., RunningProcessor]
"""Makes a processor that may have the mutant; its options are those of the sandbox's own."""


@dataclass(frozen=True)
class Broken:
    """An engine with one thing wrong: the edits that make it, and the play in which it shows."""

    what: str
    edits: tuple[Mutant, ...]
    play: Play
    settings: dict[str, int]
    merge_order: bool = False


# ---- plays --------------------------------------------------------------------------------------------------------


def refused_decisions(sandbox: Sandbox, make: Make) -> None:
    """The cluster refuses decisions while other partitions have fetched records"""
    somebody, processor = sandbox.transactional("somebody"), make(slot="main")
    somebody.begin_transaction()
    somebody.produce(sandbox.prefix + "results", b"taken back", b"1", 1)
    assert somebody.flush(30) == 0
    sandbox.send(builders.timeout(1, call_id=sandbox.call_id_in(1, "fetched and held")))
    sandbox.send(builders.call(call_id=sandbox.call_id_in(1, "decided"), occurred_at_ms=2**50))
    processor.start()
    sandbox.wait_decided(1, processor)
    sandbox.alter("decisions", "max.message.bytes", "100")
    sandbox.send(builders.call(call_id=sandbox.call_id_in(0, "refused"), occurred_at_ms=2**50))
    until(lambda: _aborts(processor) > 0, "it aborts")
    sandbox.alter("decisions", "max.message.bytes", "8388608")
    somebody.abort_transaction(30)
    _decides_what_it_can(sandbox, processor, 3)


def _aborts(processor: RunningProcessor) -> int:
    return processor.stderr.read_text("utf-8").count("deciding again from the last commit")


def refused_table(sandbox: Sandbox, make: Make) -> None:
    """The cluster refuses records of the epoch table, so transactions are aborted"""
    load, processor = sandbox.load(seed=4), make(slot="main")
    processor.start()
    processor.wait_ready()
    # One that does not know what became of an abort leaves, at any moment, and a new start settles it.
    keeper = Keeper(processor)
    with pouring(load, new_calls=12, pause_s=0.01):
        for _ in range(ROUNDS):
            before, ends = _aborts(processor), len(keeper.ends)
            sandbox.alter("epoch-table", "max.message.bytes", "100")
            until(lambda b=before, e=ends: _aborts(processor) > b + 2 or len(keeper.ends) > e, "it aborts", 90.0)  # type: ignore[misc]
            sandbox.alter("epoch-table", "max.message.bytes", "8388608")
            _decides_what_it_can(sandbox, None, sandbox.decided() + 200)
    _decides_what_it_can(sandbox, None, load.total)
    keeper.release()
    if processor.exit_code is None:
        processor.stop()


def zombie(sandbox: Sandbox, make: Make) -> None:
    """A worker stands still after its decisions, another one gets its partitions, and the first one continues."""
    sleeper, heir = make(slot="zombie", point="begin"), sandbox.processor(slot="heir")
    count = _put_to_sleep(sandbox, sleeper)
    heir.start()
    heir.wait_ready()
    sandbox.wait_decided(count, heir)
    _wake(sleeper)
    _goes_on(sandbox, heir, count)


def heir_of_an_open_transaction(sandbox: Sandbox, make: Make) -> None:
    """A worker stands still before its commit, and commits after another one has its partitions."""
    sleeper, heir = sandbox.held_processor("commit", slot="zombie"), make(slot="heir")
    count = _put_to_sleep(sandbox, sleeper)
    heir.start()
    waits = lambda: "waiting for the group's pending offsets" in heir.stderr.read_text("utf-8")  # noqa: E731
    until(lambda: bool(heir.readies()) or waits(), "it has restored, or waits for the pending offsets")
    if heir.readies():
        _decides_what_it_can(sandbox, heir, count, silence_s=3.0)
    _wake(sleeper)
    _goes_on(sandbox, heir, count)


def _put_to_sleep(sandbox: Sandbox, sleeper: RunningProcessor) -> int:
    """Returns how many inputs there are; of the last one the decision is made, and not committed."""
    assert isinstance(sleeper, HeldProcessor)
    load = sandbox.load(seed=3)
    sleeper.start()
    sleeper.wait_ready()
    load.wave(16)
    sandbox.wait_decided(load.total, sleeper)
    sleeper.hold()
    sandbox.send(builders.call(call_id="the last one that it has read", occurred_at_ms=2**50))
    until(sleeper.is_held, "it stands at its point")
    sleeper.suspend()
    return load.total + 1


def _wake(sleeper: RunningProcessor) -> None:
    """It goes on, notices, and leaves: by itself when it is fenced, else because it is told to."""
    assert isinstance(sleeper, HeldProcessor)
    sleeper.release()
    sleeper.resume()
    until(lambda: sleeper.exit_code is not None or len(sleeper.readies()) > 1, "the sleeper has noticed", 60.0)
    if sleeper.exit_code is None:
        sleeper.stop()


def _goes_on(sandbox: Sandbox, heir: RunningProcessor, count: int) -> None:
    sandbox.send(builders.call(call_id="when all is over", occurred_at_ms=2**50))
    # Count only sealed decisions. A duplicate from the zombie would end the wait early, and leave an event undecided.
    until(lambda: sandbox.sealed() > count or heir.exit_code is not None, "the last event is decided", 60.0)
    if heir.exit_code is None:
        heir.stop()


def backlog(sandbox: Sandbox, make: Make) -> None:
    """A backlog in which each result comes before its timeout."""
    names = [f"call-{number}" for number in range(60)]
    offsets = [sandbox.send(builders.call(call_id=name, occurred_at_ms=2**50)) for name in names]
    for name, offset in zip(names, offsets, strict=True):
        sandbox.send(builders.result(1, call_id=name, incarnation=offset))
    for name in names:
        sandbox.send(builders.timeout(1, call_id=name))
    processor = make(slot="main")
    processor.start()
    _decides_what_it_can(sandbox, processor, 3 * len(names))


def _decides_what_it_can(
    sandbox: Sandbox, processor: RunningProcessor | None, count: int, *, silence_s: float | None = None
) -> None:
    """A mutant may lose some, or end: then what it came to is looked at when nothing has come for a while.

    None for one that is kept running. Without `silence_s` this is the end of the play, and the processor is stopped.
    """
    with suppress(AssertionError):
        sandbox.wait_decided(count, processor, silence_s or SILENT_S)
    if silence_s is None and processor is not None and processor.exit_code is None:
        processor.stop()


# fmt: off
# ---- the mutants --------------------------------------------------------------------------------------------------

_ABORT_TASKS = """\
        for task in self._partitions.tasks.values():
            task.abort()
        self._partitions.mark_unverified(self._transactions.last_written_partitions)
        self._metrics.health.on_unverified(self._partitions.unverified)
        if aborts > 1:
            time.sleep(backoff_delay(aborts, _INITIAL_ABORT_BACKOFF_S, _MAX_ABORT_BACKOFF_S))
"""

BROKEN = {
    "stable-only": Broken(
        "a start reads only to the last stable offset",
        (
            _edit(_HISTORY, "isolation: IsolationLevel = IsolationLevel.READ_UNCOMMITTED", "isolation: IsolationLevel = IsolationLevel.READ_COMMITTED"),
            _edit(_RESTORE, "        positions = self._wait_for_group_offsets(partitions)\n", "        positions = {partition: GroupPosition((0, 0, 0, 0), None) for partition in partitions}\n"),
        ),
        heir_of_an_open_transaction,
        {"transaction_timeout_ms": LONG_MS},
    ),
    "no-rewind": Broken(
        "after an abort, partitions without decisions are not read again",
        (
            _edit(
                _WORKER,
                _ABORT_TASKS + "        self._rewind(self._partitions.tasks.values())\n",
                "        touched = [task for task in self._partitions.tasks.values() if task.next_offsets != task.committed_offsets]\n"
                + _ABORT_TASKS + "        self._rewind(touched)\n",
            ),
        ),
        refused_decisions,
        {},
    ),
    "no-group": Broken(
        "a commit without the group's generation",
        (
            # The poll after the early offsets would notice the lost partitions, and abort before the fault can show.
            _edit(_WORKER, "if is_drained and committer.can_send_offsets_early:", "if False:"),
            _edit(_TRANSACTIONS, "                self._producer.send_offsets_to_transaction(offsets, group_metadata, self._get_timeout_s())\n", "                self._producer.flush(self._get_timeout_s())\n"),
        ),
        zombie,
        {},
    ),
    "outside": Broken(
        "decisions outside the transaction",
        (
            _edit(
                _TRANSACTIONS,
                "        self._transactions.produce(self._decisions_topic, partition, key, value)\n",
                "        own = self._transactions\n"
                "        own.outside = getattr(own, 'outside', None) or Producer(\n"
                "            {'bootstrap.servers': own._config['bootstrap.servers'], 'linger.ms': 0}\n"
                "        )\n"
                "        own.outside.produce(self._decisions_topic, value, key, partition)\n"
                "        own.outside.flush()\n",
            ),
        ),
        refused_table,
        {},
    ),
    "one-by-one": Broken(
        "topics are read one after the other",
        (_edit(_MERGE, "queue = _select_earliest(active_queues)", "queue = active_queues[0]"),),
        backlog,
        {},
        merge_order=True,
    ),
}

# fmt: on


def act(broken: Broken, cluster: Cluster, mutant: str | None) -> Report:
    """Its play, with the mutant or with the engine as it is, and what the checker says."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="epochfence-mutant-")))
        sandbox = stack.enter_context(Sandbox(cluster, unique_prefix(), directory, **broken.settings))
        sandbox.apply()

        def make(*, slot: str, point: str | None = None) -> RunningProcessor:
            if mutant is None:
                return sandbox.held_processor(point, slot=slot) if point else sandbox.processor(slot=slot)
            return sandbox.mutated_processor(mutant, slot=slot, point=point)

        broken.play(sandbox, make)
        return check(cluster.bootstrap_servers, sandbox.prefix, merge_order=broken.merge_order)


def count_findings(report: Report) -> Counter[str]:
    """Void decisions count too. The seal makes them harmless, but only a delayed request excuses them, and none is."""
    return report.kinds() + Counter(void=report.counts["void decisions"])


def row(broken: Broken, sound: Report, mutated: Report) -> str:
    """One row of the table."""
    found = ", ".join(f"{kind} {count}" for kind, count in count_findings(mutated).most_common(4))
    unexpected = count_findings(sound).total()
    judged = f"**{unexpected} findings**" if unexpected else "nothing"
    return f"| {broken.what} | {(broken.play.__doc__ or '').rstrip('.')} | {judged} | {found or '**nothing**'} |"


def run_mutated(name: str, point: str, gate: str, options: list[str]) -> None:
    """`epochfence run` with the mutant, and held where that is asked for."""
    with ExitStack() as stack:
        for edit in BROKEN[name].edits:
            stack.enter_context(in_place(edit))
        run_held(point, gate, options)


def main() -> int:
    """0: each is caught, and the engine as it is passes."""
    if sys.argv[1:2] == ["--run"]:
        run_mutated(*sys.argv[2:5], sys.argv[5:])
        return 0
    parser = argparse.ArgumentParser(description="Mutated engines on a real broker.")
    parser.add_argument("names", nargs="*", help=f"which of {', '.join(BROKEN)}; none: all")
    parser.add_argument("--write", action="store_true", help="write the table to README.md here")
    options = parser.parse_args()
    rows, good = {}, True
    with provide(WORKSHOP) as cluster:
        for name in options.names or BROKEN:
            broken = BROKEN[name]
            sound, mutated = act(broken, cluster, None), act(broken, cluster, name)
            rows[broken.what] = row(broken, sound, mutated)
            good = good and not count_findings(sound) and bool(count_findings(mutated))
            print(rows[broken.what], flush=True)
            if options.write:
                table.write_mutants(rows, [broken.what for broken in BROKEN.values()])
            if count_findings(sound):
                print(sound)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())

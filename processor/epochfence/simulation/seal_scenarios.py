"""Fault schedules for the Kafka transaction model in seal_model.py.

A delayed EndTxn request can end its producer's *next* transaction halfway. The *seal* protocol must hide such partial
transactions from readers. Two kinds of scenario test that, and raise `WrongError` (a property is violated) or
`RefusedError` (recovery fails) otherwise:
- `LateEndTxnScenario` enumerates when the request arrives, and whether an abort or crash follows.
- `RebalanceScenario` randomly combines it with a rebalance between two *slots* (processor instances).
`SealRules` has a flag for each safeguard of the protocol. All are on, unless a test shows that one is needed.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import product
from random import Random
from typing import Any, NamedTuple

from epochfence.simulation.seal_checks import ReaderChecks
from epochfence.simulation.seal_model import (
    ALL_RULES,
    AbortableError,
    ModelCluster,
    ModelSlot,
    ProducerFencedError,
    RefusedError,
    SealRules,
    WrongError,
)

_MAX_REBALANCES = 20_000


class FaultSchedule(NamedTuple):
    """When the delayed EndTxn arrives and which fault follows. A step is the 0-based index of a request."""

    late_action: str  # "commit" or "abort"
    arrival_step: int  # the delayed request arrives just before this step
    marker_interval: int  # steps between the transaction markers that it triggers; 0 writes them all immediately
    write_order: str  # partition by partition ("up", "down"), or interleaved ("together")
    offsets_position: str  # whether the consumer offsets are sent "first" or "last"
    table_partitions: str  # the partitions whose state table is written: "" (neither), "0", or "01" (both)
    fault: str | None = None  # "abort" or "crash"
    fault_step: int = 0


def iter_schedules() -> Iterator[FaultSchedule]:
    """Yield every schedule for a transaction of five decisions."""
    variants = product(("commit", "abort"), ("up", "down", "together"), ("first", "last"), ("", "0", "01"))
    for action, order, offsets, tables in variants:
        # 12 requests: 2 register partitions, 5 write decisions, 2 checkpoints, 2 send the offsets, and 1 commits.
        # Each table adds 5. "together" registers all partitions in one request.
        step_count = 12 + 5 * len(tables) - (2 if order == "together" else 0)
        for arrival, interval in product(range(step_count), (0, 1, 3)):
            schedule = FaultSchedule(action, arrival, interval, order, offsets, tables)
            yield schedule
            for step in range(arrival, step_count):
                yield schedule._replace(fault="abort", fault_step=step)
                yield schedule._replace(fault="crash", fault_step=step)


class LateEndTxnScenario:
    """Runs one slot through several transactions, one of which is hit by the delayed EndTxn."""

    def __init__(
        self, schedule: FaultSchedule, rules: SealRules = ALL_RULES, *, verifies_partitions: bool = True
    ) -> None:
        self.schedule = schedule
        self.rules = rules
        self.cluster = ModelCluster(verifies_partitions=verifies_partitions)
        self.readers = ReaderChecks(self.cluster, rules)
        self.restart_processor()

    def restart_processor(self) -> None:
        self.slot = ModelSlot(self.cluster, self.rules)
        self.readers.check_slot_state(self.slot)

    def run(self) -> None:
        # Produce the EndTxn that gets delayed: a commit, or else the abort of a second, half-written transaction.
        self.run_transaction(input_counts=(1, 1), table_partitions="01")
        late_request = self.slot.epoch, self.schedule.late_action
        if self.schedule.late_action == "abort":
            self.run_transaction(input_counts=(1, 1), table_partitions="", fault=("abort", 5))
        # It arrives during this transaction, of 3 inputs in partition 0 and 2 in partition 1.
        fault = self.schedule.fault, self.schedule.fault_step
        self.run_transaction((3, 2), self.schedule.table_partitions, late_request, fault)
        # Damage may show only later, so keep working. Each restart checks the recovered state.
        self.run_transaction(input_counts=(1, 1), table_partitions="01")
        self.restart_processor()
        self.run_transaction(input_counts=(3, 1), table_partitions="")
        self.run_transaction(input_counts=(0, 0), table_partitions="01")  # only the deferred table writes
        self.restart_processor()

    def run_transaction(
        self,
        input_counts: tuple[int, int],  # for partitions 0 and 1
        table_partitions: str,
        late_request: tuple[int, str] | None = None,
        fault: tuple[str | None, int] = (None, 0),
    ) -> None:
        """Run one transaction, injecting `late_request` (producer epoch, action) and `fault` (kind, step)."""
        slot = self.slot
        writes = slot.prepare_writes(input_counts, table_partitions)
        steps = slot.plan_requests(writes, self.schedule.write_order, self.schedule.offsets_position)
        try:
            for step_index, step in enumerate(steps):
                if late_request is not None:
                    self._advance_late_request(step_index, *late_request)
                if fault == ("crash", step_index):
                    return self.restart_processor()
                if fault == ("abort", step_index):
                    raise AbortableError
                slot.send_request(*step)
                self.readers.poll()
        except AbortableError:
            try:
                slot.abort()
            except ProducerFencedError:
                return self.restart_processor()
        except ProducerFencedError:
            return self.restart_processor()
        return self.readers.check_slot_state(slot)

    def _advance_late_request(self, step: int, epoch: int, action: str) -> None:
        elapsed = step - self.schedule.arrival_step
        interval = self.schedule.marker_interval
        if elapsed == 0:
            try:
                self.cluster.end_transaction(self.slot.name, epoch, action, flush_markers=interval == 0)
            except ProducerFencedError:
                return
        elif elapsed > 0 and interval and elapsed % interval == 0:
            self.cluster.write_next_marker(self.slot.name)
        self.readers.poll()


class RebalanceScenario:
    """Slot a stalls mid-transaction, loses its partitions to slot b, and resumes, while a delayed commit arrives."""

    def __init__(self, seed: int, rules: SealRules = ALL_RULES) -> None:
        self.rng = Random(seed)
        self.rules = rules
        self.cluster = ModelCluster()
        self.readers = ReaderChecks(self.cluster, rules)
        self.trace: list[str] = []

    def run(self) -> None:
        """Interleave the two slots at random, then restart b and check its recovered state."""
        old_owner = ModelSlot(self.cluster, self.rules)
        for step in self._plan_transaction(old_owner, input_counts=(1, 1), table_partitions="01"):
            old_owner.send_request(*step)
        epoch = old_owner.epoch
        old_steps = self._plan_transaction(old_owner)
        rebalance_tick, late_commit_tick = (self.rng.randrange(len(old_steps) + 1) for _ in range(2))
        new_owner: ModelSlot | None = None
        new_steps: list[tuple[str, Any]] = []
        for tick in range(40):
            if tick == late_commit_tick:
                self._record("late", "commit")
                with suppress(ProducerFencedError):
                    self.cluster.end_transaction("a", epoch, "commit")
            if tick == rebalance_tick:
                self._record("moves", "to b")
                self.cluster.generation += 1
                new_owner = ModelSlot(self.cluster, self.rules, "b")
                new_steps = []
            if old_steps and (new_owner is None or self.rng.random() < 0.4):
                old_steps = self._run_next_step(old_owner, old_steps)
            elif new_owner is not None:
                new_steps = self._run_next_step(new_owner, new_steps or self._plan_transaction(new_owner))
                if not new_steps:
                    self.readers.check_slot_state(new_owner)
            self.readers.poll()
        self.readers.check_slot_state(ModelSlot(self.cluster, self.rules, "b"))

    def _plan_transaction(
        self, slot: ModelSlot, input_counts: tuple[int, int] | None = None, table_partitions: str | None = None
    ) -> list[Any]:
        rng = self.rng
        input_counts = input_counts or (rng.randrange(1, 4), rng.randrange(3))
        if table_partitions is None:
            table_partitions = rng.choice(("", "", "0", "01"))
        writes = slot.prepare_writes(input_counts, table_partitions)
        offsets_position = "both" if self.rules.offsets_first_and_last else rng.choice(("first", "last"))
        return slot.plan_requests(writes, rng.choice(("up", "down", "together")), offsets_position)

    def _run_next_step(self, slot: ModelSlot, steps: list[Any]) -> list[Any]:
        """Run the first step and return the remaining ones, or an empty list if the transaction aborts."""
        self._record(slot.name, *steps[0])
        try:
            slot.send_request(*steps[0])
            return steps[1:]
        except AbortableError:
            with suppress(ProducerFencedError):
                self.cluster.end_transaction(slot.name, slot.epoch, "abort")
        except ProducerFencedError:
            pass
        self._record(slot.name, "aborts")
        if slot.name == "b":
            slot.epoch = self.cluster.init_producer("b")
            slot.restore()
        return []

    def _record(self, *parts: Any) -> None:
        self.trace.append(" ".join(map(str, parts)))


def iter_failures(scenarios: Iterable[LateEndTxnScenario | RebalanceScenario]) -> Iterator[str]:
    for scenario in scenarios:
        try:
            scenario.run()
        except (WrongError, RefusedError) as error:
            yield str(error)


class SealExplorationResult(NamedTuple):
    """Counts of the schedules (`orders`) and rebalances (`races`) run. `broken` counts failures by message."""

    orders: int
    races: int
    complete: bool
    broken: dict[str, int]


def explore_seal(limit: int) -> SealExplorationResult:
    """Run at most `limit` evenly sampled schedules and at most `limit` random rebalances."""
    all_schedules = list(iter_schedules())
    schedules = all_schedules[:: math.ceil(len(all_schedules) / limit)]
    seeds = range(min(limit, _MAX_REBALANCES))
    violations = Counter(iter_failures(map(LateEndTxnScenario, schedules)))
    violations.update(iter_failures(map(RebalanceScenario, seeds)))
    return SealExplorationResult(len(schedules), len(seeds), len(schedules) == len(all_schedules), violations)

"""Fault schedules for the Kafka transaction model in seal_model.py.

A delayed EndTxn request can end its producer's *next* transaction halfway. The *seal* protocol must hide such partial
transactions from readers. Two kinds of scenario test that, and raise `WrongError` (a property is violated) or
`RefusedError` (recovery fails) otherwise:
- `LateEndTxnScenario` enumerates when the request arrives, and whether an abort or crash follows.
- `RebalanceScenario` randomly combines it with a rebalance between two *slots* (processor instances).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from random import Random
from typing import Any, NamedTuple

from epochfence.simulation.seal_model import (
    ALL,
    AbortableError,
    ModelCluster,
    ProducerFencedError,
    Readers,
    RefusedError,
    Rules,
    Slot,
    WrongError,
)

_RACES = 20_000


class ArrivalOrder(NamedTuple):
    """When the delayed EndTxn arrives and which fault follows. A step is the 0-based index of a request."""

    late: str
    """Either "commit" or "abort"."""
    at: int
    """The delayed request arrives just before this step."""
    marker_every: int
    """Steps between the transaction markers that it triggers, or 0 to write them all immediately."""
    order: str
    offsets: str
    tables: str
    """The partitions whose state table is written, one digit each."""
    fault: str | None = None
    """One of "abort", "crash" or None."""
    fault_at: int = 0


def every_order() -> Iterator[ArrivalOrder]:
    """Yield every schedule for a transaction of five decisions."""
    for late in ("commit", "abort"):
        for order in ("up", "down", "together"):
            for offsets in ("first", "last"):
                for tables in ("", "0", "01"):
                    # The number of requests in the transaction. "together" registers all partitions in one request.
                    steps = {"": 12, "0": 17, "01": 22}[tables] - 2 * (order == "together")
                    for at in range(steps):
                        for marker_every in (0, 1, 3):
                            yield ArrivalOrder(late, at, marker_every, order, offsets, tables)
                            for fault_at in range(at, steps):
                                yield ArrivalOrder(late, at, marker_every, order, offsets, tables, "abort", fault_at)
                                yield ArrivalOrder(late, at, marker_every, order, offsets, tables, "crash", fault_at)


class SlotHistory:
    """Runs one slot through several transactions, one of which is hit by the delayed EndTxn."""

    def __init__(self, order: ArrivalOrder, rules: Rules = ALL, *, verifies: bool = True) -> None:
        self.order = order
        self.rules = rules
        self.cluster = ModelCluster(verifies=verifies)
        self.readers = Readers(self.cluster, rules)
        self.start()

    def start(self) -> None:
        self.slot = Slot(self.cluster, self.rules)
        self.readers.compare(self.slot)

    def run(self) -> None:
        """Run the transaction with the late request, then more transactions and two restarts."""
        self.decide((1, 1), "01")
        held = self.slot.epoch, "commit"
        if self.order.late == "abort":
            held = self.slot.epoch, "abort"
            self.decide((1, 1), "", fault=("abort", 5))
        self.decide((3, 2), self.order.tables, held, (self.order.fault, self.order.fault_at))
        self.decide((1, 1), "01")
        self.start()
        self.decide((3, 1), "")
        self.decide((0, 0), "01")
        self.start()

    def decide(
        self,
        counts: tuple[int, int],
        tables: str,
        held: tuple[int, str] | None = None,
        fault: tuple[str | None, int] = (None, 0),
    ) -> None:
        """Run one transaction, injecting `late_request` (producer epoch, action) and `fault` (kind, step)."""
        slot = self.slot
        steps = slot.steps(slot.transaction(counts, tables), self.order.order, self.order.offsets)
        try:
            for number, step in enumerate(steps):
                if held is not None:
                    self._late(number, *held)
                if fault == ("crash", number):
                    return self.start()
                if fault == ("abort", number):
                    raise AbortableError
                slot.do(*step)
                self.readers.look()
        except AbortableError:
            try:
                slot.abort()
            except ProducerFencedError:
                return self.start()
        except ProducerFencedError:
            return self.start()
        return self.readers.compare(slot)

    def _late(self, step: int, epoch: int, how: str) -> None:
        after = step - self.order.at
        every = self.order.marker_every
        if after == 0:
            try:
                self.cluster.end(self.slot.name, epoch, how, at_once=every == 0)
            except ProducerFencedError:
                return
        elif after > 0 and every and after % every == 0:
            self.cluster.mark(self.slot.name)
        self.readers.look()


class Race:
    """Slot a stalls mid-transaction, loses its partitions to slot b, and resumes, while a delayed commit arrives."""

    def __init__(self, seed: int, rules: Rules = ALL) -> None:
        self.chance = Random(seed)
        self.rules = rules
        self.cluster = ModelCluster()
        self.readers = Readers(self.cluster, rules)
        self.told: list[str] = []

    def run(self) -> None:
        """Interleave the two slots at random, then restart b and check its recovered state."""
        a = Slot(self.cluster, self.rules)
        for step in self._steps(a, (1, 1), "01"):
            a.do(*step)
        epoch = a.epoch
        left = self._steps(a)
        moves, late = (self.chance.randrange(len(left) + 1) for _ in range(2))
        b: Slot | None = None
        steps: list[tuple[str, Any]] = []
        for turn in range(40):
            if turn == late:
                self._tell("late", "commit")
                with suppress(ProducerFencedError):
                    self.cluster.end("a", epoch, "commit")
            if turn == moves:
                self._tell("moves", "to b")
                self.cluster.generation += 1
                b = Slot(self.cluster, self.rules, "b")
                steps = []
            if left and (b is None or self.chance.random() < 0.4):
                left = self._go_on(a, left)
            elif b is not None:
                steps = self._go_on(b, steps or self._steps(b))
                if not steps:
                    self.readers.compare(b)
            self.readers.look()
        self.readers.compare(Slot(self.cluster, self.rules, "b"))

    def _steps(self, slot: Slot, counts: tuple[int, int] | None = None, tables: str | None = None) -> list[Any]:
        chance = self.chance
        counts = counts or (chance.randrange(1, 4), chance.randrange(3))
        writes = slot.transaction(counts, chance.choice(("", "", "0", "01")) if tables is None else tables)
        offsets = "both" if self.rules.offsets_first_and_last else chance.choice(("first", "last"))
        return slot.steps(writes, chance.choice(("up", "down", "together")), offsets)

    def _go_on(self, slot: Slot, steps: list[Any]) -> list[Any]:
        """Run the first step and return the remaining ones, or an empty list if the transaction aborts."""
        self._tell(slot.name, *steps[0])
        try:
            slot.do(*steps[0])
            return steps[1:]
        except AbortableError:
            with suppress(ProducerFencedError):
                self.cluster.end(slot.name, slot.epoch, "abort")
        except ProducerFencedError:
            pass
        self._tell(slot.name, "aborts")
        if slot.name == "b":
            slot.epoch = self.cluster.take_over("b")
            slot.restore()
        return []

    def _tell(self, *what: Any) -> None:
        self.told.append(" ".join(map(str, what)))


def failures(stories: Iterable[SlotHistory | Race]) -> Iterator[str]:
    for story in stories:
        try:
            story.run()
        except (WrongError, RefusedError) as error:
            yield str(error)


class ExploredSeal(NamedTuple):
    """Counts of the schedules (`orders`) and rebalances (`races`) run. `broken` counts failures by message."""

    orders: int
    races: int
    complete: bool
    broken: dict[str, int]


def explore_seal(most: int) -> ExploredSeal:
    """Run at most `limit` evenly sampled schedules and at most `limit` random rebalances."""
    every = list(every_order())
    orders = every[:: math.ceil(len(every) / most)]
    races = range(min(most, _RACES))
    broken = Counter(failures(map(SlotHistory, orders))) + Counter(failures(map(Race, races)))
    return ExploredSeal(len(orders), len(races), len(orders) == len(every), broken)

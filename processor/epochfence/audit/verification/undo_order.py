"""Verifies that successful calls are rolled back newest first, and at most once.

A successful call is rolled back by a separate *undo call*. Its `order` label gives the rollback or parent call that it
belongs to (`group`), and the position of the original call in it (`entry`).

Related undo calls can be in different partitions, so they are collected first and checked at the end. That compares
timestamps from different brokers, so a finding indicates a client bug or clock skew, not a corrupt log.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from epochfence.conventions.relations import Order, parse_undo_order
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, ToolCall
from epochfence.protocol.vocabulary import Verdict
from epochfence.wire.call_names import is_undo


@dataclass(slots=True)
class UndoCall:
    """An undo call, with the position of the decision that opened it. Times are broker timestamps."""

    call_id: str
    partition: int
    offset: int
    seq: int
    order: Order
    opened_ms: int
    open_until_ms: int
    """The time of its commit or escalation, or else of its last event."""


class UndoCallCollector:
    def __init__(self, partition: int, collected: list[UndoCall]) -> None:
        self._partition = partition
        self._collected = collected
        self._open_by_id: dict[str, UndoCall] = {}

    def add(self, decision: Decision, event: Event | None, offset: int) -> None:
        if not decision.call_seq or not is_undo(decision.call_id):  # 0: the decision concerns no existing call
            return
        call_id = decision.call_id
        timestamp_ms = decision.input.timestamp_ms
        if decision.verdict is Verdict.OPEN and type(event) is ToolCall:
            order = parse_undo_order(event.labels)
            if order is not None:
                undo = UndoCall(call_id, self._partition, offset, decision.seq, order, timestamp_ms, timestamp_ms)
                self._open_by_id[call_id] = undo
                self._collected.append(undo)
        elif call_id in self._open_by_id:
            self._open_by_id[call_id].open_until_ms = timestamp_ms
            if decision.verdict is Verdict.COMMIT or decision.verdict is Verdict.ESCALATE:
                del self._open_by_id[call_id]


def find_duplicate_undos(undos: Iterable[UndoCall]) -> Iterator[tuple[UndoCall, UndoCall]]:
    """Yield (duplicate, first) for undo calls that roll back the same successful call."""
    first_by_target: dict[tuple[str, int], UndoCall] = {}
    for undo in undos:
        earlier = first_by_target.setdefault((undo.call_id, undo.order.incarnation), undo)
        if earlier is not undo:
            yield undo, earlier


def find_premature_undos(undos: Iterable[UndoCall]) -> Iterator[tuple[UndoCall, UndoCall]]:
    """Yield (undo, blocker) for each undo that started before the undo of a newer call had finished."""
    groups: dict[str, list[UndoCall]] = defaultdict(list)
    for undo in undos:
        if undo.order.group:
            groups[undo.order.group].append(undo)
    for group in groups.values():
        newest_first = sorted(group, key=lambda undo: -undo.order.entry)
        last_to_finish = newest_first[0]
        for undo in newest_first[1:]:
            if last_to_finish.open_until_ms > undo.opened_ms:
                yield undo, last_to_finish
            if undo.open_until_ms > last_to_finish.open_until_ms:
                last_to_finish = undo

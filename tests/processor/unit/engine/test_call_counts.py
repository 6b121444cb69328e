"""What a worker counts of its partition, against a recount of all that is committed: over commits, aborts, restores."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from epochfence.audit.summaries import build_summaries
from epochfence.engine.process.call_counts import CallCounts
from epochfence.engine.task import PartitionTask, TaskState
from epochfence.log.running_hash import RunningChain
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Event
from epochfence.protocol.partition import Partition, TableChanges
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Orphans, Outcome, Reason, Status, Verdict
from epochfence.stories.dispatches import pending_after
from epochfence.wire.codec import NoLookup, OutputDecoder, build_event_decoders, encode_event
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_BY_EVENT_CLASS
from tests.support.logs.builders import Log, call, compensation, result, timeout
from tests.support.logs.memory_log import FACTS, MemoryLog

CALLS = 30
ROUNDS = 40


def some_event(chance: random.Random, calls: dict[str, CallRecord], now_ms: int) -> Event:
    """Most often one that its call takes."""
    call_id = str(chance.randrange(CALLS))
    record = calls.get(call_id)
    if record is None or chance.random() < 0.1:
        orphans, max_epochs = chance.choice(list(Orphans)[:2]), chance.randrange(2, 4)
        return call(call_id=call_id, orphans=orphans, max_epochs=max_epochs, occurred_at_ms=now_ms)
    epoch = max(1, record.live_epoch - chance.choice((0, 0, 0, 1)))
    answer = {"call_id": call_id, "incarnation": record.incarnation or 0, "execution_id": str(chance.random())}
    return chance.choice(
        (
            timeout(epoch, call_id=call_id),
            result(epoch, chance.choice((Outcome.SUCCESS, Outcome.FAILURE)), **answer),
            result(1, Outcome.SUCCESS, **answer),
            compensation(epoch, chance.choice((Outcome.OK, Outcome.FAILED)), **answer),
        )
    )


class Recount:
    """A task that decides what chance says, and what its log says was committed."""

    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        self.log = MemoryLog()
        parameters = Parameters(retention_ms=200)
        state = TaskState(Partition(parameters), RunningChain(), [0] * len(INPUT_TOPICS))
        self.task = PartitionTask(0, FACTS, parameters, build_event_decoders(NoLookup()), state)
        self.now_ms = 0
        self.table: dict[str, CallRecord] = {}
        self.decided: Counter[tuple[Verdict, Reason, bool]] = Counter()

    def decide_some(self) -> None:
        offsets = list(self.task.next_offsets)
        calls = dict(self.table)
        for _ in range(self.chance.randrange(1, 25)):
            event = some_event(self.chance, calls, self.now_ms)
            number = INPUT_TOPICS.index(TOPIC_BY_EVENT_CLASS[type(event)])
            self.now_ms += self.chance.randrange(5)
            self.task.merge.offer(number, self.now_ms, offsets[number], event.call_id.encode(), encode_event(event))
            offsets[number] += 1
        for number in range(len(INPUT_TOPICS)):
            self.task.merge.mark_end(number)
        self.task.decide(100, self.now_ms, self.log)

    def in_the_log(self) -> Counter[tuple[Verdict, Reason, bool]]:
        decoder = OutputDecoder(NoLookup())
        decisions = (decoder.decode_decision(record.value) for record in self.log.topics[FACTS.decisions_topic])
        return Counter((said.verdict, said.reason, said.orphaned_effect) for said in decisions)

    def escalated_in_the_audit(self) -> int:
        decoder = OutputDecoder(NoLookup())
        decided = ((decoder.decode_decision(record.value), None) for record in self.log.topics[FACTS.decisions_topic])
        newest = {story.call_id: story for story in build_summaries(decided)}
        return sum(newest[call_id].state == "needs a person" for call_id in self.table)

    def due_times_in_the_audit(self) -> list[int]:
        decoder, pending = OutputDecoder(NoLookup()), {}
        for record in self.log.topics[FACTS.decisions_topic]:
            decision = decoder.decode_decision(record.value)
            pending[decision.call_id] = pending_after(pending.get(decision.call_id), decision)
        return sorted(call.due_at_ms for call in pending.values() if call)

    def counted(self, standing: CallCounts) -> tuple[int, int, int, int, int | None]:
        may_stand = standing.count_unwanted_effects_by_tool()
        assert may_stand.keys() <= {"reserve"}
        return (
            standing.open,
            standing.unsettled,
            standing.escalated,
            may_stand.total(),
            standing.find_oldest_open_ms(),
        )

    def recounted(self) -> tuple[int, int, int, int, int | None]:
        records = list(self.table.values())
        is_open = [
            record
            for record in records
            if record.status in (Status.INFLIGHT, Status.COMPENSATING)
            or (
                record.status is Status.COMMITTED
                and record.live_epoch not in (record.committed_epoch, record.settled_epoch)
            )
        ]
        return (
            len(is_open),
            sum(record.unsettled for record in records),
            sum(record.status is Status.ESCALATED for record in records),
            sum(
                record.unsettled or record.status is Status.ESCALATED or record.has_reported_effect
                for record in records
            ),
            min((record.live_since_ms for record in is_open), default=None),
        )


@pytest.mark.parametrize("seed", range(3))
def test_the_counts_are_those_of_what_is_committed(seed: int) -> None:
    recount = Recount(seed)
    task, standing = recount.task, CallCounts(())
    seen = Counter[str]()
    forgotten = 0
    for _ in range(ROUNDS):
        recount.decide_some()
        task.seal(recount.now_ms, recount.log)
        if recount.chance.random() < 0.3:
            recount.log.abort()
            task.abort()
        else:
            recount.log.commit()
            committed = task.on_commit()
            standing.on_commit(committed.table_changes, committed.escalated)
            recount.decided += committed.decision_counts
            forgotten += len(committed.table_changes.expired)
            recount.table.update(committed.table_changes.changed)
            for call_id in committed.table_changes.expired:
                recount.table.pop(call_id, None)
        assert recount.counted(standing) == recount.recounted()
        assert standing.count_needing_operator_by_tool().total() == recount.escalated_in_the_audit()
        # A transaction may hide how a call was reopened within it, and lasts less than 125 ms.
        due_times_ms = sorted(due_at_ms for _, due_at_ms in standing.list_overdue(2**50))
        assert due_times_ms == pytest.approx(recount.due_times_in_the_audit(), abs=125)
        assert not standing.list_overdue(62_000)
        # As after a restore: counted from the table alone.
        assert recount.counted(CallCounts(task.unfinished_records)) == recount.recounted()
        names = ("open", "unsettled", "escalated", "may stand")
        seen.update(dict(zip(names, recount.counted(standing)[:4], strict=True)))
        reported = sum(record.has_reported_effect for record in task.unfinished_records)
        seen["reported"] += reported
    assert recount.decided == recount.in_the_log()
    assert forgotten > 0
    assert all(seen[name] > 0 for name in ("open", "unsettled", "escalated", "reported")), seen


def test_a_commit_of_nothing_counts_nothing() -> None:
    recount = Recount(0)
    assert recount.task.on_commit().decision_counts == Counter()
    recount.decide_some()
    recount.task.abort()
    assert recount.task.on_commit().decision_counts == Counter()


def test_a_call_that_rules_1_only_flagged_is_counted_until_it_is_forgotten() -> None:
    parameters = Parameters(retention_ms=100, rules_version=1)
    log = Log(call(tool="charge"), timeout(1), compensation(2), result(1), parameters=parameters)
    standing = CallCounts([log.record])
    assert standing.count_unwanted_effects_by_tool() == {"charge": 1}
    standing.on_commit(TableChanges({}, ["7"]))
    assert standing.count_unwanted_effects_by_tool() == {"charge": 0}  # so that an alert ends

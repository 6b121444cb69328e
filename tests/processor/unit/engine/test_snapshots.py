"""Snapshots under random events, aborts, slow restores and damage."""

import random
from concurrent.futures import Future

import pytest

from epochfence.audit.verification.snapshots import SnapshotChecker
from epochfence.engine import snapshots
from epochfence.engine.snapshots import SnapshotWriter, read_entries
from epochfence.engine.task import PartitionTask, TaskState
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.interface import LogRecord, RecordWithSnapshot, with_snapshot
from epochfence.log.memory import MemoryLog, build_memory_metadata
from epochfence.log.replay.sealed_runs import DecisionReader
from epochfence.log.running_hash import RunningChain
from epochfence.log.snapshots import fetch_snapshot_work, find_newest_snapshot
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Compensation, Result, Timeout, ToolCall
from epochfence.protocol.partition import Partition
from epochfence.protocol.snapshot import MAX_CONSECUTIVE_RETRY_MARKS, SnapshotEntry
from epochfence.protocol.vocabulary import Cause, Orphans, Outcome, Policy
from epochfence.wire.codec import NoLookup, OutputDecoder, build_event_decoders, encode_event
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_BY_EVENT_CLASS
from epochfence.wire.snapshots import encode_snapshot
from tests.support.replicas.snapshots import faults_in

FACTS = build_memory_metadata("t.", 1)
TOPIC = FACTS.decisions_topic
DECODER = OutputDecoder(NoLookup())


class RandomLog:
    """A partition that has decided random events. Some transactions were aborted, and some restores have failed."""

    def __init__(self, seed, *, retention_ms=10**9, loses_headers=False):
        self._random = random.Random(seed)
        self.log = MemoryLog(FACTS)
        self.records = self.log.topics[TOPIC]
        parameters = Parameters(retention_ms)
        self._partition = Partition(parameters)
        self._restores = []
        state = TaskState(self._partition, RunningChain(), [0] * 4)
        writer = SnapshotWriter(self._begin_restore, interval=4)
        self._task = PartitionTask(0, FACTS, parameters, build_event_decoders(NoLookup()), state, snapshots=writer)
        for now_ms in range(1, 100):
            self._transaction(now_ms, aborts=now_ms % 20 == 0)
            if loses_headers and now_ms == 60:
                self.records[:] = [LogRecord(*record) for record in self.records]
            if now_ms % 3 == 0:
                self._finish_restores(fails=now_ms < 26)
        self.decisions = [
            CommittedDecision(DECODER.decode_decision(r.value), 0, r.offset, r.timestamp_ms) for r in self.records
        ]

    def _begin_restore(self, lost, seq):
        self._restores.append((Future(), lost, seq))
        return self._restores[-1][0]

    def _finish_restores(self, fails):
        while self._restores:
            future, lost, seq = self._restores.pop()
            if fails:
                future.set_exception(OSError())
            else:
                future.set_result(read_entries(self.log, TOPIC, DECODER, lost, seq))

    def _event(self, now_ms):
        choice = self._random.choice
        call_id, name = f"call {now_ms // 8 + choice(range(5))}", str(self._random.random())
        record = self._partition.get_record(call_id)
        if record is None:
            terms = choice([Policy.COMPENSATE, Policy.REPLAY]), choice([Orphans.COMPENSATE, Orphans.REPORT])
            return ToolCall(name, call_id, "book", b"a", "key", 9, *terms, choice([2, 4]), "r", "s", now_ms)
        head = name, call_id, choice([1, record.live_epoch, record.live_epoch]), record.incarnation
        events = [
            Timeout(*head, choice([Cause.DEADLINE, Cause.CANCELLED, Cause.OPERATOR]), "s", now_ms),
            Result(*head, name, choice([Outcome.SUCCESS, Outcome.FAILURE, Outcome.UNKNOWN]), b"p", "s", now_ms),
            Compensation(*head, name, choice([Outcome.OK, Outcome.FAILED]), None, "s", now_ms),
        ]
        return choice(events)

    def _transaction(self, now_ms, aborts):
        task = self._task
        for _ in range(self._random.randint(1, 3)):
            event = self._event(now_ms)
            number = INPUT_TOPICS.index(TOPIC_BY_EVENT_CLASS[type(event)])
            task.merge.offer(number, now_ms, task.next_offsets[number], event.call_id.encode(), encode_event(event))
            for number in range(4):
                task.merge.mark_end(number)
            task.decide(1, now_ms, self.log)
        task.seal(now_ms, self.log)
        if aborts:
            self.log.abort()
            task.abort()
        else:
            self.log.commit(now_ms)
            task.on_commit()

    def headers(self):
        return [record.snapshot for record in self.records if isinstance(record, RecordWithSnapshot)]

    def newest(self):
        return find_newest_snapshot(self.log, TOPIC, DECODER, self.log.bounds(TOPIC))

    def rewrite(self, snapshot, change=bytes):
        index = snapshot.seq - 1
        header = encode_snapshot(snapshot, self.decisions[index].decision.checkpoint)
        self.records[index] = with_snapshot(self.records[index], change(header))

    def audit(self):
        check = SnapshotChecker()
        runs = DecisionReader(self.log, TOPIC, DECODER).read_runs(self.log.bounds(TOPIC))
        faults = [check.check_transaction(run.decisions, run.decisions[-1].decision.checkpoint) for run in runs]
        return list(filter(None, faults))


@pytest.mark.parametrize("seed", range(12))
def test_each_snapshot_has_the_open_work_of_a_full_read(seed, monkeypatch):
    if seed % 2:
        monkeypatch.setattr(snapshots, "MAX_ENTRIES", 3)
    played = RandomLog(seed, loses_headers=seed % 3 == 0)
    assert played.newest().snapshot.seq > len(played.records) - 8
    assert list(faults_in(played.records, played.decisions)) == []
    assert played.audit() == []


@pytest.mark.parametrize("seed", range(4))
def test_snapshots_are_right_while_calls_are_forgotten(seed):
    played = RandomLog(seed, retention_ms=10)
    assert played.headers() != []
    assert played.audit() == []


def test_a_header_stays_within_its_limit(monkeypatch):
    monkeypatch.setattr(snapshots, "MAX_HEADER_BYTES", 170)
    played = RandomLog(0)
    assert max(map(len, played.headers())) <= 170
    assert played.newest().snapshot.read_from_seq < played.newest().snapshot.seq
    assert list(faults_in(played.records, played.decisions)) == []


def test_the_entry_of_a_stuck_undo_does_not_grow():
    entry = SnapshotEntry("book", 0, [1, 2])
    for seq in range(3, 1_003):
        entry.add(-seq)
    assert (len(entry.seqs), entry.seqs[-1], entry.omitted) == (
        2 + MAX_CONSECUTIVE_RETRY_MARKS,
        1_002,
        1_000 - MAX_CONSECUTIVE_RETRY_MARKS,
    )


@pytest.mark.parametrize(
    "change",
    [lambda _: b"", lambda good: good[:-2], lambda good: good[:40] + bytes([good[40] ^ 1]) + good[41:]],
    ids=["empty", "cut", "flipped"],
)
def test_a_damaged_snapshot_is_ignored_and_reported(change):
    played = RandomLog(0)
    snapshot = played.newest().snapshot
    played.rewrite(snapshot, change)
    assert played.newest().snapshot.seq < snapshot.seq
    assert "cannot be read" in played.audit()[0]


def test_a_snapshot_on_another_decision_is_ignored():
    played = RandomLog(0)
    snapshot = played.newest().snapshot
    played.rewrite(snapshot, lambda _: played.headers()[0])
    assert played.newest().snapshot.seq < snapshot.seq


def test_a_snapshot_on_a_void_decision_is_ignored():
    played = RandomLog(0)
    found = played.newest()
    early = next(record for record in played.records if isinstance(record, RecordWithSnapshot))
    played.log.write_decision_with_snapshot(0, early.key, early.value, early.snapshot)
    played.log.commit()
    assert played.newest().offset == found.offset


def test_the_audit_finds_a_call_that_a_snapshot_lacks():
    played = RandomLog(0)
    snapshot = played.newest().snapshot
    played.rewrite(snapshot._replace(entries=snapshot.entries[1:]))
    assert "lacks the decision" in played.audit()[0]


def test_a_snapshot_that_names_other_decisions_means_a_full_read():
    played = RandomLog(0)
    found = played.newest()
    found.snapshot.entries[0].incarnation += 1
    assert fetch_snapshot_work(found, lambda seqs: [played.decisions[seq - 1] for seq in seqs]) is None


def test_a_search_behind_a_long_last_transaction_reads_little_more_than_that(monkeypatch):
    log = MemoryLog(FACTS)
    state = TaskState(Partition(Parameters()), RunningChain(), [0] * 4)
    task = PartitionTask(
        0, FACTS, Parameters(), build_event_decoders(NoLookup()), state, snapshots=SnapshotWriter(None)
    )
    for first in (0, 2_500):
        for offset in range(first, first + 2_500):
            task.merge.offer(0, 1, offset, b"key", b"undecodable")
        for number in range(4):
            task.merge.mark_end(number)
        task.decide(2_500, 1, log)
        task.seal(1, log)
        log.commit(1)
        task.on_commit()
    counts, read = [], log.read
    monkeypatch.setattr(log, "read", lambda topic, start, end: counts.append(end - start) or read(topic, start, end))
    assert find_newest_snapshot(log, TOPIC, DECODER, log.bounds(TOPIC)).snapshot.seq == 5_000
    assert sum(counts) < 1.5 * 2_500

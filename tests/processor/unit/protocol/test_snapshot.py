"""The three rules of a snapshot, and its limits."""

from dataclasses import replace

from epochfence.protocol.snapshot import (
    MAX_CONSECUTIVE_RETRY_MARKS,
    MAX_MARKS,
    SnapshotEntry,
    UnfinishedIndex,
    to_snapshot_mark,
)
from epochfence.protocol.vocabulary import Outcome, Verdict
from tests.support.logs.builders import Log, call, compensation, result, timeout


def test_a_call_is_listed_with_its_changes_until_it_is_closed():
    log, index, listed = Log(), UnfinishedIndex(), []
    for event in (call(), timeout(1), timeout(1), result(1, incarnation=99), compensation(2)):
        if mark := to_snapshot_mark(log.say(event)):
            index.record_decision(log.record, mark)
        listed.append(index.build_snapshot(9, 10).seqs_to_look_up())
    assert listed == [[1], [1, 2], [1, 2], [1, 2], []]


def test_a_closed_call_that_is_not_listed_leaves_the_others_listed():
    log, index = Log(call()), UnfinishedIndex()
    mark = to_snapshot_mark(log.say(result(1)))
    index.entries["other"] = SnapshotEntry("book", 0, [1])
    index.record_decision(log.record, mark)
    assert list(index.entries) == ["other"]


def test_an_undo_that_fails_for_ever_keeps_its_first_failures_and_the_newest():
    failure = replace(Log(call(), timeout(1)).say(compensation(2, Outcome.FAILED)), verdict=Verdict.ESCALATE)
    entry = SnapshotEntry("book", 0, [1])
    for seq in range(2, 101):
        entry.add(to_snapshot_mark(replace(failure, seq=seq)))
    assert entry.seqs == [*range(1, MAX_CONSECUTIVE_RETRY_MARKS + 1), 100]
    assert entry.omitted == 100 - len(entry.seqs)


def test_a_call_that_does_not_fit_is_read_from_its_first_decision():
    index = UnfinishedIndex()
    index.entries = {"a": SnapshotEntry("shop/book", 0, [1, 7]), "b": SnapshotEntry("mail/send", 1, [5])}
    assert index.build_snapshot(999, 2).seqs_to_look_up("mail/") == [5]
    cut = index.build_snapshot(999, 1)
    assert (cut.read_from_seq, cut.seqs_to_look_up()) == (5, [1])

    for seq in range(8, 999):
        index.entries["b"].add(seq)
    assert (len(index.entries["b"].seqs), index.build_snapshot(999, 2).read_from_seq) == (MAX_MARKS, 5)
    index.remove_expired(["b"])
    assert index.build_snapshot(999, 2).read_from_seq == 999

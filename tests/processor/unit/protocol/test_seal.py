"""Which decisions count: what a late commit or abort leaves in the log is void, and nobody is given it."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from epochfence.errors import LogError
from epochfence.log import gap_watch
from epochfence.log.interface import CommittedRecord
from epochfence.log.kafka.reader import FetchedBatch
from epochfence.log.sealed_records import SealFilter
from epochfence.protocol.decisions import Chain, Checkpoint
from epochfence.protocol.seal import Seal, SealHead, parse_metadata_seq
from epochfence.wire.codec import NoLookup, OutputDecoder
from tests.support.logs.generated_log import GeneratedArchive
from tests.support.logs.memory_log import FACTS

DECODER = OutputDecoder(NoLookup())


def after(seq: int, made_by: str = "", continues: str | None = None) -> Checkpoint:
    """A checkpoint whose chain value names the seq, and who came so far."""
    link = None if continues is None else continues.encode()
    return Checkpoint(seq, (), "", 1, 0, 0, 0, Chain(f"{seq}{made_by}".encode(), b""), link)


def read(*told: int | Checkpoint, seal: Seal[int] | None = None) -> tuple[list[list[int]], list[int], list[int]]:
    """(sealed runs, what is void, what is open) after these decisions: a seq, or the checkpoint of the one with it.

    An item is a decision's offset.
    """
    seal, sealed, void = seal or Seal(), [], []
    for offset, one in enumerate(told):
        checkpoint = None if isinstance(one, int) else one
        seq = one if isinstance(one, int) else one.seq
        run = seal.add(offset, seq, checkpoint)
        void += seal.drain_void()
        if run:
            sealed.append(run)
    return sealed, void, seal.unsealed


def test_a_checkpoint_seals_the_run_that_ends_with_it() -> None:
    assert read(1, 2, after(3), after(4, continues="3"), 5) == ([[0, 1, 2], [3]], [], [4])


def test_unsealed_decisions_are_void_where_seq_falls_back() -> None:
    """A late commit has shown three decisions of the next transaction, which was then aborted and made again."""
    assert read(after(1), 2, 3, 4, 2, after(3, continues="1")) == ([[0], [4, 5]], [1, 2, 3], [])
    assert read(after(1), 2, 2, after(3, continues="1")) == ([[0], [2, 3]], [1], [])


def test_a_run_that_does_not_continue_the_sealed_log_is_void_with_its_checkpoint() -> None:
    again = after(2, "b", continues="1")
    goes_on = after(3, "b", continues="2b")
    assert read(after(1), after(2, continues="1"), again, goes_on, after(3, continues="2")) == (
        [[0], [1], [4]],
        [2, 3],
        [],
    )
    other = after(2, continues="another")
    assert read(after(1), other) == ([[0]], [1], [])


def test_an_older_checkpoint_does_not_say_what_it_continues() -> None:
    assert read(after(1), after(2), after(2), after(3)) == ([[0], [1], [3]], [2], [])


def test_a_run_without_its_beginning_is_void() -> None:
    """A late abort has taken the beginning away."""
    assert read(after(1), 3, after(4, continues="1"), after(2, continues="1")) == ([[0], [3]], [1, 2], [])
    assert read(after(1), 2, after(4, continues="1")) == ([[0]], [1, 2], [])


@pytest.mark.parametrize(
    ("told", "missing"),
    [
        ((after(1), 3, after(4, continues="2")), 2),
        ((after(1), 3, after(4)), 2),
        ((after(1), 2, after(4)), 3),
    ],
)
def test_a_missing_transaction_is_no_void_one(told: tuple[int | Checkpoint, ...], missing: int) -> None:
    seal: Seal[int] = Seal()
    sealed, void, _ = read(*told, seal=seal)
    assert (sealed, void, seal.lost_seq) == ([[0], [1, 2]], [], missing)


def test_a_reading_that_begins_in_the_middle_knows_the_checkpoint_before_it() -> None:
    late = after(3, "b", continues="1")
    assert read(2, late, seal=Seal(SealHead(3, b"3"))) == ([], [0, 1], [])
    assert read(2, late) == ([[0, 1]], [], [])


def test_offsets_name_the_checkpoint_before_them() -> None:
    assert parse_metadata_seq(str(SealHead(17, b"\1\2"))) == 17
    assert str(SealHead(17, b"\1\2")).endswith(" 0102")
    assert [parse_metadata_seq(said) for said in (None, "", "after seq ", "17", "after seq x 00")] == [None] * 5


# ---- records of a real log ------------------------------------------------------------------------------------------


def records(seed: int = 5) -> list[CommittedRecord]:
    """The decisions of a log that was decided in short transactions."""
    log = GeneratedArchive(seed, 120).log
    return [CommittedRecord(0, *record) for record in log.topics[FACTS.decisions_topic]]


def transactions(of: list[CommittedRecord]) -> Iterator[list[CommittedRecord]]:
    run: list[CommittedRecord] = []
    for record in of:
        run.append(record)
        if DECODER.peek(record.value).checkpoint is not None:
            yield run
            run = []


def test_a_glance_says_of_each_decision_what_all_of_it_says() -> None:
    for record in records():
        decision = DECODER.decode_decision(record.value)
        assert DECODER.peek(record.value) == (decision.seq, decision.checkpoint)


def test_a_reader_is_given_a_transaction_when_it_is_whole_and_may_keep_no_position_inside_it() -> None:
    reader = SealFilter("decisions", DECODER)
    run = next(run for run in transactions(records()) if len(run) > 2)
    first, second, *rest = run
    got = reader.add_batch(FetchedBatch([first, second], {0: second.offset + 1}, set()))
    assert got == ([], {}, {})
    got = reader.add_batch(FetchedBatch(rest, {0: run[-1].offset + 1}, set()))
    assert got == (run, {0: run[-1].offset + 1}, {0: run[-1].offset + 1})


def test_a_reader_at_the_end_has_caught_up_with_a_tail_that_nothing_seals() -> None:
    reader = SealFilter("decisions", DECODER)
    first, *_, last = next(run for run in transactions(records()) if len(run) > 2)
    got = reader.add_batch(FetchedBatch([first], {0: last.offset}, {0}))
    assert got == ([], {}, {0: last.offset})
    assert reader.select_partitions_to_pause([0, 1]) == set()


def test_a_reader_that_looks_back_gives_out_only_what_was_asked_for() -> None:
    told = records()
    start = told[len(told) // 2].offset
    reader = SealFilter("decisions", DECODER, {0: start})
    got = reader.add_batch(FetchedBatch(told, {0: told[-1].offset + 1}, set()))
    assert [one.offset for one in got.records] == [one.offset for one in told if one.offset >= start]


def test_a_reader_is_not_given_what_follows_upon_lost_decisions() -> None:
    told = records()
    whole = list(transactions(told))
    reader = SealFilter("decisions", DECODER)
    for record in whole[0]:
        reader.add(record)
    *before, last = whole[2]
    for record in before:
        reader.add(record)
    with pytest.raises(LogError, match=r"decisions\[0\]: seq \d+ is missing"):
        reader.add(last)


TORN = after(4, continues="2")
ZOMBIE = (2, after(3, "z", continues="1"), after(4, "z", continues="3z"))


@pytest.mark.parametrize(
    ("told", "step_ms", "at_once", "later"),
    [
        ((TORN,), 0, {}, {0: 3}),
        ((TORN, TORN), 0, {}, {0: 3}),
        ((TORN, after(5, continues="4")), 0, {0: 3}, {0: 3}),
        ((TORN, after(5, continues="4"), after(3, continues="2")), 0, {}, {}),
        ((3, 4), 0, {}, {}),
        ((2, after(4, "z", continues="1"), 2, after(4, "y", continues="1")), 60_000, {}, {}),
        ((*ZOMBIE, after(5, "z", continues="4z")), 20_000, {}, {}),
        ((*ZOMBIE, after(5, "z", continues="4z")), 20_001, {0: 3}, {0: 3}),
    ],
)
def test_a_reader_is_stuck_behind_a_gap_and_not_behind_a_zombie(monkeypatch, told, step_ms, at_once, later) -> None:
    monkeypatch.setattr(gap_watch, "time", SimpleNamespace(monotonic=lambda: 0))
    seals = filter_of_checkpoints()
    records = [CommittedRecord(0, n, n * step_ms, b"", [one]) for n, one in enumerate((1, after(2), *told))]
    batch = FetchedBatch(records, {0: len(records)}, set())
    seals.add_batch(batch)
    assert seals.find_stuck(batch) == {}
    end = FetchedBatch([], batch.next_offsets, {0})
    assert (bool(seals.add_batch(end).delivered_offsets), seals.find_stuck(end)) == (not later, at_once)
    gap_watch.time.monotonic = lambda: 21
    assert seals.find_stuck(FetchedBatch([], {}, set())) == later


@pytest.mark.parametrize(("earliest", "is_trusted"), [(0, False), (1, True)])
def test_the_first_decision_may_be_missing_only_from_an_archived_log(earliest, is_trusted) -> None:
    seals = filter_of_checkpoints()
    seals.begin_at({0: earliest})
    assert bool(seals.add(CommittedRecord(0, 1, 0, b"", [after(2, continues="\0" * 32)]))) == is_trusted


def filter_of_checkpoints() -> SealFilter:
    """For records whose value is a list with a seq or a checkpoint."""

    def peek(value):
        (one,) = value
        return (one, None) if isinstance(one, int) else (one.seq, one)

    return SealFilter("decisions", SimpleNamespace(peek=peek))

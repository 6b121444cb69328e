"""Which partitions a standby copies, and when a copy equals a cold load. No broker."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from epochfence.engine.closed_calls_on_disk import StoredTable
from epochfence.engine.process.standby.placement import predict_share, select_partitions
from epochfence.engine.process.standby.table_copy import Moment, TableCopy
from epochfence.engine.startup_recovery import Recovery, UnusableCopyError
from epochfence.engine.table_writing import encode_table_rows
from epochfence.errors import LogError
from epochfence.protocol.admission import Parameters
from epochfence.wire.codec import NoLookup, OutputDecoder, build_event_decoders
from tests.support.logs.builders import Log, call, compensation, result, timeout
from tests.support.logs.decided_log import NO_GROUP, decided_log, start
from tests.support.logs.memory_log import FACTS
from tests.support.logs.memory_store import MemoryStore

DECODER = OutputDecoder(NoLookup())
ROWS = [(record.key, record.value) for record in decided_log().topics[FACTS.table_topic]]
CHECKPOINT = DECODER.decode_checkpoint(ROWS[-1][1])
OPEN, CLOSED = Log(call()).record, Log(call(), result(1)).record
LINGERING = Log(call(), timeout(1), compensation(2), result(1)).record
HOUR_S = 3_600


@pytest.mark.parametrize("partitions", [1, 4, 7, 12, 64])
def test_the_copies_cover_one_departure_or_join_and_no_partition_has_more_than_two(partitions):
    for size in range(1, 16):
        members = {f"w{number:02}" for number in range(size)}
        groups = [members, *(members - {slot} for slot in members)]
        groups += [members | {f"{slot}x"} for slot in (*members, "a")]
        holders = Counter()
        for slot in members:
            held = select_partitions(slot, members, partitions)
            assert held == set().union(*(predict_share(slot, one, partitions) for one in groups if slot in one))
            holders.update(held)
        assert max(holders.values()) <= 3
        if size <= partitions / 3:
            assert holders.total() - partitions <= 1.6 * partitions


def open_copy(disk, end=0):
    copy = TableCopy.open(DECODER, None if disk is None else StoredTable(0, disk, DECODER))
    copy.start_at("id", 0, end)
    copy.await_end(0, Moment.now())
    return copy


def transaction(seq, changes, **more):
    return encode_table_rows(changes, replace(CHECKPOINT, seq=seq, **more))


@pytest.fixture(params=["memory", "disk"])
def disk(request):
    return MemoryStore() if request.param == "disk" else None


@pytest.mark.parametrize("seed", range(10))
def test_a_copy_has_the_last_row_of_each_call_however_the_rows_are_batched(disk, seed):
    chance, rows, expected = random.Random(seed), [], {}
    for seq in range(1, 60):
        changes = {}
        for key in chance.sample([*"abcdefg", "\0ledger"], 3):
            kind = chance.choice([None, CLOSED] if "\0" in key else [None, OPEN, CLOSED, LINGERING])
            changes[key] = kind and replace(kind, call_id=key, closed_at_ms=None if kind is OPEN else seq)
        rows += [(next(iter(changes)).encode(), b"overwritten"), *transaction(seq, changes)]
        expected |= changes
    copy, offset = open_copy(disk), 0
    while batch := rows[offset : offset + chance.randint(1, 20)]:
        offset += len(batch)
        copy.apply(batch, offset, HOUR_S)
    table = copy.finish()
    closed = {key: record for key, record in expected.items() if record and record.closed_at_ms}
    assert table.checkpoint.seq == 59
    assert table.open_records == {key: record for key, record in expected.items() if record and key not in closed}
    assert {key: record for key in expected if (record := table.store.get_record(key))} == closed
    assert table.store.closed_count == len(closed.keys() - {"\0ledger"})
    assert table.store.list_closed_before(99) == sorted((record.closed_at_ms, key) for key, record in closed.items())
    assert list(table.store.iter_lingering_calls()) == [one for _, one in sorted(closed.items()) if one.may_stand]


def test_expired_calls_leave_nothing_behind(disk):
    copy = open_copy(disk)
    for seq in range(1, 200):
        changes = {str(seq): replace(LINGERING, call_id=str(seq), closed_at_ms=seq * 10_000), str(seq - 1): None}
        copy.apply(transaction(seq, changes, stream_time_ms=seq * 10_000, retention_ms=1), seq, HOUR_S)
    assert len(copy.finish().store._slots.bodies if disk is None else disk.values) <= (4 if disk is None else 5)


@pytest.mark.parametrize("clock", Moment._fields)
def test_a_copy_that_may_have_missed_tombstones_is_unusable_even_at_the_end_of_the_topic(clock):
    copy = open_copy(None)
    copy.current_at = copy.current_at._replace(**{clock: getattr(copy.current_at, clock) - HOUR_S - 1})
    with pytest.raises(UnusableCopyError, match="missed tombstones"):
        copy.apply(ROWS, len(ROWS), HOUR_S)


def test_a_store_is_continued_only_from_its_own_checkpoint():
    disk, first, second = MemoryStore(), transaction(1, {"7": CLOSED}), transaction(2, {})
    open_copy(disk).apply(first, 3, HOUR_S)
    of_another_owner = transaction(1, {}, chain=CHECKPOINT.chain._replace(decisions=b"x" * 32))
    for rows in (second, of_another_owner):
        with pytest.raises(UnusableCopyError, match="does not have the checkpoint"):
            open_copy(disk, end=5).apply(rows, 5, HOUR_S)
    copy = open_copy(disk, end=5)
    copy.apply([(b"7", None), first[-1], *second], 5, HOUR_S)
    assert (copy.finish().checkpoint.seq, copy.finish().store.get_record("7")) == (2, CLOSED)
    copy.apply(transaction(3, {"7": None})[:-1], 7, HOUR_S)
    assert StoredTable(0, disk, DECODER).read_checkpoint() is None


def promote(rows, disk, **evidence):
    copy = open_copy(disk)
    copy.apply(rows, len(rows), HOUR_S)
    table, decoders = copy.finish(), build_event_decoders(NoLookup())
    options = {"store": None if disk is None else table.store, "promoted": table, **evidence}
    return Recovery(0, decided_log(), FACTS, Parameters(), decoders, DECODER, NO_GROUP, **options).run()


def test_recovery_checks_a_promoted_copy(disk):
    assert promote(ROWS, disk).state.partition.calls == start(decided_log()).state.partition.calls
    with pytest.raises(LogError, match="decisions were lost"):
        promote(ROWS, disk, group_seq=4)


@pytest.mark.parametrize("rows", [ROWS[:-1], [(b"8", b"no record"), *ROWS]], ids=["torn", "invalid"])
def test_a_faulty_table_is_left_to_a_cold_load(disk, rows):
    with pytest.raises(UnusableCopyError):
        promote(rows, disk)

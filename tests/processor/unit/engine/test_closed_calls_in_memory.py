"""Closed calls as bytes in memory. A partition that keeps whole records says what is right."""

import random
import tracemalloc
from dataclasses import replace

import pytest

from epochfence.engine import closed_calls_in_memory
from epochfence.engine.closed_calls_in_memory import MemoryCallStore
from epochfence.engine.closed_calls_on_disk import has_lingering_effect
from epochfence.errors import TableFaultError
from epochfence.log.table_checksum import with_checksum
from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Input
from epochfence.protocol.ledgers import build_ledger_request, is_ledger_key
from epochfence.protocol.partition import Partition, TableChanges
from epochfence.protocol.table_checksum import TableChecksum
from epochfence.protocol.vocabulary import Cause
from epochfence.wire.codec import encode_record
from tests.support.logs.builders import Log, call, compensation, result, timeout
from tests.support.logs.decided_log import decided_log, start
from tests.support.logs.memory_log import FACTS

PARAMETERS = Parameters(retention_ms=5_000)
CLOSED = Log(call(), result(1)).record


def next_event(chance, partition, now_ms):
    name = str(chance.randrange(25))
    record = partition.get_record(name)
    if chance.random() < 0.2:
        return build_ledger_request(
            "", name[:1], "append", b"", None, chance.choice([0, 0, 3_000, 30_000]), "test", now_ms
        )
    if record is None:
        return call(call_id=name, occurred_at_ms=now_ms)
    same = {"call_id": name, "incarnation": record.incarnation}
    live = record.live_epoch
    late = result(1, execution_id=str(now_ms), **same)
    return chance.choice([late, timeout(live, Cause.OPERATOR, **same), compensation(live, **same)])


def started(plain):
    """A partition with a table in memory, as a start makes it from the records of `plain`."""
    packed, table = Partition(plain.parameters, plain.seq, plain.stream_time_ms), MemoryCallStore()
    for call_id in sorted(plain.calls):
        table.put(plain.calls[call_id], encode_record(plain.calls[call_id]))
    packed.calls = dict(plain.calls)
    packed.attach_closed_store(table)
    return packed, table


@pytest.mark.parametrize("seed", range(3))
def test_it_decides_and_forgets_as_whole_records_do(seed):
    chance, plain, now_ms, forgotten = random.Random(seed), Partition(PARAMETERS), 0, set()
    packed, table = started(plain)
    for _ in range(300):
        now_ms += chance.choice([0, 1, 99, 100, 100, 100, 100, 1_000, chance.choice([0, 7_000])])
        for _ in range(chance.randint(1, 5)):
            event, at = next_event(chance, plain, now_ms), Input("in", 0, plain.seq, now_ms, "")
            said = event, event.call_id.encode(), event.call_id, True, at
            assert packed.decide(*said) == plain.decide(*said)
        then = Parameters(retention_ms=chance.choice([0, 1, 2**62]) if chance.random() < 0.05 else 5_000)
        ended, wanted = packed.end_transaction(None, then), plain.end_transaction(None, then)
        assert (ended.changed, sorted(ended.expired)) == (wanted.changed, sorted(wanted.expired))
        forgotten.update(map(is_ledger_key, ended.expired))
        table.stage(ended, [])
        is_aborted = chance.random() < 0.2
        for part in (table, packed, plain):
            part.abort() if is_aborted else part.commit()
        closed = {key: record for key, record in plain.calls.items() if record.closed_at_ms is not None}
        assert {record.call_id: record for record in table.iter_records()} == closed
        assert packed.calls.keys() == plain.calls.keys() - closed.keys()
        assert table.closed_count == sum(not is_ledger_key(key) for key in closed)
        assert list(table.iter_lingering_calls()) == [
            closed[key] for key in sorted(closed) if has_lingering_effect(closed[key])
        ]
        if chance.random() < 0.005:
            packed, table = started(plain)
    assert forgotten == {True, False}
    assert len(table._slots.bodies) < 80, "the slots of forgotten calls are used again"


def test_calls_with_the_same_hash_are_told_apart():
    table = MemoryCallStore()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(closed_calls_in_memory, "_HASH_MASK", 0)
        for call_id in "abcd":
            table.put(replace(CLOSED, call_id=call_id))
        table.remove("b")
        assert [table.get_record(call_id) is not None for call_id in "abcde"] == [True, False, True, True, False]
        assert table.get_record("a").call_id == "a"


def test_a_repair_may_give_a_call_an_earlier_time():
    table = MemoryCallStore()
    for closed_at_ms in (10**9, 5):
        table.put(replace(CLOSED, closed_at_ms=closed_at_ms))
    assert (table.list_closed_before(6), table.closed_count) == ([(5, "7")], 1)


def test_a_closed_call_needs_little_more_than_its_bytes():
    records = [replace(CLOSED, call_id=f"{number:032x}", closed_at_ms=40 * number) for number in range(1_000)]
    table = MemoryCallStore()
    tracemalloc.start()
    try:
        for record in records:
            table.put(record)
        used = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert used / len(records) < len(encode_record(records[-1])) + 80


def test_its_memory_stays_level_while_calls_come_and_go():
    table, used = MemoryCallStore(), []
    tracemalloc.start()
    try:
        for second in range(60):
            closed = [replace(CLOSED, call_id=f"{second}/{n}", closed_at_ms=second * 1_000 + n) for n in range(100)]
            forgotten = [call_id for _, call_id in table.list_closed_before((second - 10) * 1_000)]
            table.stage(TableChanges({one.call_id: one for one in closed}, forgotten), [])
            table.commit()
            used.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    assert used[-1] < 1.05 * used[19]


def test_a_start_refuses_a_wrong_row_until_a_later_one_replaces_it():
    log = decided_log()
    log.write_table_row(0, b"8", b"no record")
    log.commit()
    with pytest.raises(TableFaultError, match="is not a call record"):
        start(log)
    log.write_table_row(0, b"9", None)  # Kafka has compacted its record away
    log.write_table_row(0, b"8", encode_record(replace(CLOSED, call_id="8")))
    checkpoint = log.topics[FACTS.table_topic][2]
    log.write_table_row(0, checkpoint.key, with_checksum(checkpoint.value, TableChecksum(2, 3 + CLOSED.seq)))
    log.commit()
    state = start(log).state
    assert (list(state.partition.calls), state.partition.get_record("8").call_id, state.call_count) == (["7"], "8", 2)

"""The table in a store: partitions of one slot share it and never touch each other."""

import pytest

from epochfence.engine.closed_calls_on_disk import StoredTable
from epochfence.engine.startup_recovery import GapError, Recovery
from epochfence.errors import StoreError
from epochfence.protocol.admission import Parameters
from epochfence.protocol.partition import TableChanges
from epochfence.protocol.vocabulary import Cause
from epochfence.wire.codec import CHECKPOINT_KEY, NoLookup, OutputDecoder, build_event_decoders, encode_record
from epochfence.wire.errors import DecodeError
from tests.support.logs.builders import Log, call, compensation, result, timeout
from tests.support.logs.decided_log import decided_log
from tests.support.logs.memory_log import FACTS
from tests.support.logs.memory_store import MemoryStore

DECODER = OutputDecoder(NoLookup())


def rows() -> list[tuple[bytes, bytes | None]]:
    """What a topic holds of one call, and the checkpoint."""
    return [(record.key or b"", record.value) for record in decided_log().topics[FACTS.table_topic]]


@pytest.mark.parametrize("number", [0, 255, 65_535])
def test_a_partition_that_is_emptied_leaves_its_neighbours(number: int) -> None:
    store = MemoryStore()
    tables = [StoredTable(neighbour, store, DECODER) for neighbour in (number, number + 1)]
    for table in tables:
        table.fill(rows())
    tables[0].clear()
    assert tables[0].read_checkpoint() is None
    assert not list(tables[0].iter_open_calls())
    assert tables[1].read_checkpoint() is not None
    assert [record.call_id for record in tables[1].iter_open_calls()] == ["7"]


def test_a_record_that_is_none_ends_the_process_and_the_next_start_does_not_believe_the_store() -> None:
    store = MemoryStore()
    table = StoredTable(0, store, DECODER)
    table.fill(rows())
    (record,) = table.iter_open_calls()
    record.closed_at_ms = 5
    table.fill([(b"7", encode_record(record)), (CHECKPOINT_KEY, dict(rows())[CHECKPOINT_KEY])])
    (closed,) = (key for key in store.values if key[4:5] == b"c")
    store.values[closed] = b"damaged"
    with pytest.raises(StoreError, match="The next start rebuilds the store"):
        table.get_record("7")
    assert StoredTable(0, store, DECODER).read_checkpoint() is None


def test_a_start_finds_the_closed_calls_with_an_effect_that_may_still_stand() -> None:
    log, stored = Log(call(), timeout(1), compensation(2), result(1)), StoredTable(0, MemoryStore(), DECODER)
    checkpoint = dict(rows())[CHECKPOINT_KEY]
    assert log.record.closed_at_ms is not None
    stored.fill([(b"7", encode_record(log.record)), (CHECKPOINT_KEY, checkpoint)])
    assert list(stored.iter_lingering_calls()) == [log.record]
    assert stored.get_record("7") == log.record
    log.say(timeout(2, Cause.OPERATOR))
    log.say(compensation(3))
    stored.stage(
        TableChanges({"7": log.record}, []), [(b"", None), (b"7", encode_record(log.record)), (b"", checkpoint)]
    )
    stored.commit()
    assert stored.get_record("7") == log.record
    assert list(stored.iter_lingering_calls()) == []


def test_a_row_that_a_repair_has_overwritten_is_skipped() -> None:
    """Until Kafka compacts it away it lies in the topic, before the record that counts."""
    stored = StoredTable(0, MemoryStore(), DECODER)
    stored.fill([(b"7", b"somebody else's"), *rows()])
    assert [record.call_id for record in stored.iter_open_calls()] == ["7"]
    stored.fill([*rows(), (b"7", b"somebody else's")])
    with pytest.raises(DecodeError):
        list(stored.iter_open_calls())


def test_inputs_that_are_gone_are_not_blamed_on_the_store() -> None:
    log, store = decided_log(), MemoryStore()
    StoredTable(0, store, DECODER).fill(rows())
    was = dict(store.values)
    log.earliest = 2
    stored = StoredTable(0, store, DECODER)
    with pytest.raises(GapError):
        Recovery(0, log, FACTS, Parameters(), build_event_decoders(NoLookup()), DECODER, (0,) * 4, store=stored).run()
    assert store.values == was


def test_a_start_reads_the_tables_end_only_though_a_long_transaction_was_aborted_behind_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As `kill -9` leaves it. A table larger than memory must not be read into memory for that."""
    log, store = decided_log(), MemoryStore()
    StoredTable(0, store, DECODER).fill(rows())
    for number in range(5_000):
        log.write_table_row(0, str(number).encode(), b"never committed")
    log.abort()
    monkeypatch.setattr("epochfence.engine.table_topic.TableTopic.load", None)
    stored = StoredTable(0, store, DECODER)
    recovered = Recovery(
        0, log, FACTS, Parameters(), build_event_decoders(NoLookup()), DECODER, (0,) * 4, store=stored
    ).run()
    assert recovered.state.partition.calls.keys() == {"7"}

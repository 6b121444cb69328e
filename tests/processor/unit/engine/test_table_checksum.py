"""A table that has lost rows behind a valid checkpoint is never trusted: from the topic, a store or a standby."""

import random

import pytest

from epochfence.engine.closed_calls_on_disk import StoredTable
from epochfence.engine.process.assignment import split_table_rewrite
from epochfence.engine.process.standby.table_copy import Moment, TableCopy
from epochfence.engine.startup_recovery import Recovery, UnusableCopyError
from epochfence.engine.task import PartitionTask
from epochfence.errors import LogError
from epochfence.log.table_checksum import RowCounter, get_checksum, parse_checksum
from epochfence.operations.repair import RepairPlanner
from epochfence.protocol.admission import Parameters
from epochfence.protocol.ledgers import APPEND, build_ledger_request
from epochfence.wire.codec import CHECKPOINT_KEY, NoLookup, OutputDecoder, build_event_decoders
from tests.support.logs.builders import call, result
from tests.support.logs.generated_log import PARAMETERS, fill
from tests.support.logs.memory_archive import NAMES, TABLE, MemoryArchive
from tests.support.logs.memory_log import FACTS, MemoryLog
from tests.support.logs.memory_store import MemoryStore

DECODER = OutputDecoder(NoLookup())
DECODERS = build_event_decoders(NoLookup())
NO_GROUP = (0,) * 4
LEDGER = "\0~ledger/tickets"
ROWS = {LEDGER: 1, "paid": 4, "open": 3, "last": 5}
"""The seq of each row."""


def build_log():
    """Five writes of three records each: the checkpoint's tombstone, a row, and the checkpoint."""
    log = MemoryArchive()
    log.say(build_ledger_request("e", "tickets", APPEND, b"entry", 0, 0, "test", 0))
    log.say(call(call_id="paid"))
    log.say(call(call_id="open"))
    log.say(result(1, call_id="paid", incarnation=1))
    log.say(call(call_id="last"))
    return log


def recover(log, disk=None, **options):
    store = None if disk is None else StoredTable(0, disk, DECODER)
    options = {"store": store, **options}
    return Recovery(0, log, log.facts, Parameters(), DECODERS, DECODER, NO_GROUP, **options).run()


def read_rows(recovered):
    return {key: record.seq for key in (*ROWS, "foreign") if (record := recovered.state.partition.get_record(key))}


def write(log, rewrite):
    for rows in split_table_rewrite(rewrite):
        for key, value in rows:
            log.write_table_row(0, key, value)


def drop_checksums(log):
    """As release 0.8.0 writes the table."""
    log.topics[TABLE] = [row._replace(value=row.value and bytes(row.value)) for row in log.topics[TABLE]]


def follow(records, disk):
    copy = TableCopy.open(DECODER, None if disk is None else StoredTable(0, disk, DECODER))
    copy.start_at("id", 0, 0)
    copy.await_end(0, Moment.now())
    copy.apply([(record.key, record.value) for record in records], len(records), max_lag_s=3_600)
    return copy.finish()


@pytest.fixture(params=["memory", "disk"])
def disk(request):
    return MemoryStore() if request.param == "disk" else None


def test_the_checksum_counts_calls_and_ledgers_and_sums_their_seq():
    assert get_checksum(build_log().topics[TABLE][-1].value) == (4, 13)


@pytest.mark.parametrize("text", [None, b"", b"4", b"4 13 1", b"four 13"])
def test_a_header_in_another_format_is_no_checksum(text):
    assert parse_checksum(text) is None


def test_the_loader_counts_a_replaced_row_once():
    log = build_log()
    log.say(result(1, call_id="paid", incarnation=1))  # replaces a closed row
    recovered = recover(log)
    assert (recovered.state.partition.checksum, recovered.rewrite) == ((4, 15), None)


@pytest.mark.parametrize("lost", range(15))
def test_a_table_that_has_lost_its_oldest_records_is_rebuilt_once(disk, lost):
    log = build_log()
    del log.topics[TABLE][:lost]
    recovered = recover(log, disk)
    assert read_rows(recovered) == ROWS
    assert recovered.was_table_incomplete == (lost > 1)
    if recovered.rewrite is not None:
        write(log, recovered.rewrite)
    for again in (recover(log), recover(log, disk)):
        assert (read_rows(again), again.rewrite) == (ROWS, None)


def test_an_incomplete_table_that_is_also_behind_is_rebuilt(disk):
    log = build_log()
    log.topics[TABLE] = log.topics[TABLE][6:9]
    assert read_rows(recover(log, disk)) == ROWS


def test_a_foreign_tombstone_and_a_foreign_row_do_not_cancel_out(disk):
    log, other = build_log(), MemoryArchive()
    other.say(call(call_id="foreign"))
    log.write_table_row(0, b"paid", None)
    log.write_table_row(0, b"foreign", other.topics[TABLE][1].value)
    recovered = recover(log, disk)
    assert read_rows(recovered) == ROWS
    assert recovered.rewrite.records["foreign"] is None


def test_a_table_that_cannot_be_rebuilt_is_refused_with_its_cause_and_leaves_no_store(disk):
    log = build_log()
    del log.topics[TABLE][:12], log.topics[NAMES[0]][:1]
    cause = r"epoch-table\[0\] is incomplete: its checkpoint was written for 4 rows, and it has 1. It cannot be rebuilt"
    with pytest.raises(LogError, match=f"{cause}.* are gone.*`epochfence import`"):
        recover(log, disk)
    assert disk is None or disk.values == {}


def test_a_complete_store_needs_neither_the_rows_of_the_topic_nor_the_events():
    log, disk = build_log(), MemoryStore()
    recover(log, disk)
    del log.topics[TABLE][:12], log.topics[NAMES[0]][:1]
    assert read_rows(recover(log, disk)) == ROWS


@pytest.mark.parametrize("missed", [slice(0, 3), slice(9, 12)], ids=["a new row", "a change"])
def test_a_standby_that_has_missed_a_write_is_not_promoted_and_its_store_is_not_trusted(disk, missed):
    """It may have read on at its old offset, in a topic that was created again."""
    log = build_log()
    seen = list(log.topics[TABLE])
    del seen[missed]
    table = follow(seen, disk)
    with pytest.raises(UnusableCopyError, match="it is incomplete"):
        recover(log, store=None if disk is None else table.store, promoted=table)
    assert read_rows(recover(log, disk)) == ROWS


def test_a_standby_that_has_every_row_is_promoted_although_the_topic_was_cut(disk):
    log = build_log()
    table = follow(log.topics[TABLE], disk)
    del log.topics[TABLE][:12]
    assert read_rows(recover(log, store=None if disk is None else table.store, promoted=table)) == ROWS


def test_a_table_of_an_earlier_release_is_used_and_gets_a_checksum_with_its_next_write(disk):
    log = build_log()
    drop_checksums(log)
    recovered = recover(log, disk)
    assert (read_rows(recovered), recovered.rewrite, recovered.state.partition.checksum) == (ROWS, None, (4, 13))


def test_a_table_of_an_earlier_release_is_rebuilt_if_it_was_cut(disk):
    log = build_log()
    drop_checksums(log)
    del log.topics[TABLE][:12]
    follow(log.topics[TABLE], disk)
    assert read_rows(recover(log, disk)) == ROWS


def test_a_cut_table_of_an_earlier_release_still_opens_if_it_cannot_be_rebuilt(disk, caplog):
    log = build_log()
    drop_checksums(log)
    del log.topics[TABLE][:1], log.topics[NAMES[0]][:1]
    assert read_rows(recover(log, disk)) == ROWS
    assert "it may lack calls" in caplog.text


@pytest.mark.interpreted
def test_a_store_that_an_earlier_release_has_advanced_is_counted_again(monkeypatch):
    log, disk = build_log(), MemoryStore()
    follow(log.topics[TABLE][:6], disk)
    outdated = {key: value for key, value in disk.values.items() if key.endswith(b"\0n")}
    assert len(outdated) == 1
    recover(log, disk)
    disk.values |= outdated
    monkeypatch.setattr("epochfence.engine.table_topic.TableTopic.fill_store", None)
    assert recover(log, disk).state.partition.checksum == (4, 13)


def test_repair_completes_the_table():
    log = build_log()
    del log.topics[TABLE][:12]
    planner = RepairPlanner(log.facts, Parameters(), DECODERS, DECODER)
    plan = planner.plan(0, log, NO_GROUP)
    assert plan.describe() == ["build epoch-table again from the decisions (3 calls), and check each decision"]
    list(planner.write_transactions(plan, log, 0, log))
    assert not planner.plan(0, log, NO_GROUP).is_needed


def test_a_current_store_rewrites_an_empty_topic_that_cannot_be_rebuilt():
    log, disk, other = build_log(), MemoryStore(), MemoryArchive()
    recover(log, disk)
    other.say(call(call_id="foreign"))
    log.topics[TABLE] = other.topics[TABLE][:2]
    del log.topics[NAMES[0]][:1]
    recovered = recover(log, disk)
    assert read_rows(recovered) == ROWS
    write(log, recovered.rewrite)
    again = recover(log)
    assert (read_rows(again), again.rewrite) == (ROWS, None)


@pytest.mark.parametrize("flaw", ["behind", "missed a row", "lost a row"])
def test_no_other_store_rewrites_the_topic(flaw):
    log, disk = build_log(), MemoryStore()
    follow(log.topics[TABLE][3 * (flaw == "missed a row") : 12 if flaw == "behind" else None], disk)
    if flaw == "lost a row":
        del disk.values[b"\0\0\0\0cpaid"]
    del log.topics[TABLE][:], log.topics[NAMES[0]][:1]
    before = dict(disk.values)
    with pytest.raises(LogError, match="are gone"):
        recover(log, disk)
    assert disk.values == before


def test_a_standby_is_warm_only_while_its_copy_is_complete(disk):
    rows = [(record.key, record.value) for record in build_log().topics[TABLE]]
    copy = TableCopy.open(DECODER, None if disk is None else StoredTable(0, disk, DECODER))
    copy.start_at("id", 0, 0)
    copy.await_end(0, Moment.now())
    copy.apply(rows[12:], 3, max_lag_s=3_600)
    assert not copy.is_warm
    copy.apply(rows, 18, max_lag_s=3_600)
    assert copy.is_warm


def test_repair_rebuilds_an_emptied_table_and_its_plan_claims_no_rebuild(caplog):
    log, planner = build_log(), RepairPlanner(build_log().facts, Parameters(), DECODERS, DECODER)
    del log.topics[TABLE][:12]
    planner.plan(0, log, NO_GROUP)
    assert "built again" not in caplog.text
    log.topics[TABLE].clear()
    plan = planner.plan(0, log, NO_GROUP)
    assert plan.is_needed
    list(planner.write_transactions(plan, log, 0, log))
    assert not planner.plan(0, log, NO_GROUP).is_needed


@pytest.mark.parametrize("end", [9, 10, 11])
@pytest.mark.parametrize("is_cut", [False, True])
def test_a_reader_confirms_a_loss_in_what_was_written_meanwhile(end, is_cut):
    """The cleaner has removed the first row of "paid", whose second lies at the end of the first read."""
    log, counter = build_log(), RowCounter(DECODER)
    del log.topics[TABLE][4], log.topics[TABLE][: 2 * is_cut]
    for record in log.read(TABLE, 0, end):
        counter.add_record(record)
    assert (counter.confirm_loss(log, TABLE) is not None, counter.has_checkpoint) == (is_cut, True)


class CompactedLog(MemoryLog):
    def compact(self):
        table = self.topics[FACTS.table_topic]
        newest = {record.key: record for record in table}
        table[:] = sorted(record for record in newest.values() if record.value is not None)


@pytest.mark.parametrize("seed", range(3))
def test_every_checksum_that_a_task_writes_is_that_of_the_rows(disk, seed):
    """With ledgers, expiry, aborts, deferred writes and compaction."""
    log, dice = CompactedLog(), random.Random(seed)
    log.facts = FACTS  # for `recover`
    fill(log, seed, 400, ledgers=True)
    store = None if disk is None else StoredTable(0, disk, DECODER)
    state = Recovery(0, log, FACTS, PARAMETERS, DECODERS, DECODER, NO_GROUP, store=store).run().state
    task = PartitionTask(0, FACTS, PARAMETERS, DECODERS, state)
    offer_undecided(log, task)
    while task.decide(dice.randint(1, 20), 2**60, log):
        task.seal(2**60, log, with_table=dice.random() < 0.5)
        if dice.random() < 0.3:
            log.abort()
            task.abort()
            offer_undecided(log, task)
        else:
            log.commit()
            task.on_commit()
    table = log.topics[FACTS.table_topic]
    assert any(record.value is None and record.key != CHECKPOINT_KEY for record in table), "nothing has expired"
    seqs, counter = {}, RowCounter(DECODER)
    for _, _, key, value in table:
        counter.add(key, value)
        if key != CHECKPOINT_KEY:
            seqs[key] = value and DECODER.decode_record(value).seq
        elif value is not None:
            assert get_checksum(value) == (sum(map(bool, seqs.values())), sum(filter(None, seqs.values())))
            assert counter.find_loss() is None
    assert follow(table, MemoryStore()).checksum == get_checksum(table[-1].value)
    assert not recover(log).was_table_incomplete
    log.compact()
    assert not recover(log).was_table_incomplete


def offer_undecided(log, task):
    for index, (topic, start) in enumerate(zip(FACTS.input_topics, task.next_offsets, strict=True)):
        for record in log.read(topic, start, log.end_offsets[topic]):
            task.merge.offer(index, record.timestamp_ms, record.offset, record.key, record.value)
        task.merge.mark_end(index)

"""What a start makes of the log: a backlog, a table that is gone or old, odd ends of partitions, open transactions."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka import Producer

from epochfence.protocol.events import Event
from epochfence.wire.codec import CHECKPOINT_KEY, encode_event
from epochfence.wire.schemas import TOPIC_BY_EVENT_CLASS
from tests.support.logs import builders
from tests.support.logs.load import Load
from tests.support.processes.processor_process import RunningProcessor
from tests.support.servers.cluster import Cluster
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import stays, until

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="workers")]


@pytest.fixture
def sandbox(cluster: Cluster, prefix: str, tmp_path: Path) -> Iterator[Sandbox]:
    with Sandbox(cluster, prefix, tmp_path) as sandbox:
        yield sandbox.apply()


@pytest.fixture
def processor(sandbox: Sandbox) -> RunningProcessor:
    return sandbox.processor()


# ---- a backlog ----------------------------------------------------------------------------------------------------


def test_a_backlog_in_which_each_result_was_in_time_ends_in_commits_and_not_in_compensations(
    sandbox: Sandbox, processor: RunningProcessor
) -> None:
    send, count = sandbox.send, 150
    now = {"occurred_at_ms": 2**50}
    names = [f"call-{number}" for number in range(count)]
    incarnations = {name: send(builders.call(call_id=name, **now)) for name in names}
    for name in names:
        send(builders.result(1, call_id=name, incarnation=incarnations[name]))
    for name in names:
        send(builders.timeout(1, call_id=name))
    processor.start()
    sandbox.wait_decided(3 * count, processor)
    assert processor.stop() == 0
    report = sandbox.check(merge_order=True)
    assert report.counts["verdict COMMIT"] == count
    assert report.counts["verdict FENCE"] == 0
    assert report.counts["reason ALREADY_COMMITTED"] == count


def test_a_backlog_of_everything_is_decided_in_merge_order(sandbox: Sandbox, processor: RunningProcessor) -> None:
    load = sandbox.load(seed=11)
    for _ in range(6):
        load.wave(20)
    load.finish()
    processor.start()
    sandbox.wait_decided(load.total, processor)
    assert processor.stop() == 0
    sandbox.check(load, merge_order=True)


# ---- the table ----------------------------------------------------------------------------------------------------


def test_a_table_that_is_old_gone_or_undated_is_made_anew_from_the_decisions(
    sandbox: Sandbox, processor: RunningProcessor
) -> None:
    load = sandbox.load(seed=12)
    for _ in range(3):
        processor.start()
        load.wave(12)
        sandbox.wait_decided(load.total, processor)
        assert processor.stop() == 0  # it never leaves a table behind

    put_back(sandbox, transactions=1)
    load.wave(8)
    folds_again(sandbox, processor, load)
    sandbox.delete("epoch-table")
    sandbox.apply()
    load.finish()
    folds_again(sandbox, processor, load)
    take_the_date_away(sandbox)
    folds_again(sandbox, processor, load)


def folds_again(sandbox: Sandbox, processor: RunningProcessor, load: Load) -> None:
    """A start that has to fold again comes to the table that it ought to be, and decides what there is."""
    said = processor.stderr.stat().st_size
    processor.start()
    assert processor.wait_ready() == [0, 1, 2, 3]
    sandbox.wait_decided(load.total, processor)
    assert processor.stop() == 0
    assert processor.stderr.read_text("utf-8")[said:].count('"rolled_forward": true') == 4
    sandbox.check(load)


def put_back(sandbox: Sandbox, transactions: int) -> None:
    """Write the table again as it stood after so many of its transactions, over what it is now."""
    producer = Producer({"bootstrap.servers": sandbox.bootstrap, "acks": -1})
    for partition, records in enumerate(sandbox.read("epoch-table")):
        was: dict[bytes | None, bytes | None] = {}
        left = transactions
        for record in records:
            was[record.key] = record.value
            left -= record.key == CHECKPOINT_KEY
            if left == 0:
                break
        for key in {record.key for record in records}:
            producer.produce(sandbox.prefix + "epoch-table", was.get(key), key, partition)
    assert producer.flush(30) == 0


def take_the_date_away(sandbox: Sandbox) -> None:
    """No checkpoint any more, and a record of a call that there never was."""
    producer = Producer({"bootstrap.servers": sandbox.bootstrap, "acks": -1})
    for partition, records in enumerate(sandbox.read("epoch-table")):
        value = next(record.value for record in records if record.value and record.key != CHECKPOINT_KEY)
        producer.produce(sandbox.prefix + "epoch-table", value, b"never was", partition)
        producer.produce(sandbox.prefix + "epoch-table", None, CHECKPOINT_KEY, partition)
    assert producer.flush(30) == 0


# ---- ends of partitions, open transactions ------------------------------------------------------------------------


def test_partitions_that_end_in_a_commit_in_an_abort_or_are_empty_are_all_started_and_go_on(
    sandbox: Sandbox, processor: RunningProcessor
) -> None:
    producer, send = sandbox.transactional("somebody"), sandbox.send
    names = {number: sandbox.call_id_in(number, "call") for number in range(3)}  # partition 3 stays empty
    for number in (0, 1):
        in_transaction(sandbox, producer, builders.call(call_id=names[number], occurred_at_ms=2**50), commit=True)
    for number in (1, 2):
        in_transaction(sandbox, producer, builders.call(call_id=names[number], occurred_at_ms=2**50), commit=False)
    for decided in (2, 3):
        processor.start()
        assert processor.wait_ready() == [0, 1, 2, 3]
        sandbox.wait_decided(decided, processor)
        send(builders.result(1, call_id=names[decided - 2], incarnation=0))
        sandbox.wait_decided(decided + 1, processor)
        in_transaction(sandbox, producer, builders.result(1, call_id=names[2]), commit=False)
        assert processor.stop() == 0
    assert sandbox.check().counts["verdict COMMIT"] == 2


def in_transaction(sandbox: Sandbox, producer: Producer, event: Event, *, commit: bool) -> None:
    producer.begin_transaction()
    producer.produce(sandbox.prefix + TOPIC_BY_EVENT_CLASS[type(event)], encode_event(event), event.call_id.encode())
    producer.flush(30)
    if commit:
        producer.commit_transaction(30)
    else:
        producer.abort_transaction(30)


def test_events_behind_another_open_transaction_wait_until_it_ends(
    sandbox: Sandbox, processor: RunningProcessor
) -> None:
    producer, send = sandbox.transactional("somebody"), sandbox.send
    here, there = sandbox.call_id_in(0, "here"), sandbox.call_id_in(1, "there")
    for name in (here, there):
        send(builders.call(call_id=name, occurred_at_ms=2**50))
    processor.start()
    sandbox.wait_decided(2, processor)
    producer.begin_transaction()
    producer.produce(sandbox.prefix + "results", encode_event(builders.result(2, call_id=here)), here.encode())
    producer.flush(30)
    send(builders.result(1, call_id=here))
    send(builders.result(1, call_id=there))
    sandbox.wait_decided(3, processor)

    assert processor.stop() == 0
    processor.start()  # a start does not wait for it either
    assert processor.wait_ready() == [0, 1, 2, 3]
    send(builders.timeout(1, call_id=there))
    sandbox.wait_decided(4, processor)
    stays(lambda: sandbox.decided() == 4, "what lies behind it is not decided", for_s=1.5)

    producer.commit_transaction(30)
    sandbox.wait_decided(6, processor)
    assert processor.stop() == 0
    report = sandbox.check()
    assert report.counts["reason FUTURE_EPOCH"] == 1
    assert report.counts["verdict COMMIT"] == 2


@pytest.mark.parametrize("output", ["decisions", "epoch-table"])
def test_a_start_waits_for_a_transaction_on_the_outputs_before_it_believes_what_they_say(
    sandbox: Sandbox, processor: RunningProcessor, output: str
) -> None:
    """Up to the last stable offset only, it would miss what a predecessor has committed a moment ago."""
    load = sandbox.load(seed=13)
    load.wave(10)
    producer = sandbox.transactional("predecessor")
    producer.begin_transaction()
    producer.produce(sandbox.prefix + output, b"not committed", b"7", 2)
    producer.flush(30)
    processor.start()
    until(lambda: '"partition": 1' in processor.stderr.read_text("utf-8"), "it has come to partition 2")
    waits = lambda: processor.readies() == [] and sandbox.decided() == 0  # noqa: E731
    stays(waits, "it does not believe what may be taken back", for_s=2.0)
    producer.abort_transaction(30)
    sandbox.wait_decided(load.total, processor)
    assert processor.stop() == 0
    sandbox.check(load)

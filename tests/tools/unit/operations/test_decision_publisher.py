"""What ends up in `published-decisions` after faults of the cluster and of the state file."""

import json
from contextlib import closing, nullcontext
from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaError, KafkaException

from epochfence.errors import ClusterError, LogError, StoreError, UsageError
from epochfence.log.topics import DECISIONS
from epochfence.log.topics import PUBLISHED_DECISIONS as TOPIC
from epochfence.operations.publishing import gapless_writer
from epochfence.settings import load_settings
from tests.support.logs.publisher_cluster import BOOTSTRAP, ONLY_DECISIONS, Admin, PublisherCluster, Record

OUTAGE = KafkaError.NOT_ENOUGH_REPLICAS


@pytest.fixture
def kafka(monkeypatch, tmp_path):
    return PublisherCluster(monkeypatch, tmp_path, **ONLY_DECISIONS)


def saved(kafka):
    """The seq, the offset and the published seq that the file has for partition 0."""
    return json.loads(kafka.positions.read_text())[1].get("0")


def writer_of(kafka, max_bytes=1_000):
    kafka.create(TOPIC)
    return closing(gapless_writer.GaplessWriter(load_settings(), BOOTSTRAP, f"m.{TOPIC}", max_bytes, lambda: False))


def test_a_record_has_the_partition_and_the_place_of_its_decision(kafka):
    kafka.create(TOPIC, partitions=3)
    for call_id in "abc":
        kafka.cancel(call_id, partition=1)
    kafka.publish()
    assert [(one["partition"], one["seq"], one["offset"]) for one in kafka.values()] == [
        (1, 1, 0),
        (1, 2, 2),
        (1, 3, 4),
    ]
    position = f"{kafka.topics[DECISIONS].topic_id} {kafka.topics[TOPIC].topic_id} 3 4"
    assert kafka.partition(TOPIC, 1).records[2].headers == [("epochfence.position", position.encode())]


@pytest.mark.parametrize("file", ["lost", "stale", "damaged", "unreadable"])
def test_the_topic_says_where_each_partition_continues(kafka, caplog, file):
    kafka.cancel("a")
    kafka.publish()
    stale = kafka.positions.read_bytes()
    kafka.cancel("b")
    kafka.cancel("c")
    kafka.cancel("e", "f", partition=1)
    kafka.publish()
    kafka.positions.unlink()
    if file == "unreadable":
        kafka.positions.symlink_to(kafka.positions)
    elif file != "lost":
        kafka.positions.write_bytes(stale if file == "stale" else stale[:-1])
    kafka.cancel("d")
    kafka.fetch_size = 1
    kafka.publish()
    assert kafka.keys() == list("abcdef")
    assert ("cannot be read" in caplog.text) == (file in ("damaged", "unreadable"))


@pytest.mark.parametrize("kept", [0, 1])
@pytest.mark.parametrize("has_lost_its_file", [False, True])
def test_records_that_the_topic_has_lost_are_written_again(kafka, kept, has_lost_its_file):
    kafka.cancel("a", "b")
    kafka.append_to_ledger()
    kafka.publish()
    if has_lost_its_file:
        kafka.positions.unlink()
        kafka.publish()
    del kafka.partition(TOPIC).records[kept:]
    kafka.publish()
    assert kafka.keys() == ["a", "b"]


def test_the_file_says_where_a_partition_continues_whose_records_have_expired(kafka):
    kafka.cancel("a")
    kafka.publish()
    kafka.partition(TOPIC).expire()
    kafka.cancel("b")
    kafka.publish()
    assert (kafka.keys(), kafka.requests[f"fetch {TOPIC}"]) == (["a", "b"], 0)


@pytest.mark.parametrize("step", ["produce", "deliver"])
def test_the_file_never_passes_a_record_that_has_failed(kafka, step):
    kafka.cancel("a")
    kafka.publish()
    kafka.partition(TOPIC).expire()
    kafka.cancel("b", "c")
    kafka.before(f"{step} {TOPIC}", OUTAGE, OUTAGE)
    kafka.follow()
    assert kafka.keys() == ["a", "b", "c"]


def test_the_file_never_passes_a_record_that_a_stop_has_dropped(kafka):
    kafka.cancel("a")
    kafka.latency_s = 10
    kafka.before("poll", kafka.stop)
    kafka.publish()
    assert (kafka.keys(), saved(kafka)) == ([], None)


@pytest.mark.parametrize("code", [OUTAGE, KafkaError.TOPIC_AUTHORIZATION_FAILED])
def test_a_retry_continues_after_the_records_that_have_arrived(kafka, code):
    kafka.cancel("a", "b", "c", "d")
    kafka.before(f"deliver {TOPIC}", None, code, None, code)
    kafka.follow()
    assert kafka.keys() == list("abcd")


def test_a_last_record_that_expires_during_a_recovery_causes_another_try(kafka):
    kafka.cancel("a")
    kafka.publish()
    kafka.cancel("b")
    kafka.before(f"deliver {TOPIC}", OUTAGE)
    kafka.before(f"fetch {TOPIC}", None, kafka.partition(TOPIC).expire)
    kafka.follow()
    assert (kafka.keys(), kafka.requests["sleep"]) == (["a", "b"], 2)


@pytest.mark.parametrize("stops", [False, True])
def test_the_search_for_the_last_record_waits_for_a_broker_until_a_stop(kafka, stops):
    kafka.cancel("a")
    kafka.cancel("b", partition=1)
    kafka.publish()
    kafka.positions.unlink()
    kafka.before(f"fetch {TOPIC}", KafkaError._TRANSPORT, kafka.stop if stops else None)
    kafka.publish()
    assert (kafka.keys(), kafka.requests[f"fetch {TOPIC}"]) == (["a", "b"], 2 if stops else 3)


@pytest.mark.parametrize(
    "last",
    [None, Record(b"x", None)]
    + [Record(b"x", b"\0", [("epochfence.position", text)]) for text in (None, b"\xff", b"s t a b", b"s t 9 9")],
)
def test_a_last_record_of_another_writer_or_topic_gives_no_position(kafka, last):
    kafka.create(TOPIC)
    kafka.partition(TOPIC).records.append(last)
    kafka.cancel("a")
    assert kafka.publish() == {f"m.{TOPIC}": 1}


def test_a_second_publisher_that_is_ahead_is_not_taken_for_lost_decisions(kafka):
    kafka.cancel("a")
    kafka.publish()
    log, published = kafka.partition(DECISIONS), kafka.partition(TOPIC)
    later = log.records, published.records
    log.records, published.records = [], []
    kafka.positions.unlink()

    def let_the_others_write():
        log.records, published.records = later

    kafka.before(f"offsets {TOPIC}", let_the_others_write)
    kafka.publish()
    assert kafka.keys() == ["a"]


@pytest.mark.parametrize(
    ("partitions", "policy", "fix"),
    [
        (1, "delete", "add the missing partitions"),
        (2, "compact", "is compacted"),
        (2, "delete,compact", "is compacted"),
    ],
)
def test_a_topic_that_would_lose_decisions_is_refused_also_in_a_recovery(kafka, partitions, policy, fix):
    kafka.cancel("a")
    with pytest.raises(UsageError, match=fix):
        kafka.follow(lambda: kafka.create(TOPIC, partitions, {"cleanup.policy": policy}), lambda: kafka.advance(2))
    with pytest.raises(UsageError, match=fix):
        kafka.publish()
    assert kafka.keys() == []


def test_a_request_for_the_settings_that_never_ends_is_an_outage(kafka, monkeypatch):
    pending = Mock(
        **{"done.return_value": False, "result.side_effect": TimeoutError, "exception.side_effect": TimeoutError}
    )
    monkeypatch.setattr(Admin, "describe_configs", lambda *_, **__: {TOPIC: pending})
    with pytest.raises(ClusterError, match="does not answer"):
        kafka.publish()


@pytest.mark.parametrize("without_ids", [False, True])
@pytest.mark.parametrize("is_created_again", [False, True])
def test_a_topic_that_is_deleted_meanwhile_is_filled_again_in_order(kafka, is_created_again, without_ids):
    def delete():
        del kafka.topics[TOPIC]
        if is_created_again:
            kafka.create(TOPIC)
        kafka.cancel("b")
        kafka.before("fetch decisions", lambda: kafka.advance(2))

    kafka.began_without_ids = without_ids
    kafka.cancel("a")
    kafka.follow(delete)
    assert kafka.keys() == ["a", "b"]


def test_a_log_that_is_created_again_meanwhile_is_refused(kafka):
    def create_again():
        kafka.topics[DECISIONS].topic_id = "new"
        kafka.advance(2)

    kafka.cancel("a")
    with pytest.raises(UsageError, match="decisions of an earlier topic"):
        kafka.follow(create_again)


def test_once_does_not_succeed_if_the_topic_was_replaced_at_the_end(kafka):
    kafka.cancel("a", "b")
    kafka.before(f"deliver {TOPIC}", None, lambda: kafka.create(TOPIC))
    with pytest.raises(ClusterError, match="was deleted and recreated"):
        kafka.publish()
    kafka.publish()
    assert kafka.keys() == ["b", "a", "b"]


@pytest.mark.parametrize("partition", [0, 1])
def test_once_reports_decisions_that_are_cut_off_and_a_stop_does_not(kafka, partition):
    kafka.cancel("a", partition=partition)
    kafka.cancel("aborted late", "b", partition=partition)
    kafka.partition(DECISIONS, partition).records[2] = None
    with pytest.raises(LogError, match="seq 2 is missing"):
        kafka.publish()
    kafka.follow()
    assert kafka.keys() == ["a"]


def test_an_archive_may_be_skipped_for_a_partition_that_the_file_does_not_know(kafka, caplog):
    kafka.cancel("a")
    kafka.publish()
    kafka.cancel("missed", "missed too", "b", partition=1)
    kafka.partition(DECISIONS, 1).first = 2
    kafka.publish(skip_archived=True)
    assert kafka.keys() == ["a", "b"]
    assert "m.decisions[1]: seq 1 to 2 are archived" in caplog.text


def test_the_file_is_saved_every_two_seconds_and_at_a_stop(kafka):
    seen = []

    def observe():
        seen.append(saved(kafka))

    kafka.cancel("a")
    steps = [lambda: kafka.advance(1.875), observe, lambda: kafka.advance(0.125), observe, kafka.append_to_ledger]
    kafka.follow(*steps, *steps)
    assert [*seen, saved(kafka)] == [None, [1, 0, 1], [1, 0, 1], [2, 2, 1], [3, 4, 1]]


def test_the_file_is_saved_although_the_last_check_fails(kafka):
    kafka.cancel("a")
    kafka.before(f"deliver {TOPIC}", lambda: kafka.before(f"describe {TOPIC}", OUTAGE))
    with pytest.raises(ClusterError):
        kafka.publish()
    assert saved(kafka) == [1, 0, 1]


@pytest.mark.parametrize("is_running", [False, True])
def test_a_file_that_cannot_be_saved_ends_the_publisher_and_frees_the_lock(kafka, is_running):
    def block():
        kafka.positions.unlink(missing_ok=True)
        kafka.positions.mkdir()

    kafka.cancel("a")
    kafka.before(f"deliver {TOPIC}" if is_running else "fetch decisions", block)
    with pytest.raises(StoreError) as raised:  # its traceback keeps an unclosed file alive
        kafka.follow()
    assert kafka.keys() == (["a"] if is_running else [])
    kafka.positions.rmdir()
    kafka.publish()
    assert kafka.keys() == ["a"]
    raised.match(r"cannot write.*--state")


@pytest.mark.parametrize(("latency_s", "arrives"), [(30.5, True), (31, False)])
def test_each_write_waits_thirty_seconds_and_one_poll_for_its_acknowledgement(kafka, latency_s, arrives):
    kafka.cancel("a")
    kafka.cancel("b", partition=1)
    kafka.latency_s = latency_s
    with nullcontext() if arrives else pytest.raises(ClusterError, match="no acknowledgement in 30 s"):
        kafka.publish()
    assert kafka.keys() == (["a", "b"] if arrives else [])


@pytest.mark.parametrize(("max_bytes", "batches"), [(600, [3, 3, 1]), (599, [2, 2, 2, 1])])
def test_no_more_than_one_batch_is_in_flight(kafka, max_bytes, batches):
    with writer_of(kafka, max_bytes) as writer:
        for _ in range(7):
            writer.write(0, bytes(10), bytes(30), [])  # 200 bytes with the overhead
        writer.flush()
        (producer,) = kafka.open_clients
    assert (kafka.batches, producer.config["batch.size"]) == (batches, max_bytes)


def test_batches_fit_the_topic_and_none_follows_one_that_has_failed(kafka):
    kafka.create(TOPIC, config={"max.message.bytes": "1900"})
    kafka.cancel("a", "b", "c")
    kafka.before(f"deliver {TOPIC}", None, OUTAGE)
    with pytest.raises(ClusterError):
        kafka.publish()
    assert (kafka.keys(), kafka.batches) == (["a"], [1, 1])


def collision(cause):
    """What confluent_kafka raises if a fatal error meets a delivery report."""
    error = SystemError()
    error.__cause__ = cause
    return error


FATAL = KafkaException(KafkaError(KafkaError._GAPLESS_GUARANTEE, "a gap"))
each_fatal_error = pytest.mark.parametrize(
    ("fatal", "message"), [(FATAL, "a gap"), (collision(FATAL), "a gap"), (collision(None), "Fatal error")]
)


@each_fatal_error
def test_after_a_fatal_error_the_report_of_the_record_names_the_cause(kafka, fatal, message):
    kafka.cancel("a", "b")
    kafka.before("poll", fatal)
    kafka.before(f"deliver {TOPIC}", KafkaError.MSG_SIZE_TOO_LARGE)
    with pytest.raises(UsageError, match="too large"):
        kafka.follow()


@each_fatal_error
def test_a_fatal_error_whose_report_fails_too_is_an_outage(kafka, caplog, fatal, message):
    kafka.cancel("a", "b")
    kafka.before("poll", fatal, fatal)
    kafka.follow()
    assert (kafka.keys(), message in caplog.text) == (["a", "b"], True)


def test_a_refusal_does_not_wait_for_the_reports_of_other_partitions(kafka, monkeypatch):
    def open_producer(config):
        def flush(timeout_s):
            kafka.advance(timeout_s)
            config["on_delivery"](KafkaError(KafkaError.MSG_SIZE_TOO_LARGE), None)
            return 1

        return Mock(flush=flush)

    monkeypatch.setattr(gapless_writer, "Producer", open_producer)
    with writer_of(kafka) as writer, pytest.raises(UsageError, match="too large"):
        writer.flush()

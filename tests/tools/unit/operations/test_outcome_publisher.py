"""What ends up in `outcomes` after faults of the cluster and of the state file."""

import sqlite3
from contextlib import closing

import pytest
from confluent_kafka import KafkaError, KafkaException

from epochfence.errors import AccessError, ClusterError, StoreError
from epochfence.log.topics import OUTCOMES
from epochfence.wire.routing import partition_for_key
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.publisher_cluster import PublisherCluster


@pytest.fixture
def kafka(monkeypatch, tmp_path):
    return PublisherCluster(monkeypatch, tmp_path)


def published(kafka, field="outcome"):
    return [value[field] for value in kafka.values(OUTCOMES)]


def undo(kafka):
    for event in (call(call_id="undo/7"), timeout(1, call_id="undo/7"), compensation(2, call_id="undo/7")):
        kafka.decide(event, partition=1)


def test_each_change_is_published_and_a_lost_file_repeats_only_the_newest(kafka):
    kafka.follow(lambda: kafka.decide(call()), lambda: kafka.decide(result(1)), lambda: undo(kafka))
    kafka.state.unlink()
    kafka.fetch_size = 1
    kafka.publish()
    assert published(kafka) == ["done", "undone", "undone"]


def test_a_start_that_is_interrupted_writes_no_earlier_outcome(kafka):
    kafka.decide(call(), result(1))
    undo(kafka)
    kafka.before("fetch decisions", None, ClusterError("down"))
    kafka.follow()
    assert published(kafka) == ["undone"]


def test_an_undo_or_an_answer_without_its_call_has_no_record(kafka):
    undo(kafka)
    kafka.decide(result(1, call_id="unknown"))
    assert kafka.publish() == {"m.outcomes": 0}


@pytest.mark.parametrize("step", ["offsets", "fetch"])
def test_it_waits_for_the_permission_to_read_the_labels(kafka, step):
    kafka.decide(call(labels={"order": "4711"}), result(1), partition=1)
    kafka.before(f"{step} tool-calls", *[KafkaError.TOPIC_AUTHORIZATION_FAILED] * 2)
    kafka.follow()
    assert (published(kafka, "labels"), kafka.requests["sleep"]) == ([{"order": "4711"}], 2)


def test_a_stop_while_it_reads_the_labels_loses_nothing(kafka):
    def stop_in_an_outage():
        kafka.stop()
        raise KafkaException(KafkaError(KafkaError._TRANSPORT))

    kafka.decide(call(labels={"order": "4711"}), result(1))
    kafka.before("fetch tool-calls", stop_in_an_outage)
    assert (kafka.publish(), kafka.requests["fetch tool-calls"]) == ({"m.outcomes": 0}, 1)
    kafka.publish()
    assert published(kafka, "labels") == [{"order": "4711"}]


def test_one_consumer_reads_the_labels_of_all_batches(kafka):
    clients = []
    kafka.before("fetch tool-calls", *[lambda: clients.append(set(kafka.open_clients))] * 2)
    kafka.follow(lambda: kafka.decide(call()), lambda: kafka.decide(call(call_id="8")))
    assert clients[0] == clients[1]


def test_a_lost_permission_to_write_is_named(kafka):
    kafka.cancel("a")
    kafka.before("deliver outcomes", KafkaError.TOPIC_AUTHORIZATION_FAILED)
    with pytest.raises(AccessError, match=r"WRITE on the topic m\.outcomes"):
        kafka.publish()


@pytest.mark.parametrize(("calls", "batches"), [(200, [200]), (201, [200, 1])])
def test_two_hundred_calls_with_results_are_written_at_once(kafka, calls, batches):
    kafka.cancel(*map(str, range(calls)))
    assert (kafka.publish(with_answers=True), kafka.batches) == ({"m.outcomes": calls}, batches)


def test_only_the_batch_that_has_failed_is_written_again(kafka):
    kafka.create(OUTCOMES, partitions=1)
    call_ids = list(map(str, range(201)))
    kafka.cancel(*call_ids)
    kafka.before("deliver outcomes", *[None] * 200, KafkaError._MSG_TIMED_OUT)
    kafka.follow(with_answers=True)
    assert kafka.keys(OUTCOMES) == call_ids


def test_no_batch_begins_after_a_stop(kafka):
    kafka.cancel("a")
    kafka.before("fetch decisions", kafka.stop)
    kafka.publish()
    assert kafka.keys(OUTCOMES) == []


@pytest.mark.parametrize(
    ("statement", "written"), [("INSERT ON positions", []), ("INSERT ON due", []), ("DELETE ON due", ["done"])]
)
def test_a_store_that_fails_ends_the_publisher_and_loses_nothing(kafka, statement, written):
    def execute(text):
        with closing(sqlite3.connect(kafka.state, timeout=0)) as database:
            return database.execute(text).fetchall()

    kafka.publish()
    execute(f"CREATE TRIGGER fault BEFORE {statement} BEGIN SELECT RAISE(FAIL, 'disk full'); END")
    kafka.decide(call(), result(1))
    with pytest.raises(StoreError) as raised:  # its traceback keeps an unclosed file alive
        kafka.follow()
    assert (published(kafka), len(execute("SELECT * FROM stories"))) == (written, len(written))
    execute("DROP TRIGGER fault")
    kafka.publish()
    assert published(kafka) == [*written, "done"]
    raised.match("disk full")


@pytest.mark.parametrize(("is_same_topic", "count"), [(True, 3), (False, 5)])
def test_a_key_keeps_its_partition_until_the_topic_is_replaced(kafka, is_same_topic, count):
    kafka.create(OUTCOMES, partitions=3)
    topic_id = kafka.topics[OUTCOMES].topic_id
    kafka.publish()
    kafka.create(OUTCOMES, partitions=5)
    if is_same_topic:
        kafka.topics[OUTCOMES].topic_id = topic_id
    kafka.cancel(*"abcdefgh")
    kafka.publish(with_answers=True)  # this empties the store
    places = {record.key: number for number in range(5) for record in kafka.partition(OUTCOMES, number).records}
    assert places == {key: partition_for_key(key, count) for key in map(str.encode, "abcdefgh")}


def test_a_change_of_answers_publishes_each_call_again(kafka):
    kafka.decide(call(), result(1))
    for with_answers in (False, True, True, False):
        kafka.publish(with_answers=with_answers)
    assert published(kafka, "answer") == [None, "seat 12 held", None]


def test_a_new_schema_publishes_each_ended_call_again_from_the_file(kafka):
    kafka.decide(call(), result(1), call(call_id="running"))
    undo(kafka)
    for schema_id in (7, 8, 8):
        kafka.schema_id = schema_id
        kafka.publish(is_avro=True)
        kafka.partition("decisions").expire()
    assert [(record.key, record.value[4]) for record in kafka.records(OUTCOMES)] == [(b"7", 7), (b"7", 8)]


def test_a_new_topic_also_gets_the_calls_that_are_archived(kafka):
    kafka.cancel("a")
    kafka.publish()
    kafka.partition("decisions").expire()
    kafka.create(OUTCOMES)
    assert kafka.publish() == {"m.outcomes": 1}


def test_a_policy_that_drops_outcomes_is_named_also_if_it_is_set_meanwhile(kafka, caplog):
    def misconfigure():
        assert "cleanup.policy" not in caplog.text
        kafka.topics[OUTCOMES].config = {"cleanup.policy": "delete"}
        kafka.advance(2)

    kafka.create(OUTCOMES, config={"cleanup.policy": "compact"})
    kafka.follow(misconfigure, lambda: kafka.cancel("a"))
    assert (kafka.keys(OUTCOMES), caplog.text.count("cleanup.policy is delete, should be compact")) == (["a"], 1)


DAY_S = 86_400


def stored(kafka):
    with closing(sqlite3.connect(kafka.state)) as database:
        return sorted(key.decode() for (key,) in database.execute("SELECT call_id FROM stories"))


@pytest.mark.parametrize("is_set_later", [False, True])
def test_a_retention_forgets_resolved_calls_and_repeats_the_others(kafka, monkeypatch, is_set_later):
    monkeypatch.setattr("epochfence.operations.publishing.store._MAX_REVIEWS", 1)
    kafka.create(OUTCOMES, partitions=1)
    kafka.decide(call(), result(1), call(call_id="running"), call(call_id="open"), timeout(1, call_id="open"))
    undo(kafka)
    if not is_set_later:
        kafka.settings = {"outcomes_retention_ms": 30 * DAY_S * 1000}
    kafka.publish()
    kafka.settings = {"outcomes_retention_ms": 30 * DAY_S * 1000}
    seen = []
    for days in (11, 9, 9, 2):
        kafka.advance(days * DAY_S)
        seen.append((kafka.publish()["m.outcomes"], len(stored(kafka))))
    assert seen == [(1, 4), (0, 4), (1, 4), (0, 2)]
    assert (stored(kafka), kafka.keys(OUTCOMES)[2:]) == (["open", "running"], ["open", "open"])


def test_an_old_call_is_published_before_it_expires_and_so_is_its_later_rollback(kafka):
    kafka.settings = {"outcomes_retention_ms": 10_000}
    kafka.decide(call(), result(1))
    kafka.advance(30 * DAY_S)
    kafka.publish()
    kafka.publish()
    assert stored(kafka) == []
    undo(kafka)
    kafka.publish()
    kafka.publish()
    assert (published(kafka), published(kafka, "tool"), stored(kafka)) == (["done", "undone"], ["reserve"] * 2, [])


def test_a_call_stays_in_the_file_while_the_processor_knows_it(kafka):
    kafka.settings = {"outcomes_retention_ms": 10_000}
    kafka.decide(call(), result(1))
    for _ in range(2):
        kafka.advance(20)
        kafka.publish()
    assert stored(kafka) == ["7"]


@pytest.mark.parametrize(
    "script",
    ["DROP TABLE seqs; DROP TABLE log_retention", "UPDATE seqs SET next_offset = 2, seq = 1"],
    ids=["written", "advanced"],
)
def test_a_file_of_release_0_7_1_continues(kafka, script):
    kafka.cancel("a")
    kafka.cancel("b")
    kafka.publish()
    with closing(sqlite3.connect(kafka.state)) as database:
        database.executescript(script)
    kafka.cancel("c")
    assert kafka.publish() == {"m.outcomes": 1}

"""What holds for both published topics: outages, stops, the seal, and the status."""

import pytest
from confluent_kafka import KafkaError

from epochfence.errors import ClusterError, LogError, UsageError
from epochfence.log.kafka.reader import Stopped
from epochfence.log.topics import DECISIONS, OUTCOMES, PUBLISHED_DECISIONS
from epochfence.operations.publishing import target
from tests.support.logs.builders import call, result, timeout
from tests.support.logs.publisher_cluster import PublisherCluster, Record

OUTAGE = KafkaError.NOT_ENOUGH_REPLICAS


@pytest.fixture(params=[OUTCOMES, PUBLISHED_DECISIONS])
def topic(request):
    return request.param


@pytest.fixture
def kafka(monkeypatch, tmp_path, topic):
    return PublisherCluster(monkeypatch, tmp_path, outcomes=topic == OUTCOMES, decisions=topic != OUTCOMES)


@pytest.mark.parametrize("fetch_size", [1, 2, 1_000])
def test_once_publishes_all_partitions_and_the_next_start_continues(kafka, topic, caplog, fetch_size):
    kafka.fetch_size = fetch_size
    assert kafka.publish() == {f"m.{topic}": 0}
    kafka.cancel("a", "b")
    kafka.append_to_ledger()
    kafka.cancel("c")
    kafka.cancel("d", partition=1)
    assert kafka.publish() == {f"m.{topic}": 4}
    kafka.cancel("e", partition=1)
    assert kafka.publish() == {f"m.{topic}": 1}
    assert (sorted(kafka.keys(topic)), "WARNING" in caplog.text) == (list("abcde"), False)


@pytest.mark.parametrize("call_ids", ["a", "ab"])
def test_once_reads_the_very_last_offset(kafka, topic, call_ids):
    kafka.fetch_size = 1
    for call_id in call_ids:
        kafka.cancel(call_id, partition=1)
    kafka.partition(DECISIONS, 1).records.pop()  # an imported log has no commit markers
    kafka.publish()
    assert sorted(kafka.keys(topic)) == list(call_ids)


def test_a_decision_waits_for_its_seal_also_across_a_restart(kafka, topic):
    kafka.cancel("a")
    kafka.cancel("b", "c")
    log = kafka.partition(DECISIONS)
    log.records, rest = log.records[:-2], log.records[-2:]
    kafka.publish()
    assert kafka.keys(topic) == ["a"]
    log.records += rest
    kafka.publish()
    assert sorted(kafka.keys(topic)) == ["a", "b", "c"]


def test_a_void_run_right_after_the_stored_position_is_not_published(kafka, topic):
    kafka.cancel("another first call")
    kafka.cancel("void")
    void = kafka.records(DECISIONS)[-1]
    kafka.new_log()
    kafka.cancel("a")
    kafka.publish()
    kafka.partition(DECISIONS).records.append(void)
    kafka.cancel("b")
    kafka.publish()
    assert sorted(kafka.keys(topic)) == ["a", "b"]


@pytest.mark.parametrize("step", ["produce", "deliver"])
@pytest.mark.parametrize(
    ("code", "raised", "message"),
    [
        (OUTAGE, ClusterError, "could not write to m."),
        (KafkaError.UNKNOWN_TOPIC_OR_PART, ClusterError, "no longer exists"),
        (KafkaError.MSG_SIZE_TOO_LARGE, UsageError, "raise its max.message.bytes"),
    ],
)
def test_a_failed_write_ends_once_and_the_next_start_makes_up_for_it(kafka, topic, step, code, raised, message):
    kafka.create(topic, config={"max.message.bytes": "1000000"})
    kafka.cancel("a", "b", "c")
    kafka.before(
        f"{step} {topic}", None, code, KafkaError._PURGE_QUEUE if topic == OUTCOMES and step == "deliver" else None
    )
    with pytest.raises(raised, match=message):
        kafka.publish()
    assert "b" not in kafka.keys(topic)
    kafka.publish()
    assert set(kafka.keys(topic)) == {"a", "b", "c"}


@pytest.mark.parametrize("second", ["offsets decisions", "fetch decisions", "produce {}", "deliver {}"])
def test_a_recovery_that_fails_is_retried_every_two_seconds(kafka, topic, caplog, second):
    seen = []

    def observe():
        seen.append((kafka.now_s - 1_000, kafka.is_ready(), kafka.lag(), kafka.statuses[0].written))

    def fail_again():
        observe()
        kafka.before(second.format(topic), ClusterError("the second failure"))

    kafka.before(f"deliver {topic}", OUTAGE)
    kafka.before("sleep", fail_again, observe)
    kafka.follow(observe, lambda: kafka.cancel("a"), observe)
    # The outbox is written without another fetch.
    progress = ([0, 0], 1) if (topic, second) == (OUTCOMES, "fetch decisions") else ([2, 0], 0)
    assert seen == [(0, True, [0, 0], 0), (0, False, [2, 0], 0), (2, False, *progress), (4, True, [0, 0], 1)]
    assert kafka.keys(topic) == ["a"]
    assert "the second failure" in caplog.text


def test_it_stays_live_through_a_long_outage_and_stops_on_request(kafka):
    live = []
    kafka.before("fetch decisions", ClusterError("down"))
    kafka.before("sleep", lambda: kafka.before("offsets decisions", *[OUTAGE] * 201), *[None] * 199)
    kafka.before("sleep", lambda: live.append(kafka.statuses[0].live().ok), kafka.stop)
    kafka.publish(follow=True)
    assert (live, kafka.requests["sleep"], kafka.requests["fetch decisions"]) == ([True], 202, 1)


def test_it_stays_live_on_an_idle_log(kafka):
    live = []
    kafka.follow(lambda: kafka.advance(301), lambda: live.append(kafka.statuses[0].live().ok))
    assert live == [True]


def test_it_is_ready_only_when_all_partitions_have_caught_up(kafka, topic):
    ready = []

    def observe():
        ready.append(kafka.is_ready())

    kafka.cancel("a")
    kafka.cancel("b", partition=1)
    kafka.before(f"deliver {topic}", observe, observe)
    kafka.follow(observe, lambda: ready.append(kafka.lag()))
    assert ready == [False, False, True, [0, 0]]


def test_a_stop_does_not_wait_for_an_acknowledgement_and_loses_nothing(kafka, topic):
    kafka.cancel("before")
    kafka.publish()
    kafka.cancel("a")
    kafka.latency_s = 20
    kafka.before("poll", kafka.stop)
    assert kafka.publish(follow=True) == {f"m.{topic}": 0}
    assert kafka.keys(topic) == ["before"]
    kafka.publish()
    assert sorted(kafka.keys(topic)) == ["a", "before"]


def test_an_outage_at_the_start_is_not_waited_for(kafka):
    kafka.before("describe decisions", OUTAGE, OUTAGE)
    with pytest.raises(ClusterError):
        kafka.follow()


@pytest.mark.parametrize("unknown_s", [10, 11])
def test_a_broker_has_ten_seconds_to_learn_of_the_new_topic(kafka, topic, unknown_s):
    kafka.cancel("a")
    kafka.before(f"describe {topic}", None, *[KafkaError.UNKNOWN_TOPIC_OR_PART] * (4 * unknown_s))
    if unknown_s == 10:
        assert kafka.publish() == {f"m.{topic}": 1}
    else:
        with pytest.raises(UsageError, match="topics are missing"):
            kafka.publish()


def test_a_lost_permission_to_describe_the_log_is_waited_for(kafka, topic):
    kafka.cancel("a")
    kafka.before("fetch decisions", ClusterError("down"))
    kafka.before("sleep", lambda: kafka.before("offsets decisions", KafkaError.TOPIC_AUTHORIZATION_FAILED))
    kafka.follow()
    assert (kafka.keys(topic), kafka.requests["sleep"]) == (["a"], 2)


def test_a_record_that_is_no_decision_is_not_skipped(kafka, topic):
    kafka.partition(DECISIONS).records.append(Record(b"a", b"no decision"))
    for _ in range(2):
        with pytest.raises(LogError):
            kafka.follow()


def test_an_archive_of_published_decisions_goes_unnoticed(kafka, topic, caplog):
    kafka.cancel("a")
    kafka.append_to_ledger()
    kafka.publish()
    kafka.partition(DECISIONS).expire()
    kafka.publish()
    kafka.cancel("b")
    kafka.publish()
    assert (sorted(kafka.keys(topic)), "WARNING" in caplog.text) == (["a", "b"], False)


def test_an_archive_of_one_unread_decision_stops_it_until_the_state_is_deleted(kafka, topic, caplog):
    kafka.cancel("a")
    kafka.publish()
    kafka.cancel("missed")
    kafka.partition(DECISIONS).first = 3
    kafka.cancel("b")
    for _ in range(2):
        with pytest.raises(LogError, match=r"@2, the next decision to publish, was archived|seq 2 to 2 are archived"):
            kafka.follow()
    assert kafka.keys(topic) == ["a"]
    (kafka.state if topic == OUTCOMES else kafka.positions).unlink()
    kafka.publish(skip_archived=True)
    assert (sorted(kafka.keys(topic)), caplog.text.count("left out")) == (["a", "b"], 1)


def test_a_first_start_must_be_allowed_to_skip_a_single_archived_decision(kafka, topic, caplog):
    kafka.cancel("missed", "a")
    kafka.partition(DECISIONS).first = 1
    for _ in range(2):
        with pytest.raises(UsageError, match="add --skip-archived"):
            kafka.follow()
    assert kafka.keys(topic) == []
    kafka.publish(skip_archived=True)
    assert (kafka.keys(topic), caplog.text.count("left out")) == (["a"], 1)
    kafka.cancel("b")
    kafka.publish()
    assert sorted(kafka.keys(topic)) == ["a", "b"]


def test_a_log_that_has_lost_its_last_decision_is_refused(kafka):
    kafka.cancel("a", "b")
    kafka.partition(DECISIONS).records.pop()
    kafka.publish()
    kafka.publish()
    kafka.partition(DECISIONS).records.pop()
    with pytest.raises(LogError, match=r"the next decision to publish, was archived|ends before seq 2"):
        kafka.follow()


def test_the_registry_gets_a_minute_and_learns_of_a_stop(kafka, monkeypatch):
    def open_registry(url, stopping, warn, *, timeout_ms):
        assert (timeout_ms, stopping()) == (60_000, False)
        kafka.stop()
        assert stopping()
        raise Stopped

    monkeypatch.setattr(target, "Registry", open_registry)
    kafka.publish(is_avro=True)
    assert kafka.is_stopping


def test_avro_is_written_only_under_a_registered_schema(kafka, topic):
    kafka.cancel("a")
    kafka.before("register", ClusterError("no registry"), Stopped())
    with pytest.raises(ClusterError, match="no registry"):
        kafka.publish(is_avro=True)
    assert kafka.publish(is_avro=True) == {f"m.{topic}": 0}
    kafka.publish(is_avro=True)
    assert [record.value[:5] for record in kafka.records(topic)] == [b"\0\0\0\0\7"]
    names = {field["name"] for field in kafka.subjects[f"m.{topic}-value"]["fields"]}
    assert ("answer" if topic == OUTCOMES else "verdict") in names


@pytest.mark.parametrize(("limit", "fits"), [("24096", False), ("26000", True), (None, True)])
def test_a_body_is_left_out_if_the_topic_has_no_room(kafka, topic, limit, fits):
    kafka.create(topic, config={"max.message.bytes": limit, "cleanup.policy": None})
    kafka.decide(call(), result(1, payload=b"x" * 20_000))
    kafka.publish(with_answers=True, with_bodies=True)
    assert (b"x" * 20_000 in kafka.records(topic)[-1].value) == fits


def test_a_cluster_may_hide_the_topics_settings_but_an_acl_may_not(kafka, topic):
    kafka.cancel("a")
    kafka.before(f"configs {topic}", KafkaError.TOPIC_AUTHORIZATION_FAILED, KafkaError.UNSUPPORTED_VERSION)
    with pytest.raises(UsageError, match=f"DESCRIBE_CONFIGS on the topic m.{topic}"):
        kafka.publish()
    assert kafka.publish() == {f"m.{topic}": 1}


@pytest.mark.parametrize(("setting", "limit"), [(None, 1_000_000), (2**20 - 1, 2**20 - 1), (2**20 + 1, 2**20)])
def test_a_record_leaves_room_for_its_framing_and_stays_below_one_mebibyte(setting, limit):
    assert target.get_max_record_bytes(setting) == limit - 4_096


def test_behind_a_gap_it_is_not_ready_and_lags_and_publishes_the_other_partitions(kafka, topic, caplog):
    def lose():
        kafka.cancel("lost", "b")
        kafka.cancel("c")
        kafka.partition(DECISIONS).records[2] = None

    def observe():
        gauges = {family.name.rpartition("_")[2]: family.samples for family in kafka.statuses[0].collect()}
        seen.append((kafka.is_ready(), kafka.lag(), gauges["gaps"][0].value))

    seen = []
    kafka.cancel("a")
    kafka.follow(observe, lose, lambda: kafka.cancel("d", partition=1), observe)
    assert seen == [(True, [0, 0], 0), (False, [5, 0], 1)]
    assert (sorted(kafka.keys(topic)), caplog.text.count("seq 2 is missing")) == (["a", "d"], 1)
    with pytest.raises(LogError, match="seq 2 is missing"):
        kafka.publish()


@pytest.mark.parametrize("lost_offsets", [[0], [1, 3]])
def test_a_gap_at_the_first_decision_to_read_is_noticed(kafka, lost_offsets):
    kafka.cancel("a", "b")
    if 0 not in lost_offsets:
        kafka.publish()
    kafka.cancel("c")
    kafka.cancel("d")
    for offset in lost_offsets:
        kafka.partition(DECISIONS).records[offset] = None
    kafka.partition(DECISIONS).first = lost_offsets[0]
    with pytest.raises(LogError, match="is missing"):
        kafka.publish()


@pytest.mark.parametrize("without_ids", [False, True])
@pytest.mark.parametrize("is_created_again", [False, True])
def test_a_topic_that_is_deleted_on_an_idle_log_is_filled_again(kafka, topic, is_created_again, without_ids):
    def delete():
        del kafka.topics[topic]
        if is_created_again:
            kafka.create(topic, partitions=2 if topic != OUTCOMES else 1)
        kafka.advance(2)

    kafka.began_without_ids = without_ids
    kafka.cancel(*"abcd")
    kafka.follow(delete)
    assert sorted(kafka.keys(topic)) == list("abcd")


@pytest.mark.parametrize("step", ["deliver {}", "fetch decisions"])
def test_a_lost_acl_is_waited_for(kafka, topic, step):
    kafka.cancel("a")
    kafka.before(step.format(topic), *[KafkaError.TOPIC_AUTHORIZATION_FAILED] * 2)
    kafka.follow()
    assert (kafka.keys(topic), kafka.requests["sleep"]) == (["a"], 2)


def test_a_limit_that_is_lowered_meanwhile_is_adopted(kafka, topic):
    def lower():
        kafka.topics[topic].config = {"max.message.bytes": "2000"}
        kafka.before(f"deliver {topic}", KafkaError.MSG_SIZE_TOO_LARGE)
        labels = dict.fromkeys("abcdefghij", "x" * 200)
        kafka.decide(call(labels=labels), result(1, payload=b"x" * 20_000))

    kafka.create(topic, config={"max.message.bytes": "1000000"})
    kafka.follow(lower, with_answers=True, with_bodies=True)
    assert max(len(record.value) for record in kafka.records(topic)) < 2_000
    assert b"truncated" in kafka.records(topic)[-1].value


@pytest.mark.parametrize("is_avro", [False, True])
def test_no_key_or_string_has_a_nul(kafka, topic, is_avro):
    odd = {"call_id": "x\0y"}
    kafka.decide(call(tool="x\0y", labels={"x\0y": "x\0y"}, **odd), timeout(1, **odd))
    kafka.publish(is_avro=is_avro, with_bodies=True)
    assert set(kafka.keys(topic)) == {"x␀y"}
    assert not [record for record in kafka.records(topic) if b"x\0y" in record.value or b"u0000" in record.value]

"""Several publishers of one topic: the election, the fence, and ACLs that allow neither."""

import pytest
from confluent_kafka import KafkaError, TopicPartition

from epochfence.errors import ClusterError, UsageError
from epochfence.log.topics import DECISIONS, OUTCOMES, PUBLISHED_DECISIONS
from epochfence.wire.routing import partition_for_key
from tests.support.logs.builders import call, compensation, timeout
from tests.support.logs.publisher_cluster import Partition, PublisherCluster

each_topic = pytest.mark.parametrize("topic", [OUTCOMES, PUBLISHED_DECISIONS])


@pytest.fixture
def topic():
    return OUTCOMES


@pytest.fixture
def kafka(monkeypatch, tmp_path, topic):
    return PublisherCluster(monkeypatch, tmp_path, outcomes=topic == OUTCOMES, decisions=topic != OUTCOMES)


def let_a_rival_publish(kafka, **options):
    kafka.follow(lambda: kafka.advance(2), lambda: None, state=kafka.state.with_name("rival"), **options)
    kafka.has_rival = True


def take_over(kafka):
    return [lambda: kafka.advance(2), lambda: setattr(kafka, "has_rival", False), lambda: None]


@each_topic
def test_a_standby_is_ready_and_silent_and_then_writes_only_what_is_missing(kafka, topic):
    def observe():
        seen.append((kafka.is_ready(), kafka.statuses[0].is_active, kafka.lag(), sorted(kafka.keys(topic))))

    seen = []
    kafka.cancel("a")
    let_a_rival_publish(kafka)
    kafka.partition(topic).expire()
    kafka.follow(lambda: kafka.cancel("b"), lambda: kafka.advance(2), observe, *take_over(kafka), observe)
    assert seen == [(True, False, [2, 0], ["a"]), (True, True, [0, 0], ["a", "b"])]


def test_a_call_that_changes_while_the_standby_waits_for_its_rival_stays_due(kafka):
    kafka.decide(call(), timeout(1))
    let_a_rival_publish(kafka)
    kafka.follow(lambda: kafka.decide(compensation(2)), *take_over(kafka))
    assert [value["outcome"] for value in kafka.values(OUTCOMES)] == ["being undone", "undone"]


def test_the_records_of_a_rival_with_other_options_do_not_count(kafka):
    kafka.cancel("a")
    let_a_rival_publish(kafka, with_answers=True)
    kafka.before("elect", lambda: kafka.advance(2))
    with pytest.raises(UsageError, match="with other options"):
        kafka.publish()
    kafka.follow(*take_over(kafka))
    assert kafka.keys(OUTCOMES) == ["a", "a"]


@each_topic
@pytest.mark.parametrize("is_rival_behind", [False, True])
def test_once_ends_when_somebody_has_published_the_log(kafka, topic, is_rival_behind):
    kafka.cancel("a")
    let_a_rival_publish(kafka)
    if is_rival_behind:
        kafka.cancel("b")
    kafka.before("elect", lambda: kafka.advance(2), *take_over(kafka))
    kafka.publish()
    assert (set(kafka.keys(topic)), kafka.has_rival) == (({"a", "b"}, False) if is_rival_behind else ({"a"}, True))


@each_topic
@pytest.mark.parametrize("learns_by", ["rebalance", "commit"])
def test_a_replaced_publisher_writes_no_more(kafka, topic, learns_by):
    def replace():
        kafka.has_rival = True

    def freeze():
        kafka.advance(60)
        kafka.before("commit offsets", KafkaError.UNKNOWN_MEMBER_ID)
        kafka.before("sleep", replace)

    kafka.follow(replace if learns_by == "rebalance" else freeze, lambda: kafka.cancel("a"), lambda: None)
    assert (kafka.keys(topic), kafka.requests["sleep"]) == ([], 1)


def test_all_that_was_decided_before_the_fence_is_read_before_the_first_write(kafka):
    kafka.decide(call(), timeout(1))
    kafka.before("fence", lambda: kafka.decide(compensation(2)))
    kafka.publish()
    assert [value["outcome"] for value in kafka.values(OUTCOMES)] == ["undone"]


def test_a_call_stays_due_until_its_transaction_is_committed(kafka):
    kafka.cancel("a")
    kafka.before("commit", KafkaError._FENCED)
    with pytest.raises(ClusterError, match="fenced"):
        kafka.publish()
    assert kafka.publish() == {"m.outcomes": 1}


def test_a_successor_routes_keys_as_before_partitions_were_added(kafka):
    kafka.publish(state=kafka.state.with_name("rival"))
    kafka.topics[OUTCOMES].partitions.append(Partition())
    kafka.cancel(*"abcdefgh")
    kafka.publish()
    places = {record.key: number for number in range(3) for record in kafka.partition(OUTCOMES, number).records}
    assert places == {key: partition_for_key(key, 2) for key in map(str.encode, "abcdefgh")}


@pytest.mark.parametrize("was_allowed", [False, True])
@pytest.mark.parametrize(
    ("step", "code", "acl"),
    [
        ("elect", KafkaError.GROUP_AUTHORIZATION_FAILED, "READ on the group"),
        ("fence", KafkaError.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, "WRITE on the transactional id"),
    ],
)
def test_it_never_runs_unfenced_but_waits_for_an_acl_that_it_has_lost(kafka, caplog, step, code, acl, was_allowed):
    kafka.cancel("a")
    if not was_allowed:
        kafka.before(step, code)
        with pytest.raises(UsageError, match=f"{acl} m.publisher.outcomes"):
            kafka.follow()
        assert kafka.keys(OUTCOMES) == []
        return
    kafka.before(f"deliver {OUTCOMES}", KafkaError.NOT_ENOUGH_REPLICAS)
    kafka.before("sleep", lambda: kafka.before(step, code))
    kafka.follow()
    assert (kafka.keys(OUTCOMES), caplog.text.count(f"{acl} m.publisher.outcomes")) == (["a"], 1)
    assert kafka.requests["sleep"] == 2


def test_a_replica_behind_a_gap_does_not_stand_for_election(kafka):
    kafka.decide(call(), timeout(1))
    kafka.decide(compensation(2), timeout(1, call_id="b"))
    kafka.partition(DECISIONS).records[3] = None
    kafka.follow(lambda: kafka.advance(60))
    assert (kafka.keys(OUTCOMES), kafka.requests["elect"]) == ([], 0)


def test_a_standby_keeps_what_it_has_read_from_fetches_that_end_within_a_transaction(kafka):
    def fall_behind():
        for number in range(4):
            kafka.cancel(f"{number}a", f"{number}b")
        kafka.fetch_size = 3
        kafka.before("fetch decisions", *[lambda: kafka.advance(2)] * 4)

    kafka.cancel("a")
    let_a_rival_publish(kafka)
    kafka.follow(fall_behind, *take_over(kafka))
    assert len(set(kafka.keys(OUTCOMES))) == 9


def test_a_standby_does_not_rely_on_a_publisher_of_release_0_8_0(kafka):
    kafka.cancel("a")
    let_a_rival_publish(kafka)
    for place in kafka.group_offsets["m.publisher.outcomes"].values():
        words = place.metadata.split()
        old = " ".join(words[:4] + words[6:])
        kafka.group_offsets["m.publisher.outcomes"][place.partition] = TopicPartition(
            place.topic, place.partition, place.offset, old
        )
    seen = []
    kafka.follow(lambda: kafka.advance(2), lambda: seen.append(kafka.lag()), *take_over(kafka))
    assert (seen, kafka.keys(OUTCOMES)) == ([[0, 0]], ["a", "a"])


def test_republishing_waits_for_the_takeover_or_with_once_is_refused(kafka):
    kafka.cancel("a")
    kafka.publish()
    kafka.has_rival = True
    kafka.before("elect", lambda: kafka.advance(2))
    with pytest.raises(UsageError, match="stop it first"):
        kafka.publish(republish=True)
    kafka.follow(*take_over(kafka), republish=True)
    assert kafka.keys(OUTCOMES) == ["a", "a"]

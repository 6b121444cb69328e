"""Shards of `outcomes`: who reads what, the state file of another shard, and a change of their number."""

import pytest

from epochfence.errors import UsageError
from epochfence.log.topics import FORWARDED_UNDOS, OUTCOMES
from epochfence.operations.publishing.shards import Shard
from epochfence.wire.routing import partition_for_key
from tests.support.logs import publisher_cluster
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.publisher_cluster import Partition, PublisherCluster

FIRST, SECOND = Shard(0, 2), Shard(1, 2)


def find_ids(partition, undo_partition):
    names = (f"order-{number}" for number in range(1_000))
    wanted = [partition, undo_partition]
    return (one for one in names if [partition_for_key(key.encode(), 2) for key in (one, f"undo/{one}")] == wanted)


ORDER, OTHER_ORDER = next(find_ids(0, 1)), next(find_ids(1, 1))


@pytest.fixture
def kafka(monkeypatch, tmp_path):
    """ORDER is in the first shard, and is rolled back in the second one's partition."""
    kafka = PublisherCluster(monkeypatch, tmp_path, state=None, state_directory=tmp_path)
    kafka.decide(call(call_id=ORDER), result(1, call_id=ORDER))
    undo = {"call_id": f"undo/{ORDER}"}
    kafka.decide(call(**undo, arguments=b"x" * 5_000), timeout(1, **undo), compensation(2, **undo), partition=1)
    kafka.cancel(OTHER_ORDER, partition=1)
    kafka.note_idle = lambda: kafka.advance(1)
    return kafka


@pytest.fixture
def partitions_read(monkeypatch):
    found, assign = set(), publisher_cluster._Consumer.assign

    def note(consumer, places):
        found.update(place.partition for place in places if not place.topic.endswith(FORWARDED_UNDOS))
        assign(consumer, places)

    monkeypatch.setattr(publisher_cluster._Consumer, "assign", note)
    return found


def outcomes(kafka):
    return sorted((value["call_id"], value["outcome"]) for value in kafka.values(OUTCOMES))


def test_a_shard_reads_only_its_own_partition_if_the_undo_is_forwarded(kafka, partitions_read):
    kafka.publish(shard=SECOND)
    assert outcomes(kafka) == [(OTHER_ORDER, "failed")]
    partitions_read.clear()
    kafka.publish(shard=FIRST)
    assert (partitions_read, outcomes(kafka)) == ({0}, sorted([(ORDER, "undone"), (OTHER_ORDER, "failed")]))


@pytest.mark.parametrize("limit_bytes", [None, 3_000], ids=["nobody forwards", "too large to forward"])
def test_a_shard_finds_the_undo_in_the_log(kafka, partitions_read, limit_bytes):
    if limit_bytes:
        kafka.create(FORWARDED_UNDOS, config={"max.message.bytes": str(limit_bytes)})
        kafka.publish(shard=SECOND)
        partitions_read.clear()
    assert kafka.publish(shard=FIRST) == {"m.outcomes": 1}
    assert (partitions_read, (ORDER, "undone") in outcomes(kafka)) == ({0, 1}, True)


def test_the_file_of_a_whole_log_serves_a_shard_but_not_the_reverse(kafka):
    kafka.publish(state=kafka.state)
    for number in range(2):
        kafka.partition("decisions", number).expire()
    assert kafka.publish(state=kafka.state, shard=FIRST) == {"m.outcomes": 1}
    for shard in (Shard(), SECOND):
        with pytest.raises(UsageError, match=f"is the state file of shard 0/2, and lacks calls of shard {shard}"):
            kafka.publish(state=kafka.state, shard=shard)
    assert kafka.publish(state=kafka.state, shard=FIRST, republish=True) == {"m.outcomes": 1}
    assert outcomes(kafka).count((ORDER, "undone")) == 3


def test_nothing_is_written_while_another_number_of_shards_runs(kafka):
    kafka.running_groups = {"m.publisher.outcomes"}
    with pytest.raises(UsageError, match=r"shard 0/1 is running.*stop it first"):
        kafka.publish(shard=FIRST)
    assert (outcomes(kafka), kafka.requests["fence"]) == ([], 0)


def test_each_publisher_fences_the_shards_that_it_replaces(kafka, monkeypatch):
    fenced = []
    monkeypatch.setattr(
        publisher_cluster._Producer, "init_transactions", lambda self, _: fenced.append(self.config["transactional.id"])
    )
    kafka.publish(shard=FIRST)
    kafka.publish()
    names = ["outcomes.0-of-2", "outcomes", "outcomes", "outcomes.0-of-2", "outcomes.1-of-2"]
    assert fenced == [f"m.publisher.{name}" for name in names]


def test_a_publisher_that_returns_replaces_the_records_of_the_shards(kafka):
    kafka.publish()
    kafka.publish(shard=FIRST, with_answers=True)
    assert kafka.publish() == {"m.outcomes": 2}


def test_shards_route_keys_as_before_partitions_were_added(kafka):
    kafka.publish()
    kafka.topics[OUTCOMES].partitions += [Partition() for _ in range(9)]
    kafka.publish(shard=FIRST)
    kafka.publish(shard=SECOND)
    assert [len(part.records) for part in kafka.topics[OUTCOMES].partitions[:2]] == [2, 2]


def test_each_shard_needs_a_partition(kafka):
    with pytest.raises(UsageError, match="each of 3 shards needs a partition, but the log has 2"):
        kafka.publish(shard=Shard(0, 3))


@pytest.mark.parametrize("text", ["", "1", "/4", "1/0", "-1/4", "1/4/2", "a/b", "1/" + "9" * 5_000])
def test_a_malformed_shard_is_refused(text):
    with pytest.raises(UsageError, match="--shard takes I/N"):
        Shard.parse(text)


def test_the_pods_beyond_the_number_stand_by():
    assert [Shard.parse(f"0{pod}/2") for pod in range(4)] == [FIRST, SECOND, FIRST, SECOND]

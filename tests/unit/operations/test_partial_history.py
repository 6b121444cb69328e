"""A publisher whose state file began after decisions were archived or deleted."""

import pytest

from epochfence.errors import LogError
from epochfence.log.archive_marks import build_noop_timeout
from epochfence.log.topics import DECISIONS, OUTCOMES
from epochfence.wire.codec import NoLookup, OutputDecoder
from epochfence.wire.routing import partition_for_key
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.publisher_cluster import PublisherCluster

UNDO_PARTITION = partition_for_key(b"undo/7", 2)
CALL_PARTITION = 1 - UNDO_PARTITION
HOUR_S = 3_600


@pytest.fixture
def kafka(monkeypatch, tmp_path):
    return PublisherCluster(monkeypatch, tmp_path)


def decide(kafka, partition, *events):
    kafka._processors[partition].now_ms = int(kafka.now_s * 1000)
    kafka.decide(*events, partition=partition)


def succeed(kafka):
    decide(kafka, CALL_PARTITION, call(labels={"order": "4711"}, occurred_at_ms=int(kafka.now_s * 1000)), result(1))


def roll_back(kafka):
    undo = {"call_id": "undo/7"}
    opening = call(labels={"~order": "0 0 "}, occurred_at_ms=int(kafka.now_s * 1000), **undo)
    decide(kafka, UNDO_PARTITION, opening, timeout(1, **undo), compensation(2, **undo))


def cut(kafka, number, *, is_marked=True):
    """Remove all that the partition has, as the archiver does or else by hand."""
    partition = kafka.partition(DECISIONS, number)
    checkpoint = OutputDecoder(NoLookup()).decode_decision(partition.records[-2].value).checkpoint
    partition.expire()
    if is_marked:
        decide(kafka, number, build_noop_timeout(number, 2, int(kafka.now_s * 1000), checkpoint))


def published(kafka, field="outcome"):
    return [value[field] for value in kafka.values(OUTCOMES) if value["call_id"] == "7"]


@pytest.mark.parametrize("number", [CALL_PARTITION, UNDO_PARTITION], ids=["the call", "its undo"])
def test_a_new_file_leaves_the_record_alone_and_says_so(kafka, caplog, number):
    succeed(kafka)
    roll_back(kafka)
    kafka.publish()
    kafka.advance(HOUR_S)
    cut(kafka, number)
    kafka.state.unlink()
    kafka.publish()
    assert (published(kafka), kafka.statuses[0].unknown_outcomes) == (["undone"], 1)
    assert "outcomes are unknown, because a part of their history is archived or deleted" in caplog.text


@pytest.mark.parametrize(
    ("after_s", "is_marked", "expected"), [(599, True, []), (601, True, ["done"]), (601, False, [])]
)
def test_a_success_is_known_if_it_follows_the_cut_by_more_than_the_clock_skew(kafka, after_s, is_marked, expected):
    kafka.cancel("old", partition=UNDO_PARTITION)
    kafka.advance(after_s)
    succeed(kafka)
    kafka.advance(HOUR_S)
    cut(kafka, UNDO_PARTITION, is_marked=is_marked)
    kafka.publish()
    assert published(kafka) == expected


def test_the_mark_of_an_earlier_archive_does_not_date_a_later_cut(kafka):
    kafka.cancel("old", partition=UNDO_PARTITION)
    first = OutputDecoder(NoLookup()).decode_decision(kafka.records(DECISIONS)[0].value).checkpoint
    kafka.advance(HOUR_S)
    succeed(kafka)
    roll_back(kafka)
    kafka.advance(HOUR_S)
    cut(kafka, UNDO_PARTITION, is_marked=False)
    decide(kafka, UNDO_PARTITION, build_noop_timeout(UNDO_PARTITION, 2, int(kafka.now_s * 1000), first))
    kafka.publish()
    assert published(kafka) == []


def test_what_happens_after_the_file_began_is_published(kafka):
    kafka.cancel("old", partition=UNDO_PARTITION)
    cut(kafka, UNDO_PARTITION, is_marked=False)
    kafka.follow(lambda: succeed(kafka), lambda: roll_back(kafka))
    assert published(kafka) == ["done", "undone"]


def test_answers_are_added_without_losing_what_only_the_file_knows(kafka):
    succeed(kafka)
    roll_back(kafka)
    kafka.publish()
    cut(kafka, UNDO_PARTITION)
    kafka.partition("tool-calls", CALL_PARTITION).expire()
    kafka.publish()
    kafka.before("fetch decisions", kafka.stop)
    for _ in ("is stopped while it reads the log again", "completes"):
        kafka.publish(with_answers=True)
    assert (published(kafka), published(kafka, "labels")) == (["undone"] * 2, [{"order": "4711"}] * 2)
    assert published(kafka, "answer") == [None, "seat 12 held"]
    assert not list(kafka.state.parent.glob("*.answers*"))


def test_a_file_that_is_behind_the_archive_names_both_remedies(kafka):
    kafka.publish()
    succeed(kafka)
    cut(kafka, CALL_PARTITION)
    with pytest.raises(LogError, match=f"name the archive with --archive, or delete {kafka.state}"):
        kafka.publish()

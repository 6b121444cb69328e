"""A publisher whose state file began after decisions were archived or deleted."""

import sqlite3
from contextlib import closing, nullcontext

import pytest

from epochfence.errors import LogError, UsageError
from epochfence.log.archive_marks import build_noop_timeout
from epochfence.log.topics import DECISIONS, OUTCOMES
from epochfence.protocol.vocabulary import Outcome
from epochfence.wire.call_names import to_undo_id
from epochfence.wire.codec import NoLookup, OutputDecoder
from epochfence.wire.routing import partition_for_key
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.publisher_cluster import PublisherCluster, Record

UNDO_PARTITION = partition_for_key(b"undo/7", 2)
CALL_PARTITION = 1 - UNDO_PARTITION
HOUR_S = 3_600


@pytest.fixture
def kafka(monkeypatch, tmp_path):
    return PublisherCluster(monkeypatch, tmp_path, skip_archived=True)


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
    with pytest.raises(LogError, match=f"name the whole archive with --archive, or delete {kafka.state}"):
        kafka.publish()


def archive_a_success_and_lose_the_file(kafka, **options):
    succeed(kafka)
    kafka.publish(**options)
    cut(kafka, CALL_PARTITION)
    kafka.state.rename(kafka.state.with_name("whole"))
    kafka.advance(48 * HOUR_S)
    decide(kafka, CALL_PARTITION, timeout(1, call_id="lets the call expire"))
    decide(kafka, CALL_PARTITION, timeout(1))


@pytest.mark.parametrize("is_avro", [False, True])
def test_a_late_timeout_does_not_replace_the_record_of_an_archived_success(kafka, is_avro):
    archive_a_success_and_lose_the_file(kafka, is_avro=is_avro)
    kafka.partition(OUTCOMES).records.append(Record(b"foreign", b"\0 not an outcome"))
    kafka.publish(is_avro=is_avro)
    assert (kafka.keys(OUTCOMES).count("7"), kafka.statuses[0].unknown_outcomes) == (1, 1)


def test_a_whole_file_mends_the_record_of_a_reused_id(kafka):
    archive_a_success_and_lose_the_file(kafka)
    for partition in kafka.topics[OUTCOMES].partitions:
        partition.expire()
    kafka.publish()

    kafka.has_rival = True
    kafka.before("elect", lambda: kafka.advance(2))
    with pytest.raises(UsageError, match="must write all outcomes again"):
        kafka.publish(state=kafka.state.with_name("whole"))
    steps = lambda: kafka.advance(2), lambda: setattr(kafka, "has_rival", False), lambda: None
    kafka.follow(*steps, state=kafka.state.with_name("whole"))
    assert published(kafka) == ["done", "failed", "done"]


@pytest.mark.parametrize("cause", ["a retention", "an archive"])
def test_a_rollback_that_fails_without_an_effect_takes_its_record_back(kafka, cause):
    kafka.settings = {"outcomes_retention_ms": 10_000} if cause == "a retention" else {}
    kafka.cancel("old", partition=UNDO_PARTITION)
    succeed(kafka)
    kafka.publish()
    if cause == "an archive":
        cut(kafka, UNDO_PARTITION)
        kafka.state.unlink()
    kafka.advance(48 * HOUR_S)
    kafka.publish()
    opening = call(call_id="undo/7", labels={"~order": "0 0 "}, occurred_at_ms=int(kafka.now_s * 1000))
    for event in (opening, result(1, Outcome.FAILURE, call_id="undo/7")):
        decide(kafka, UNDO_PARTITION, event)
        kafka.publish()
    assert published(kafka) == ["done", "being undone", "done"]


def test_an_archive_that_is_not_mounted_is_refused_before_the_file_begins(kafka, tmp_path):
    succeed(kafka)
    cut(kafka, CALL_PARTITION)
    with pytest.raises(UsageError, match="has no archive: check that it is mounted"):
        kafka.publish(archive=tmp_path)
    with closing(sqlite3.connect(kafka.state)) as database:
        assert database.execute("SELECT * FROM positions").fetchall() == []


@pytest.mark.parametrize("is_cut_before_the_upgrade", [False, True])
def test_a_file_of_an_earlier_release_is_republished_only_if_it_is_known_to_be_whole(kafka, is_cut_before_the_upgrade):
    succeed(kafka)
    kafka.publish()
    with closing(sqlite3.connect(kafka.state)) as database:
        database.executescript("DROP TABLE missing_starts; DROP TABLE unproven")
    if not is_cut_before_the_upgrade:
        kafka.publish()
    cut(kafka, CALL_PARTITION)
    with pytest.raises(UsageError, match="--archive DIR") if is_cut_before_the_upgrade else nullcontext():
        kafka.publish(republish=True)
    assert published(kafka) == (["done"] if is_cut_before_the_upgrade else ["done", "done"])


def test_the_undo_of_a_long_id_counts_although_its_labels_are_deleted(kafka):
    call_id = "7" * 254
    undo = {"call_id": to_undo_id(call_id)}
    kafka.decide(call(call_id=call_id), result(1, call_id=call_id))
    kafka.publish()
    kafka.decide(call(labels={"undoes": call_id}, **undo), timeout(1, **undo), compensation(2, **undo), partition=1)
    kafka.partition("tool-calls", 1).expire()
    kafka.publish()
    assert [value["outcome"] for value in kafka.values(OUTCOMES)] == ["done", "undone"]


def test_turning_answers_off_leaves_no_result_on_the_disk(kafka):
    def read_files():
        files.extend(path.read_bytes() for path in kafka.state.parent.glob("*-journal"))

    files = []
    for number in range(100):
        kafka.decide(call(call_id=str(number)), result(1, call_id=str(number), incarnation=number))
    kafka.publish(with_answers=True)
    kafka.follow(read_files)
    assert b"seat 12 held" not in b"".join([*files, kafka.state.read_bytes()])

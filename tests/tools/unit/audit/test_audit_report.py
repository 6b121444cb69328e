"""The numbers of an incident report, each beside a count by hand (tests/support/logs/incident.py)."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest

from epochfence.audit.report import (
    BUCKET_WIDTHS_MS,
    MAX_BUCKETS,
    Buckets,
    Distribution,
    Report,
    SuccessesAfterUndo,
    WaitingCall,
)
from epochfence.audit.report_builder import make_report
from epochfence.audit.time_ranges import TimeRange, fetch_offset_bounds, fetch_offset_for_time
from epochfence.errors import LogError, UsageError
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import RULES_VERSION, Cause, Orphans, Outcome, Reason, Verdict
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.incident import Row, acted_out, ghosts, late_results, lives, rows
from tests.support.logs.memory_archive import DECISIONS, NAMES, MemoryArchive, asked_about

SEEDS = range(6)


def ranges(archive: MemoryArchive) -> list[TimeRange]:
    """All of it, and from the middle to before the end."""
    first, last = archive.topics[DECISIONS][0].timestamp_ms, archive.topics[DECISIONS][-1].timestamp_ms
    middle = (first + last) // 2
    return [
        TimeRange(),
        TimeRange(middle, last - (last - middle) // 3),
        TimeRange(None, middle),
        TimeRange(middle, None),
    ]


@pytest.mark.parametrize("seed", SEEDS)
def test_every_number_is_what_a_count_by_hand_gives(seed: int) -> None:
    archive = acted_out(seed)
    for within in ranges(archive):
        found = rows(archive, within.since_ms or 0, within.until_ms or 2**62)
        assert len(found) > 20
        report = make_report(archive, within=within)
        _counts(report, archive, within)
        _late(report, archive, within)
        _calls(report, archive, within)


def _counts(report: Report, archive: MemoryArchive, within: TimeRange) -> None:
    found = rows(archive, within.since_ms or 0, within.until_ms or 2**62)
    assert report.decided == Counter((d.verdict, d.reason) for _, d in found)
    assert report.decisions == len(found)
    assert (report.first_ms, report.last_ms) == (found[0].timestamp_ms, found[-1].timestamp_ms)
    width_ms = report.over_time.width_ms
    for start_ms, counts in report.over_time:
        there = [row for row in found if start_ms <= row.timestamp_ms < start_ms + width_ms]
        assert counts == Counter((d.verdict, d.reason) for _, d in there)
    assert sum(counts.total() for _, counts in report.over_time) == len(found)
    orphaned = [d for _, d in found if d.orphaned_effect]
    told = {(one.call.call_id, one.call.incarnation): one.times for one in report.orphaned_effects}
    assert told == Counter((d.call_id, d.incarnation) for d in orphaned)
    doubles = [d for _, d in found if d.reason is Reason.DOUBLE_COMPENSATION]
    assert sum(one.times for one in report.double_compensations) == len(doubles)
    assert {one.seq for one in report.double_compensations} <= {d.seq for d in doubles}
    ghostly = ghosts(found)
    assert report.ghost_writes.count == len(ghostly)
    assert report.ghost_writes.rejected == sum(d.verdict is Verdict.REJECT for d in ghostly)
    assert {one.call.call_id for one in report.ghost_writes.calls} == {d.call_id for d in ghostly}


def _late(report: Report, archive: MemoryArchive, within: TimeRange) -> None:
    late = late_results(rows(archive, within.since_ms or 0, within.until_ms or 2**62))
    told = report.late_results
    assert told.count == len(late)
    assert told.by_outcome == Counter(d.outcome for d, _ in late)
    measured = sorted(ms for _, ms in late if ms is not None)
    assert told.unmeasured == len(late) - len(measured)
    assert told.lateness.count == len(measured)
    assert told.lateness.max_ms == (measured[-1] if measured else None)
    if measured:
        assert told.lateness.percentile(50) == pytest.approx(measured[(len(measured) + 1) // 2 - 1], rel=0.005)
        assert told.lateness.percentile(99) == pytest.approx(measured[-(-len(measured) * 99 // 100) - 1], rel=0.005)
    assert sum(one.times for one in told.calls) == len(late)
    latest = [one.latest_ms for one in told.calls]
    assert latest == sorted(latest, key=lambda ms: -1 if ms is None else ms, reverse=True)


def _calls(report: Report, archive: MemoryArchive, within: TimeRange) -> None:
    there = lives(rows(archive, within.since_ms or 0, within.until_ms or 2**62))
    begun = Counter((life[0].decision.call_seq == 1, life[0].decision.verdict is Verdict.OPEN) for life in there)
    assert report.opened == begun[True, True]
    assert report.cancelled_before_open == begun[True, False]
    assert report.opened_before == begun[False, True] + begun[False, False]
    assert report.calls == len(there)
    assert report.standing == Counter(life[-1].decision.status for life in there)
    assert report.epochs_per_call == Counter(life[-1].decision.live_epoch for life in there)
    took = []
    for life in there:
        commits = [d for _, d in life if d.verdict is Verdict.COMMIT]
        if commits and life[0].decision.verdict is Verdict.OPEN:
            took.append(commits[0].input.timestamp_ms - life[0].decision.input.timestamp_ms)
    assert [one.open_to_commit_ms for one in report.slowest] == sorted(took, reverse=True)[:10]
    assert report.open_to_commit.count == len(took)
    _waiting(report, report.unsettled, there, lambda decision: decision.unsettled)
    _waiting(report, report.escalated, there, lambda decision: decision.status == "ESCALATED")


def _waiting(
    report: Report, told: list[WaitingCall], there: list[list[Row]], stands: Callable[[Decision], bool]
) -> None:
    waiting = {}
    for life in there:
        so = [stands(decision) for _, decision in life]
        if so[-1]:
            since = max((n + 1 for n, was in enumerate(so) if not was), default=0)
            before = since == 0 and life[0].decision.call_seq > 1
            waiting[life[0].decision.call_id] = (life[since].timestamp_ms, before)
    assert {one.call.call_id: (one.since_ms, one.since_before) for one in told} == waiting
    assert all(one.for_ms == report.as_of_ms - one.since_ms for one in told)


def test_the_incidents_show_everything_that_a_report_tells() -> None:
    """Else the counts above would compare zeros."""
    reports = [make_report(acted_out(seed)) for seed in SEEDS]
    for name in ("orphaned_effects", "unsettled", "escalated", "double_compensations", "slowest"):
        assert any(getattr(report, name) for report in reports), name
    assert any(report.late_results.lateness.count > 5 for report in reports)
    assert any(report.ghost_writes.rejected for report in reports)
    assert any(report.ghost_writes.accepted for report in reports)
    assert any(report.cancelled_before_open for report in reports)
    cut = make_report(archive := acted_out(0), within=ranges(archive)[1])
    assert cut.opened_before
    assert cut.late_results.unmeasured


# ---- the ghost write, with numbers that a person can add up ------------------------------------------------------


def ghost_write() -> MemoryArchive:
    """Inputs at 1,000,010 ms and so on, each followed by its decision 10 ms later."""
    archive = MemoryArchive()
    archive.say(call(occurred_at_ms=archive.now_ms, orphans=Orphans.COMPENSATE))  # at 1,000,010
    archive.say(timeout(1))  # 030
    archive.say(compensation(2, execution_id="c"))  # 050
    archive.say(result(1, execution_id="r"))  # 070, and decided at 080
    return archive


def test_the_ghost_write_as_json() -> None:
    told = json.loads(json.dumps(make_report(ghost_write(), now_ms=1_002_080).to_json()))
    assert told["decisions"] == 4
    assert told["by_verdict_and_reason"] == {"OPEN": 1, "FENCE": 1, "COMMIT": 1, "REJECT STALE_EPOCH": 1}
    assert told["range"] == {
        "since_ms": None,
        "until_ms": None,
        "first_ms": 1_000_020,
        "last_ms": 1_000_080,
        "as_of_ms": 1_002_080,
    }
    name = {"partition": 0, "call_id": "7", "incarnation": 0, "tool": "reserve"}
    assert told["late_results"] == {
        "count": 1,
        "by_outcome": {"SUCCESS": 1},
        "lateness": {"count": 1, "p50_ms": 40, "p99_ms": 40, "max_ms": 40},
        "unmeasured": 0,
        "calls": [{**name, "times": 1, "seq": 4, "latest_ms": 40}],
    }
    assert told["orphaned_effects"] == {
        "count": 1,
        "calls": [{**name, "times": 1, "seq": 4, "timestamp_ms": 1_000_080}],
    }
    stands = {"status": "COMMITTED", "live_epoch": 3, "since_ms": 1_000_080, "for_ms": 2_000, "since_before": False}
    assert told["unsettled"] == [{**name, **stands}]
    assert told["slowest"] == [{**name, "open_to_commit_ms": 40, "epochs": 2}]
    assert told["ghost_writes_of_the_last_writer"] == {
        "count": 1,
        "rejected_here": 1,
        "accepted_here": 0,
        "calls": [{**name, "times": 1, "seq": 4, "timestamp_ms": 1_000_080}],
    }
    assert told["calls"]["by_live_epoch"] == {"3": 1}


def test_a_report_never_shows_the_bodies_of_a_call() -> None:
    assert "seat" not in json.dumps(make_report(ghost_write()).to_json())


def test_a_call_that_waits_has_waited_until_the_ranges_end_or_now() -> None:
    archive = ghost_write()
    assert make_report(archive).as_of_ms == 1_000_080
    assert make_report(archive, within=TimeRange(None, 1_000_100), now_ms=1_000_090).as_of_ms == 1_000_090
    assert make_report(archive, within=TimeRange(None, 1_000_100), now_ms=2_000_000).as_of_ms == 1_000_100


# ---- what may still stand ----------------------------------------------------------------------------------------


def late_charges(count: int, rules_version: int = RULES_VERSION, **more: Any) -> MemoryArchive:
    """Calls whose compensator said OK, finally, before the tool had charged."""
    archive = MemoryArchive(Parameters(rules_version=rules_version))
    for number in range(count):
        of = {"call_id": f"c{number}", "incarnation": number}
        archive.say(call(call_id=f"c{number}", tool="charge", occurred_at_ms=archive.now_ms, **more))
        archive.say(timeout(1, call_id=f"c{number}"))
        archive.say(compensation(2, execution_id="ok", source=f"pay-{number % 2}", **of))
        archive.say(result(1, execution_id="late", **of))
    return archive


def test_a_success_after_an_ok_that_was_declared_final_may_stand_until_it_is_compensated_again() -> None:
    archive = late_charges(3)
    report = make_report(archive)
    assert report.may_stand_by_tool == {"charge": 3}
    assert [one.call.call_id for one in report.reported] == ["c0", "c1", "c2"]
    assert report.not_final == [SuccessesAfterUndo("charge", 3, ("pay-0", "pay-1"))]
    assert (report.undone_since, report.unsettled, report.escalated, report.flagged) == (0, [], [], [])
    told = report.to_json()
    assert json.loads(json.dumps(told)) == told
    assert told["may_still_stand"] == {"count": 3, "by_tool": [{"tool": "charge", "count": 3}]}
    of = {"call_id": "c0", "incarnation": 0}
    archive.say(timeout(2, Cause.OPERATOR, call_id="c0"))
    assert make_report(archive).may_stand_by_tool == {"charge": 3}  # sent, and not answered
    archive.say(result(1, execution_id="later still", **of))
    archive.say(compensation(3, execution_id="again", **of))
    assert make_report(archive).may_stand_by_tool == {"charge": 3}  # this OK is older than the last success
    archive.say(timeout(3, Cause.OPERATOR, call_id="c0"))
    archive.say(compensation(4, execution_id="at last", **of))
    undone = make_report(archive)
    assert (undone.may_stand_by_tool, undone.undone_since) == ({"charge": 2}, 2)
    assert undone.not_final == report.not_final  # what was declared stays wrong


def test_an_effect_that_the_ok_came_after_does_not_stand() -> None:
    archive = MemoryArchive()
    archive.say(call(occurred_at_ms=archive.now_ms))
    archive.say(timeout(1))
    archive.say(result(1, execution_id="r"))
    assert make_report(archive).undone_since == 0
    archive.say(timeout(2))
    archive.say(compensation(3, execution_id="c"))
    report = make_report(archive)
    assert (report.may_stand, report.not_final, report.undone_since) == ([], [], 1)


@pytest.mark.parametrize("arguments", [None, b"9 EUR"])
def test_under_rules_1_it_may_stand_too_though_nothing_can_be_sent_for_it(arguments: bytes | None) -> None:
    report = make_report(late_charges(2, rules_version=1, arguments=arguments))
    assert report.may_stand_by_tool == {"charge": 2}
    assert [one.call.call_id for one in report.flagged] == ["c0", "c1"]
    assert report.reported == []
    assert sum(one.calls for one in report.not_final) == 2


def test_a_compensator_is_unknown_where_its_word_was_deleted_or_lies_before_the_range() -> None:
    archive = late_charges(1)
    assert make_report(archive, within=TimeRange(since_ms=archive.now_ms)).not_final == [
        SuccessesAfterUndo("charge", 1, ())
    ]
    archive.topics["m.compensations"].clear()
    assert make_report(archive).not_final == [SuccessesAfterUndo("charge", 1, ())]


def test_a_report_of_nothing() -> None:
    report = make_report(MemoryArchive())
    assert (report.decisions, report.calls, report.first_ms, list(report.over_time)) == (0, 0, None, [])
    assert report.to_json()["late_results"]["lateness"] == {"count": 0, "p50_ms": None, "p99_ms": None, "max_ms": None}


def test_an_escalated_call_waits_since_its_escalation() -> None:
    archive = MemoryArchive()
    archive.say(call(occurred_at_ms=archive.now_ms, max_epochs=2))
    archive.say(timeout(1))
    archive.say(compensation(2, Outcome.FAILED))  # decided at 060
    archive.say(timeout(2, Cause.WATCHDOG))
    (one,) = make_report(archive).escalated
    assert (one.since_ms, one.for_ms) == (1_000_060, 20)


def test_a_damaged_decision_ends_it_with_its_place() -> None:
    archive = ghost_write()
    archive.topics[DECISIONS][2] = archive.topics[DECISIONS][2]._replace(value=b"nonsense")
    with pytest.raises(LogError, match=r"m.decisions\[0\]@2 is not a valid decision"):
        make_report(archive)


def test_decisions_of_newer_rules_are_refused() -> None:
    archive = ghost_write()
    archive.edit(1, rules_version=5)
    with pytest.raises(UsageError, match="rules_version 5"):
        make_report(archive)


def test_a_question_is_not_counted_and_releases_nothing() -> None:
    archive = asked_about()
    report = make_report(archive)
    assert report.decided == Counter({(Verdict.OPEN, Reason.NONE): 1, (Verdict.COMMIT, Reason.NONE): 1})
    assert (report.ghost_writes.count, report.opened) == (0, 1)


def test_inputs_are_not_needed() -> None:
    archive, whole = ghost_write(), make_report(ghost_write()).to_json()
    for name in NAMES:
        archive.topics[name].clear()
    assert make_report(archive).to_json() == whole


# ---- ranges -----------------------------------------------------------------------------------------------------


def test_a_range_holds_its_beginning_and_not_its_end() -> None:
    archive = ghost_write()
    for within, offsets in (
        (TimeRange(1_000_020, 1_000_060), (0, 2)),
        (TimeRange(1_000_021, 1_000_061), (1, 3)),
        (TimeRange(None, 1_000_000), (0, 0)),
        (TimeRange(2_000_000, None), (4, 4)),
    ):
        assert tuple(fetch_offset_bounds(archive, DECISIONS, within)) == offsets


def test_a_history_that_knows_times_is_asked_and_not_read() -> None:
    class Timed(MemoryArchive):
        def find_offset_by_time(self, topic: str, timestamp_ms: int) -> int:
            return 3

    archive = Timed()
    assert fetch_offset_for_time(archive, DECISIONS, 5) == 3


def test_a_range_that_holds_nothing_is_wrong_use() -> None:
    with pytest.raises(UsageError, match="range is empty"):
        make_report(ghost_write(), within=TimeRange(5, 5))


# ---- durations and buckets --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("durations", "p50", "p99", "longest"),
    [
        ([], None, None, None),
        ([7], 7, 7, 7),
        ([1, 2, 3, 4], 2, 4, 4),
        ([123_456, 5], 5, 123_000, 123_456),
        ([-3], -3, -3, -3),
    ],
)
def test_durations(durations: list[int], p50: int | None, p99: int | None, longest: int | None) -> None:
    spread = Distribution()
    for one in durations:
        spread.add(one)
    assert (spread.percentile(50), spread.percentile(99), spread.max_ms) == (p50, p99, longest)


def test_many_durations_take_little_memory() -> None:
    spread = Distribution()
    for one in range(1, 3_000_000, 101):
        spread.add(one)
    assert len(spread._counts) < 4_000
    assert spread.percentile(50) == pytest.approx(1_500_000, rel=0.005)


@pytest.mark.parametrize("span_ms", [1, 59, 60, 61, 5_000, 3_600_000, 90 * 86_400_000, 10**15])
def test_there_are_never_too_many_buckets_and_none_is_lost(span_ms: int) -> None:
    buckets, moments = Buckets(), [1_764_583_200_000 + span_ms * n // 200 for n in range(201)]
    for moment in (*moments[100:], *moments[:100]):
        buckets.add(moment, Verdict.OPEN, Reason.NONE)
    found = list(buckets)
    assert len(found) <= MAX_BUCKETS
    assert sum(counts.total() for _, counts in found) == 201
    for start_ms, counts in found:
        assert counts.total() == sum(start_ms <= moment < start_ms + buckets.width_ms for moment in moments)


def test_each_width_can_be_put_together_from_the_one_before() -> None:
    assert all(wide % narrow == 0 for narrow, wide in pairwise(BUCKET_WIDTHS_MS))

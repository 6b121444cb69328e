"""Ranges of time in a log whose broker's clock has stepped back."""

import random

import pytest

from epochfence.audit import TimeRange, make_report, read_decisions, read_inputs, read_timeline
from epochfence.audit.time_ranges import fetch_offset_bounds
from epochfence.log.interface import LogRecord
from tests.support.logs.builders import call
from tests.support.logs.memory_archive import DECISIONS, MemoryArchive

NOON, MINUTE, DAY = 1_796_126_400_000, 60_000, 86_400_000


def calls_at(*minutes):
    """A log with one call at each of these minutes after noon. A call's id is its place in the log."""
    archive = MemoryArchive()
    for number, minute in enumerate(minutes):
        archive.now_ms = NOON + minute * MINUTE
        archive.say(call(call_id=str(number), occurred_at_ms=archive.now_ms))
    return archive


def between(since, until):
    return TimeRange(None if since is None else NOON + since * MINUTE, NOON + until * MINUTE)


@pytest.mark.parametrize(
    ("minutes", "within", "found"),
    [
        ((0, 1, 2, 3), between(1, 3), "12"),
        ((0, 5, 1, 6), between(None, 2), "012"),
        ((60, 61, 0, 1, 62), between(0, 2), "23"),
        ((0, 500_000, 500_001, 1, 2), between(1, 2), "3"),
        ((5, 9, 0, 10), between(5, 6), "0"),
        ((5, 0, 6), between(2, 3), ""),
    ],
    ids=["steady", "steps back", "a leader behind", "a year ahead", "back past the range", "nothing"],
)
def test_a_range_has_every_decision_of_its_time_and_those_between_them(minutes, within, found):
    archive = calls_at(*minutes)
    assert "".join(one.decision.call_id for one in read_decisions(archive, 0, within)) == found
    assert "".join(one.event.call_id for one in read_inputs(archive, 0, within)) == found
    assert "".join(name for name in "01234" if read_timeline(archive, name, within)) == found


@pytest.mark.parametrize("seed", range(20))
def test_no_decision_of_a_range_is_left_out_whatever_the_clock_did(seed):
    chance = random.Random(seed)
    minutes = [chance.randrange(30) for _ in range(20)]
    since = chance.choice(minutes)
    archive, within = calls_at(*minutes), between(since, since + 5)
    found = list(read_decisions(archive, 0, within))
    wanted = {str(number) for number, minute in enumerate(minutes) if since <= minute < since + 5}
    assert wanted <= {one.decision.call_id for one in found}
    report, times = make_report(archive, within=within), [one.timestamp_ms for one in found]
    assert (report.first_ms, report.last_ms) == (min(times), max(times))


def test_an_old_range_of_a_long_log_costs_one_more_day_of_it():
    class Year:
        read_to = 0

        def bounds(self, topic):
            return 0, 365 * DAY // MINUTE

        def read(self, topic, start, end):
            for offset in range(start, end):
                self.read_to = offset
                yield LogRecord(offset, NOON + offset * MINUTE, None, None)

    year = Year()
    assert fetch_offset_bounds(year, DECISIONS, between(10, 20)) == (10, 20)
    assert year.read_to * MINUTE == pytest.approx(DAY, rel=0.1)

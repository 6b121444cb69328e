"""Reads and writes times for users. Inside they are the broker's: milliseconds since 1970, UTC."""

import re
from collections.abc import Iterator
from datetime import UTC, datetime, time, timedelta
from typing import NamedTuple

from epochfence.errors import UsageError
from epochfence.log.interface import Bounds, LiveHistory, PartitionHistory, TimedHistory

TIME_FORMS = "10m or 2h (ago), 00:10 (local time), 2026-12-01T10:00:00Z, or milliseconds since 1970 (13 digits)"
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_UNITS_MS = {"s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000, "w": 7 * 86_400_000}
_DURATION = re.compile(r"(?:[0-9]{1,9}[smhdw])+")
_MILLISECONDS_DIGITS = 13
"""Milliseconds from 2001 to 2286 have this many digits. Another number means something else."""
_OTHER_NUMBERS = {4: "a year", 8: "a date", 10: "in seconds", 16: "in microseconds", 19: "in nanoseconds"}


def parse_time_ms(text: str, now: datetime | None = None) -> int:
    """Read a time as users write it. Returns milliseconds since 1970.

    These are accepted: `10m` ago, the last `00:10` of the local clock, an ISO 8601 time with its zone such as
    `2026-12-01T10:00:00Z`, and milliseconds since 1970. `now` is by default the wall clock. Raises UsageError for other
    texts. A date without a zone is refused, because its zone would be a guess.
    """
    stripped = text.strip()
    if stripped.isascii() and stripped.isdecimal():
        return _milliseconds(stripped)
    if now is None:
        now = datetime.now(UTC)
    if _DURATION.fullmatch(stripped):
        timestamp_ms = _since_1970_ms(now) - parse_duration_ms(stripped)
    else:
        timestamp_ms = _since_1970_ms(_by_the_clock(stripped, now) or _iso(stripped))
    if timestamp_ms < 0:
        raise UsageError(f"{text!r} is before 1970")
    return timestamp_ms


def parse_duration_ms(text: str) -> int:
    """Read a duration: `90s`, `10m`, `2h`, `30d`, `2w`, or several of them like `1h30m`. Raises UsageError for other
    texts."""
    stripped = text.strip()
    if not _DURATION.fullmatch(stripped):
        raise UsageError(f"{text!r} is no duration: write it as 90s, 10m, 2h, 30d or 1h30m")
    return sum(int(number) * _UNITS_MS[unit] for number, unit in re.findall(r"([0-9]+)([smhdw])", stripped))


def _since_1970_ms(moment: datetime) -> int:
    return (moment - _EPOCH) // timedelta(milliseconds=1)


def _milliseconds(digits: str) -> int:
    """A number as milliseconds since 1970. Raises UsageError if its length suggests another unit."""
    if len(digits) == _MILLISECONDS_DIGITS or digits == "0":
        return int(digits)
    what = _OTHER_NUMBERS.get(len(digits), "no time")
    raise UsageError(f"'{digits:.30}' is {what}, and would be read as milliseconds. Write {TIME_FORMS}")


def _by_the_clock(text: str, now: datetime) -> datetime | None:
    """The last time that the clock showed `00:10`, in the local zone or the given one. None if the text is no such
    time."""
    if text.removeprefix("T").startswith("24"):  # Python 3.14 reads 24:00 as 00:00, which is the wrong end of today
        return None
    try:
        shown = time.fromisoformat(f"0{text}" if text[1:2] == ":" else text)
    except ValueError:
        return None
    here = now.astimezone(shown.tzinfo)
    for days_ago in range(2):
        day = here.date() - timedelta(days=days_ago)
        when = datetime.combine(day, shown)
        if shown.tzinfo is None:
            when = when.astimezone()
        if when <= now:
            return when
    return None


def _iso(text: str) -> datetime:
    """An ISO 8601 time. Raises UsageError for another text, and for a time without a zone."""
    try:
        when = datetime.fromisoformat(re.sub(r"\s*(?:UTC|GMT|Z)$", "Z", text, flags=re.IGNORECASE))
    except ValueError:
        raise UsageError(f"{text!r} is no time. Write {TIME_FORMS}") from None
    if when.tzinfo is None:
        whole = text if ":" in text else f"{text}T00:00"
        raise UsageError(f"{text!r} has no zone: write {whole}Z for UTC, or another zone as in {whole}+02:00")
    return when


def duration_words(duration_ms: int) -> str:
    """A duration for a user: `40 ms`, `12.3 s`, `4 min 5 s`, `3 h 12 min`, `2 d 3 h`; below zero with its sign."""
    if duration_ms < 0:
        return f"-{duration_words(-duration_ms)}"
    if duration_ms < 10_000:
        return f"{duration_ms:,} ms"
    seconds = duration_ms // 1000
    if seconds < 60:
        return f"{duration_ms // 100 / 10} s"
    if seconds < 3600:
        return f"{seconds // 60} min {seconds % 60} s"
    if seconds < 86_400:
        return f"{seconds // 3600} h {seconds // 60 % 60} min"
    return f"{seconds // 86_400:,} d {seconds // 3600 % 24} h"


# ---- ranges -----------------------------------------------------------------------------------------------------
# A range goes from `since_ms` to before `until_ms`; None is open. The broker's time may fall within a partition: a
# clock is set back, or a broker with a slower clock becomes the leader. An audit needs decisions without a gap. So the
# offsets of a range go from its first record to its last, and records of other times may stand between them.

_LOOK_ON_MS = 86_400_000
"""The search for a record of the range ends after this much of the log without one."""
_LONGEST_STEP_MS = 60_000
"""A step between two records counts for this much at most, because it may be the jump of a wrong clock."""


class TimeRange(NamedTuple):
    """Milliseconds of the broker's clock: from `since_ms` to before `until_ms`."""

    since_ms: int | None = None
    until_ms: int | None = None

    def checked(self) -> "TimeRange":
        """The range itself. Raises UsageError if it ends before it begins."""
        if self.since_ms is not None and self.until_ms is not None and self.until_ms <= self.since_ms:
            ends = when(self.until_ms)
            begins = when(self.since_ms)
            raise UsageError(f"the range is empty: it begins at {begins}, and ends at {ends}")
        return self


ALL_TIME = TimeRange()


def bounds_in(history: PartitionHistory, topic: str, within: TimeRange) -> Bounds:
    """The offsets of a topic's records in a range. Raises ClusterError if the cluster does not answer."""
    earliest, end = history.bounds(topic)
    start = earliest
    stop = end
    if within.since_ms is not None:
        start = min(end, max(earliest, offset_at(history, topic, within.since_ms)))
    if within.until_ms is not None:
        stop = max(start, min(end, offset_at(history, topic, within.until_ms)))
        # Do not wait for an open transaction after the range: it may be the incident that the audit is about.
        rest = Bounds(stop, history.stable_end(topic) if isinstance(history, LiveHistory) else end)
        for offset in _offsets_of_times(history, topic, rest, range(within.since_ms or 0, within.until_ms)):
            if start == stop:
                start = offset
            stop = offset + 1
    return Bounds(start, stop)


def _offsets_of_times(history: PartitionHistory, topic: str, rest: Bounds, times_ms: range) -> Iterator[int]:
    """The records in `rest` that have these times. They exist only if the broker's time has fallen."""
    passed_ms = 0
    before_ms = times_ms.stop
    for record in history.read(topic, *rest):
        passed_ms += min(_LONGEST_STEP_MS, max(0, record.timestamp_ms - before_ms))
        before_ms = record.timestamp_ms
        if record.timestamp_ms < times_ms.stop:
            passed_ms = 0
        if record.timestamp_ms in times_ms:
            yield record.offset
        elif passed_ms > _LOOK_ON_MS:
            return


def offset_at(history: PartitionHistory, topic: str, timestamp_ms: int) -> int:
    """The offset of the first record at this time or later; otherwise the high watermark.

    If the history cannot look it up, it is read up to there.
    """
    if isinstance(history, TimedHistory):
        return history.offset_at(topic, timestamp_ms)
    earliest, end = history.bounds(topic)
    return next((r.offset for r in history.read(topic, earliest, end) if r.timestamp_ms >= timestamp_ms), end)


def when(timestamp_ms: int) -> str:
    """Milliseconds since 1970 as a date and time in UTC."""
    try:
        at = datetime.fromtimestamp(timestamp_ms / 1000, UTC)
    except (ValueError, OverflowError, OSError):  # a damaged log may contain any number
        return f"at {timestamp_ms} ms"
    return at.strftime("%Y-%m-%d %H:%M:%S.") + f"{timestamp_ms % 1000:03d} UTC"

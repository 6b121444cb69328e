"""Parses and formats user-facing times, and maps time ranges to offsets.

Internally, times are broker timestamps in Unix milliseconds.
"""

import re
from collections.abc import Iterator
from datetime import UTC, datetime, time, timedelta, tzinfo
from typing import NamedTuple

from epochfence.errors import UsageError
from epochfence.log.interface import Bounds, LiveHistory, PartitionHistory, TimedHistory

TIME_FORMATS_HELP = "10m or 2h (ago), 00:10 (local time), 2026-12-01T10:00:00Z, or milliseconds since 1970 (13 digits)"
_UNIX_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_UNITS_MS = {"s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000, "w": 7 * 86_400_000}
_DURATION_PATTERN = re.compile(r"(?:[0-9]{1,9}[smhdw])+")
_MILLISECONDS_DIGITS = 13
"""The length of Unix millisecond timestamps from 2001 to 2286."""
_LIKELY_MEANING_BY_DIGITS = {4: "a year", 8: "a date", 10: "in seconds", 16: "in microseconds", 19: "in nanoseconds"}


def parse_time_ms(text: str, now: datetime | None = None, *, zone: tzinfo | None = None) -> int:
    """Parse a user-supplied time into Unix milliseconds.

    Accepts a duration before `now` (`10m`), the most recent local time of day (`00:10`), ISO 8601 with a time zone
    (`2026-12-01T10:00:00Z`), or Unix milliseconds. Raises UsageError for anything else, including a date without a time
    zone, which would be ambiguous. With `zone`, each time and date that names none is in that zone.
    """
    stripped = text.strip()
    if stripped.isascii() and stripped.isdecimal():
        return _parse_unix_ms(stripped, zone)
    if now is None:
        now = datetime.now(UTC)
    if _DURATION_PATTERN.fullmatch(stripped):
        timestamp_ms = _to_unix_ms(now) - parse_duration_ms(stripped)
    else:
        moment = re.sub(r"(?<=[0-9])\s*(?:UTC|GMT|Z)$", "Z", stripped, flags=re.IGNORECASE)
        timestamp_ms = _to_unix_ms(_parse_time_of_day(moment, now, zone) or _parse_iso(moment, zone))
    if timestamp_ms < 0:
        raise UsageError(f"{text!r} is before 1970")
    return timestamp_ms


def parse_duration_ms(text: str) -> int:
    """Parse a duration such as `90s`, `10m`, `2h`, `30d`, `2w` or `1h30m`. Raises UsageError if it is invalid."""
    stripped = text.strip()
    if not _DURATION_PATTERN.fullmatch(stripped):
        raise UsageError(f"{text!r} is not a valid duration: write it as 90s, 10m, 2h, 30d or 1h30m")
    return sum(int(number) * _UNITS_MS[unit] for number, unit in re.findall(r"([0-9]+)([smhdw])", stripped))


def _to_unix_ms(moment: datetime) -> int:
    return (moment - _UNIX_EPOCH) // timedelta(milliseconds=1)


def _parse_unix_ms(digits: str, zone: tzinfo | None) -> int:
    if len(digits) == _MILLISECONDS_DIGITS or digits == "0":
        return int(digits)
    meaning = _LIKELY_MEANING_BY_DIGITS.get(len(digits), "not a valid time")
    raise UsageError(f"'{digits:.30}' is {meaning}, and would be read as milliseconds. Write {_describe_formats(zone)}")


def _describe_formats(zone: tzinfo | None) -> str:
    return TIME_FORMATS_HELP if zone is None else TIME_FORMATS_HELP.replace("local time", str(zone))


def _parse_time_of_day(text: str, now: datetime, zone: tzinfo | None) -> datetime | None:
    """Return the most recent occurrence of a time such as `00:10` (local by default), or None if it is invalid."""
    if text.removeprefix("T").startswith("24"):  # Python 3.14 reads 24:00 as 00:00, which is the wrong end of today
        return None
    try:
        time_of_day = time.fromisoformat(f"0{text}" if text[1:2] == ":" else text)
    except ValueError:
        return None
    time_of_day = time_of_day.replace(tzinfo=time_of_day.tzinfo or zone)
    local_now = now.astimezone(time_of_day.tzinfo)
    for days_ago in range(2):
        day = local_now.date() - timedelta(days=days_ago)
        candidate = datetime.combine(day, time_of_day)
        if time_of_day.tzinfo is None:
            candidate = candidate.astimezone()
        if candidate <= now:
            return candidate
    return None


def _parse_iso(text: str, zone: tzinfo | None) -> datetime:
    try:
        parsed = datetime.fromisoformat(text)
    except ValueError:
        raise UsageError(f"{text!r} is not a valid time. Write {_describe_formats(zone)}") from None
    parsed = parsed.replace(tzinfo=parsed.tzinfo or zone)
    if parsed.tzinfo is None:
        with_time = text if ":" in text else f"{text}T00:00"
        raise UsageError(
            f"{text!r} has no time zone: write {with_time}Z for UTC, or another zone as in {with_time}+02:00"
        )
    return parsed


def format_duration(duration_ms: int) -> str:
    """Format a duration as `40 ms`, `12.3 s`, `4 min 5 s`, `3 h 12 min` or `2 d 3 h`."""
    if duration_ms < 0:
        return f"-{format_duration(-duration_ms)}"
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


_MAX_SCAN_AHEAD_MS = 86_400_000
"""Stop scanning for out-of-order records after this much log time without one."""
_MAX_STEP_MS = 60_000
"""Caps how much one gap between records counts towards that limit, since the gap may be a clock jump."""


class TimeRange(NamedTuple):
    """The half-open range [since_ms, until_ms) of broker time. None means unbounded."""

    since_ms: int | None = None
    until_ms: int | None = None

    def checked(self) -> "TimeRange":
        """Return self, or raise UsageError if the range is empty."""
        if self.since_ms is not None and self.until_ms is not None and self.until_ms <= self.since_ms:
            end_text = format_timestamp(self.until_ms)
            start_text = format_timestamp(self.since_ms)
            raise UsageError(
                f"the range is empty: it begins at {start_text}, and ends at {end_text}. --since must be earlier than "
                "--until"
            )
        return self


ALL_TIME = TimeRange()


def fetch_offset_bounds(history: PartitionHistory, topic: str, within: TimeRange) -> Bounds:
    """Return the offsets from the first to the last record in a time range.

    Timestamps can go backwards within a partition, after a clock reset or a leader change. Audits need contiguous
    decisions, so the bounds may also enclose records from outside the range. Raises ClusterError if the cluster is
    unreachable.
    """
    earliest, end = history.bounds(topic)
    start, stop = earliest, end
    if within.since_ms is not None:
        start = min(end, max(earliest, fetch_offset_for_time(history, topic, within.since_ms)))
    if within.until_ms is not None:
        stop = max(start, min(end, fetch_offset_for_time(history, topic, within.until_ms)))
        # Do not wait for an open transaction after the range: it may be the incident that the audit is about.
        remaining = Bounds(stop, history.fetch_stable_offset(topic) if isinstance(history, LiveHistory) else end)
        times_ms = range(within.since_ms or 0, within.until_ms)
        for offset in _scan_out_of_order_offsets(history, topic, remaining, times_ms):
            if start == stop:
                start = offset
            stop = offset + 1
    return Bounds(start, stop)


def _scan_out_of_order_offsets(
    history: PartitionHistory, topic: str, remaining: Bounds, times_ms: range
) -> Iterator[int]:
    """Yield the offsets in `remaining` whose timestamps have gone back into `times_ms`."""
    scanned_ms = 0
    previous_ms = times_ms.stop
    for record in history.read(topic, *remaining):
        scanned_ms += min(_MAX_STEP_MS, max(0, record.timestamp_ms - previous_ms))
        previous_ms = record.timestamp_ms
        if record.timestamp_ms < times_ms.stop:
            scanned_ms = 0
        if record.timestamp_ms in times_ms:
            yield record.offset
        elif scanned_ms > _MAX_SCAN_AHEAD_MS:
            return


def fetch_offset_for_time(history: PartitionHistory, topic: str, timestamp_ms: int) -> int:
    """Return the offset of the first record at or after a time, or the high watermark if there is none."""
    if isinstance(history, TimedHistory):
        return history.find_offset_by_time(topic, timestamp_ms)
    earliest, end = history.bounds(topic)
    return next((r.offset for r in history.read(topic, earliest, end) if r.timestamp_ms >= timestamp_ms), end)


def format_timestamp(timestamp_ms: int) -> str:
    try:
        moment = datetime.fromtimestamp(timestamp_ms / 1000, UTC)
    except (ValueError, OverflowError, OSError):  # a damaged log may contain any number
        return f"at {timestamp_ms} ms"
    return moment.strftime("%Y-%m-%d %H:%M:%S.") + f"{timestamp_ms % 1000:03d} UTC"

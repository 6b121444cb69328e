"""Times as a person writes them for `--since` and `--until`."""

import time
from datetime import UTC, datetime

import pytest

from epochfence.audit.time_ranges import format_duration, parse_duration_ms, parse_time_ms
from epochfence.errors import UsageError

NOW = datetime(2025, 12, 1, 0, 30, tzinfo=UTC)
MIDNIGHT_MS = 1_764_547_200_000


@pytest.mark.parametrize(
    ("text", "timestamp_ms"),
    [
        ("0", 0),
        ("1764583200123", 1_764_583_200_123),
        ("2025-12-01T10:00:00Z", 1_764_583_200_000),
        ("2025-12-01T12:00:00.123+02:00", 1_764_583_200_123),
        ("2025-12-01 10:00:00.1239Z", 1_764_583_200_123),
        (" 20251201T100000Z ", 1_764_583_200_000),
        ("2025-12-01 10:00:00.123 UTC", 1_764_583_200_123),  # as reports print it
        ("10m", MIDNIGHT_MS + 20 * 60_000),
        ("1h30m", MIDNIGHT_MS - 3_600_000),
        ("2w", MIDNIGHT_MS + 30 * 60_000 - 14 * 86_400_000),
        ("00:10Z", MIDNIGHT_MS + 10 * 60_000),
        ("0:10+01:00", MIDNIGHT_MS - 50 * 60_000),
        ("23:50:01Z", MIDNIGHT_MS - 10 * 60_000 + 1_000),  # yesterday's: today's is still to come
    ],
)
def test_a_time_as_people_say_it(text: str, timestamp_ms: int) -> None:
    assert parse_time_ms(text, NOW) == timestamp_ms


@pytest.mark.parametrize(
    ("zone", "text", "timestamp_ms"),
    [
        ("UTC", "00:10", MIDNIGHT_MS + 10 * 60_000),
        ("Europe/Berlin", "00:10", MIDNIGHT_MS - 50 * 60_000),
        ("Europe/Berlin", "01:40", MIDNIGHT_MS + 40 * 60_000 - 86_400_000),
        ("America/New_York", "19:10", MIDNIGHT_MS + 10 * 60_000),
    ],
)
def test_a_time_without_a_zone_is_that_of_the_clock_here(
    zone: str, text: str, timestamp_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TZ", zone)
    time.tzset()
    try:
        assert parse_time_ms(text, NOW) == timestamp_ms
    finally:
        monkeypatch.undo()
        time.tzset()


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("2025-12-01T10:00:00", "has no time zone: write 2025-12-01T10:00:00Z"),
        ("2025-12-01", "has no time zone: write 2025-12-01T00:00Z"),
        ("1764583200", "is in seconds, and would be read as milliseconds"),
        ("1764583200123456", "is in microseconds"),
        ("20251201", "is a date"),
        ("2025", "is a year"),
        ("90", "is not a valid time"),
        ("yesterday", "is not a valid time"),
        ("", "is not a valid time"),
        ("-1", "is not a valid time"),
        ("10M", "is not a valid time"),
        ("1.5", "is not a valid time"),
        ("24:00", "is not a valid time"),
        ("١٢", "is not a valid time"),
        ("1" * 10_000, "is not a valid time"),
        ("1969-12-31T23:59:59Z", "before 1970"),
        ("999999999w", "before 1970"),
    ],
)
def test_a_wrong_time_is_refused_with_its_reason(text: str, words: str) -> None:
    with pytest.raises(UsageError) as raised:
        parse_time_ms(text, NOW)
    assert words in str(raised.value)
    assert len(str(raised.value)) < 200


@pytest.mark.parametrize(
    ("text", "duration_ms"), [("90s", 90_000), ("10m", 600_000), (" 30d ", 2_592_000_000), ("1h30m", 5_400_000)]
)
def test_a_duration_as_people_say_it(text: str, duration_ms: int) -> None:
    assert parse_duration_ms(text) == duration_ms


@pytest.mark.parametrize("text", ["", "90", "m", "1.5h", "1 h 30", "10min"])
def test_a_wrong_duration_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="is not a valid duration"):
        parse_duration_ms(text)


@pytest.mark.parametrize(
    ("duration_ms", "words"),
    [
        (0, "0 ms"),
        (-40, "-40 ms"),
        (9_999, "9,999 ms"),
        (10_000, "10.0 s"),
        (59_999, "59.9 s"),
        (245_000, "4 min 5 s"),
        (11_520_000, "3 h 12 min"),
        (183_600_000, "2 d 3 h"),
    ],
)
def test_a_duration_in_words(duration_ms: int, words: str) -> None:
    assert format_duration(duration_ms) == words

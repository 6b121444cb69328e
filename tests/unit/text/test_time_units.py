"""Durations that look like the wrong unit."""

import pytest

from epochfence.text.time_units import suspect_milliseconds, suspect_seconds


def test_the_warning_gives_both_readings() -> None:
    assert suspect_seconds("timeout_ms", 30) == (
        "timeout_ms=30 is 30 ms, because the unit is milliseconds. For 30 seconds, write timeout_ms=30000"
    )
    assert suspect_milliseconds("timeout", 30_000.0) == (
        "timeout=30000 is 8.3 hours, because the unit is seconds. For 30 seconds, write timeout=30"
    )


def test_an_option_can_have_its_own_threshold() -> None:
    warning = suspect_seconds("retention_ms", 86_400, min_plausible_ms=3_600_000)
    assert warning is not None
    assert warning.endswith("For 1 day, write retention_ms=86400000")


@pytest.mark.parametrize("value", [-1000, 0, 100, 1800, 36_000, 86_400, float("inf"), float("nan")])
def test_other_values_get_no_warning(value: float) -> None:
    assert suspect_seconds("timeout_ms", value) is None
    assert suspect_milliseconds("timeout", value) is None

"""The lag in seconds follows the oldest undecided record, however few or many wait."""

import pytest

from epochfence.engine.process.metrics import InputLag


@pytest.mark.parametrize(
    ("end_at", "decided_at", "expected_s"),
    [
        (lambda second: 7, lambda second: 7, 0),
        (lambda second: 8, lambda second: 7, 3_000),
        (lambda second: 8 + second, lambda second: 7, 3_000),
        (lambda second: 100 * second, lambda second: 100 * second - 1, 0),
        (lambda second: 100 * second, lambda second: 100 * (second - 91), 90),
        (lambda second: 8 + second, lambda second: 7 if second < 2_000 else 8 + second, 0),
    ],
    ids=["idle", "one record is stuck", "all are stuck", "busy", "steadily behind", "caught up after a stall"],
)
def test_the_age_after_50_minutes(end_at, decided_at, expected_s):
    lag = InputLag()
    for second in range(3_001):
        lag.add_sample(end_at(second), decided_at(second), second)
    assert lag.get_lag_s(decided_at(3_000), 3_000) == expected_s

"""A transaction grows under a backlog, within limits."""

import pytest

from epochfence.engine.kafka.commit_interval import compute_commit_interval


@pytest.mark.parametrize(
    ("interval_ms", "timeout_ms", "under_backlog_s"),
    [(100, 10_000, 1.0), (1, 10_000, 0.01), (500, 60_000, 1.0), (100, 2_000, 0.2), (5_000, 10_000, 5.0)],
)
def test_the_interval_under_a_backlog(interval_ms: int, timeout_ms: int, under_backlog_s: float) -> None:
    assert compute_commit_interval(interval_ms, timeout_ms) == (interval_ms / 1000, under_backlog_s)

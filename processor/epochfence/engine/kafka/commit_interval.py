"""Limits how long a transaction stays open while records keep arriving.

Each commit blocks the worker. While it keeps up, short transactions keep latency low. Under a backlog, records are late
anyway, and fewer commits clear them sooner.
"""

from typing import NamedTuple

BACKLOG_RECORDS = 10_000
"""With this many undecided records, a worker has a backlog."""
_BACKLOG_FACTOR = 10
_MAX_INTERVAL_MS = 1_000
_MAX_TIMEOUT_FRACTION = 0.1


class CommitInterval(NamedTuple):
    """The longest time from the first decision of a transaction to its commit."""

    normal_s: float
    under_backlog_s: float


def compute_commit_interval(commit_interval_ms: int, transaction_timeout_ms: int) -> CommitInterval:
    limit_ms = min(_MAX_INTERVAL_MS, _MAX_TIMEOUT_FRACTION * transaction_timeout_ms)
    backlog_ms = min(_BACKLOG_FACTOR * commit_interval_ms, limit_ms)
    return CommitInterval(commit_interval_ms / 1000, max(commit_interval_ms, backlog_ms) / 1000)

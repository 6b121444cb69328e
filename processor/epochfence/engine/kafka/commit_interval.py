"""Limits how long a transaction stays open while records keep arriving.

Each commit blocks the worker. While it keeps up, short transactions keep latency low. Under a backlog, records are late
anyway, and fewer commits clear them sooner.
"""

from typing import NamedTuple

BACKLOG_RECORDS = 10_000
"""With this many undecided records, a worker has a backlog."""
_GROWTH = 10
_LONGEST_MS = 1_000
_SHARE_OF_TIMEOUT = 0.1


class CommitInterval(NamedTuple):
    """The longest time from the first decision of a transaction to its commit."""

    usual_s: float
    under_backlog_s: float


def commit_interval(commit_interval_ms: int, transaction_timeout_ms: int) -> CommitInterval:
    grown_ms = min(_GROWTH * commit_interval_ms, _LONGEST_MS, _SHARE_OF_TIMEOUT * transaction_timeout_ms)
    return CommitInterval(commit_interval_ms / 1000, max(commit_interval_ms, grown_ms) / 1000)

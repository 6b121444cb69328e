"""Alerts of `epochfence watch` for events that the processor rejected, which point to a misconfigured sender.

Rejections are grouped by *kind*: (reason, topic, sender). Every `refresh` returns all recent kinds. The caller sends
each (kind, `hour_ms`) only once, so a kind raises one alert per hour for as long as it keeps occurring.
"""

import time

from epochfence.audit.archive import LogSource
from epochfence.audit.rejected_inputs import add_to_groups, fetch_offset_ranges, read_rejected
from epochfence.clients.alert_receivers import RejectionAlert
from epochfence.log.interface import Bounds
from epochfence.log.rejections import RejectionGroup, RejectionKind
from epochfence.system.clock import wall_clock_ms

_RETENTION_MS = 24 * 3_600_000
_INITIAL_LOOKBACK_OFFSETS = 5_000
_POLL_INTERVAL_S = 3.0


class RejectionWatcher:
    """Tails the log for rejections, starting near its end. Use it only from the thread that owns `log`."""

    def __init__(self, log: LogSource) -> None:
        self._log = log
        self._positions: dict[tuple[str, int], int] = {}
        self._groups: dict[RejectionKind, RejectionGroup] = {}
        self._next_poll_s = 0.0

    def refresh(self) -> list[RejectionAlert]:
        """Poll the log if due, and return an alert for each kind seen in the last day. Raises ClusterError."""
        if time.monotonic() >= self._next_poll_s:
            self._read_new_rejections()
            self._next_poll_s = time.monotonic() + _POLL_INTERVAL_S
        cutoff_ms = wall_clock_ms() - _RETENTION_MS
        self._groups = {kind: group for kind, group in self._groups.items() if group.newest.timestamp_ms > cutoff_ms}
        return [RejectionAlert(group) for group in self._groups.values()]

    def _read_new_rejections(self) -> None:
        for topic_partition, (earliest, end) in fetch_offset_ranges(self._log).items():
            start = max(earliest, self._positions.get(topic_partition, end - _INITIAL_LOOKBACK_OFFSETS))
            for rejected in read_rejected(self._log, {topic_partition: Bounds(start, end)}):
                add_to_groups(self._groups, rejected, self._log.facts.partition_count)
            self._positions[topic_partition] = end

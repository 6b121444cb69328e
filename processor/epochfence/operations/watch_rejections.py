"""Alerts of `epochfence watch` for events that the processor rejected, which point to a misconfigured sender.

Rejections are grouped by *kind*: (reason, topic, sender). Every `refresh` returns all recent kinds. The caller sends
each (kind, `hour_ms`) only once, so a kind raises one alert per hour for as long as it keeps occurring.
"""

import time
from dataclasses import dataclass
from typing import Any

from epochfence.audit.archive import LogSource
from epochfence.audit.rejected_inputs import RejectionGroup, add_to_groups, fetch_offset_ranges, read_rejected
from epochfence.log.interface import Bounds
from epochfence.log.rejections import RejectionKind
from epochfence.stories import State
from epochfence.stories.story import CallSummary, derive_dedup_key
from epochfence.system.clock import wall_clock_ms

_HOUR_MS = 3_600_000
_RETENTION_MS = 24 * _HOUR_MS
_INITIAL_LOOKBACK_OFFSETS = 5_000
_POLL_INTERVAL_S = 3.0


@dataclass
class RejectionAlert:
    """An alert for one kind of rejection. Mimics a call summary, so receivers can treat both alike."""

    group: RejectionGroup
    log_options: str = ""  # the CLI options that select this log
    log_id: str = ""
    tool: str = ""  # this and the next two exist only to match `CallSummary`
    tenant: None = None
    conversation: None = None

    @property
    def hour_ms(self) -> int:
        return self.group.newest.timestamp_ms // _HOUR_MS * _HOUR_MS

    @property
    def dedup_key(self) -> str:
        return derive_dedup_key(self.log_id, *self.group.kind)

    @property
    def call_id(self) -> str:
        """The id of one affected call, or "" if none is known."""
        return next(reversed(self.group.call_ids), "")

    @property
    def cause(self) -> str:
        """The reason, the sender and the fix."""
        return f"{self.group}."

    @property
    def command(self) -> str:
        return f"epochfence audit rejected {self.log_options}".strip()

    def __str__(self) -> str:
        return f"Inputs are rejected. {self.cause} To list the calls: {self.command}"

    def to_json(self) -> dict[str, Any]:
        """Include every field of a call alert, the only format that receivers written up to 0.4.0 know."""
        timestamp_ms = self.group.newest.timestamp_ms
        state = {"outcome": str(State.NEEDS_A_PERSON), "opened_at_ms": timestamp_ms, "changed_at_ms": timestamp_ms}
        shared = {name: getattr(self, name) for name in ("call_id", "tool", "conversation", "cause", "command")}
        return CallSummary(self.call_id).to_json() | state | shared | self.group.to_json()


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

"""Hooks that customize a `Compensator`: retry delays, alerts and shutdown.

This base class is the default: it adds no work and leaves escalated calls to an operator. A `Fence` uses the subclass
`calls.recovery.CallRecovery`, which also recovers calls abandoned by other processes.
"""

from collections.abc import Mapping

from epochfence.clients.open_dispatches import OpenDispatch
from epochfence.log.committed_decision import CommittedDecision


class RecoveryPolicy:
    """The compensator calls these hooks in its event loop. They are listed in lifecycle order."""

    positions_suffix = ""
    """Appended to the compensator's name to form the journal key of its read positions."""
    has_dependent_undos = False
    """Whether undos can depend on each other. If so, new undos still start during shutdown."""

    def tool_prefix(self) -> str:
        """Return the name prefix of the relevant tools. Decisions about other tools may be skipped."""
        return ""

    def apply(self, committed: CommittedDecision) -> None:
        """Called for every decision, in order within each partition."""

    def on_caught_up(self) -> None:
        """Called after each batch of decisions, once the reader has caught up."""

    def on_start(self, unhandled: list[OpenDispatch]) -> None:
        """Called before the first undo, with the pending undos for which the compensator has no function."""

    def backoff_ms(self, open_dispatch: OpenDispatch, head_start_ms: int, default_backoff_ms: int) -> int:
        """Return the delay before an attempt. `head_start_ms` lets the process that made the call go first."""
        return min(head_start_ms + default_backoff_ms, open_dispatch.timeout_ms)

    def is_responsible_for(self, tool: str) -> bool:
        """Whether a missing undo function for this tool deserves a warning. False for another agent's tool."""
        return True

    def also_alerts_for(self, tool: str) -> bool:
        """Whether to send the alerts of a tool for which the compensator has no function."""
        return False

    def hold_back_positions(self, positions: Mapping[int, int]) -> Mapping[int, int]:
        """Return the read positions to save, rewound to any decision that a restart must read again."""
        return positions

    async def before_stopping(self) -> None:
        """Send any final events that may trigger an undo."""

    def on_stopping(self) -> None:
        """Called once the compensator has chosen which undos to finish before shutdown."""

    def can_leave_pending(self, call_id: str) -> bool:
        """Whether the compensator may shut down without undoing this call."""
        return False

    async def close(self) -> None:
        """Called at shutdown, after the last undo has finished."""

"""The choices that a compensator leaves to its policy: when an undo is retried, and what else open calls need.

This class is the default. It adds no work, and leaves an escalated call to an operator. A fence gives its compensator
`calls.recovery.CallRecovery`, which also recovers the calls that other processes have abandoned.
"""

from collections.abc import Awaitable, Callable, Mapping

from epochfence.clients.open_dispatches import OpenDispatch
from epochfence.log.committed_decision import CommittedDecision


class RecoveryPolicy:
    """The compensator calls these methods in its event loop. They stand in the order of its life."""

    positions_suffix = ""
    """Added to the compensator's name for its positions in the journal."""
    has_dependent_undos = False
    """Whether an undo may wait for others. Then a compensator that stops still starts every new undo."""

    def tool_prefix(self) -> str:
        """The beginning of the names of all tools that matter. Decisions about other tools need not be read."""
        return ""

    def take(self, committed: CommittedDecision) -> None:
        """Take the next decision of its partition."""

    def on_caught_up(self) -> None:
        """Called after each batch of decisions, once the log is read."""

    def on_start(self, without_function: list[OpenDispatch]) -> None:
        """Called before the first undo, with the open undos that the compensator cannot run."""

    def backoff_ms(self, opened: OpenDispatch, head_start_ms: int, usual_ms: int) -> int:
        """The delay before this try. `head_start_ms` is left to the call's own process."""
        return min(head_start_ms + usual_ms, opened.timeout_ms)

    def also_alerts_for(self, tool: str) -> bool:
        """Whether to send the alerts of a tool for which the compensator has no function."""
        return False

    async def deliver_alert(self, cause: CommittedDecision, send: Callable[[], Awaitable[None]]) -> bool:
        """Have the alert or all-clear after this decision sent. Returns False if it must be retried later."""
        await send()
        return True

    def held(self, positions: Mapping[int, int]) -> Mapping[int, int]:
        """The positions for the next start. They may be earlier than the given ones."""
        return positions

    async def before_stopping(self) -> None:
        """Send the last events that may release an undo."""

    def on_stopping(self) -> None:
        """Called when the compensator has chosen the undos that it does before its end."""

    def leaves_to_others(self, call_id: str) -> bool:
        """Whether the compensator may end before this call is undone."""
        return False

    async def close(self) -> None:
        """Called at the end, when no undo runs."""

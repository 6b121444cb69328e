"""The event ids with which clients compete for the right to start a tool.

Several clients may request the same call, but only one may start its tool. The processor writes a decision about each
of their events, which repeats the event's id. From those decisions, all clients elect the same event
(`protocol.conventions.start_election`), and its sender has the right to start:

1. The ToolCall that opened the call wins if it was decided while its sender was sure to be waiting.
2. Otherwise that sender may be gone, and the first *claim* wins: a state query with a special id.
"""

import os
from collections.abc import Iterable

from epochfence.clients.round_trip import new_id
from epochfence.protocol.conventions.finishing import FORWARD_RECOVERY_DETAIL
from epochfence.protocol.conventions.start_election import START_CLAIM_CODE, format_start_window
from epochfence.system.bounded_dict import BoundedDict

_MAX_ABANDONED = 100_000


def new_opening_id(answer_timeout_ms: int, *, recovers_forward: bool = False) -> str:
    """Return an event_id for a ToolCall whose sender runs the tool itself.

    The id encodes how long the sender waits for the decision. With `recovers_forward`, it also marks the call for
    forward recovery: if its outcome is in doubt, it is completed instead of undone.
    """
    reason = format_start_window(answer_timeout_ms)
    if recovers_forward:
        reason += f"\n{FORWARD_RECOVERY_DETAIL}"
    return new_id(reason)


def new_start_claim_id() -> str:
    """Return an event_id for a state query that also claims the right to start."""
    return new_id(START_CLAIM_CODE)


class AbandonedStartRights:
    """Ids of this process's events that may hold the right to start, but whose callers have stopped waiting.

    If such an event wins, nobody would start the tool and the call would time out. So the next caller in this process
    to request the same call, over any connection, inherits the right. Thread-safe.
    """

    def __init__(self) -> None:
        self._event_ids: BoundedDict[str, bool] = BoundedDict(_MAX_ABANDONED)

    def add(self, event_ids: Iterable[str]) -> None:
        """Add events. Beyond the size limit the oldest are evicted, and their calls simply time out."""
        for event_id in event_ids:
            self._event_ids[event_id] = True

    def contains(self, event_id: str) -> bool:
        return event_id in self._event_ids

    def claim(self, event_id: str) -> bool:
        """Take over an abandoned event's right. Returns True to at most one caller."""
        return self._event_ids.pop(event_id, False)  # atomic, so it needs no lock

    def clear(self) -> None:
        """Drop all events. Called after a fork, because they belong to the parent process."""
        self._event_ids.clear()


ABANDONED_START_RIGHTS = AbandonedStartRights()
os.register_at_fork(after_in_child=ABANDONED_START_RIGHTS.clear)

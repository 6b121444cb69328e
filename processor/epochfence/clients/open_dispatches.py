"""Track which dispatches are open, as a pure fold over the processor's decisions.

A *dispatch* is a command inside a decision: run this tool, or undo this call. It is *open* until a later decision ends
it. Gateways and compensators apply all committed decisions before starting any dispatch, so they never start one that
has already ended.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from epochfence.clients.token import FenceToken
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.decisions import Dispatch
from epochfence.protocol.vocabulary import Action
from epochfence.stories.dispatches import ends_dispatch, get_runnable_dispatch

MAX_CACHED_BYTES = 64 << 20
"""Memory budget for bodies (arguments and evidence). Beyond it, they are refetched from the log on demand."""


@dataclass(slots=True, eq=False)
class OpenDispatch:
    """An open dispatch and the log position of its decision. `decided_at_ms` is the broker's timestamp.

    `dispatch` is None if it is not cached. It can then be fetched from the decision at (partition, seq).
    """

    call_id: str
    action: Action
    tool: str
    token: FenceToken
    partition: int
    offset: int
    seq: int
    decided_at_ms: int
    attempt: int
    timeout_ms: int
    dispatch: Dispatch | None

    @property
    def cached_bytes(self) -> int:
        return 0 if self.dispatch is None else _body_bytes(self.dispatch)


class OpenDispatches:
    """Each call's newest open dispatch that matches the filter. Each takes a few hundred bytes, plus cached bodies."""

    def __init__(self, dispatch_filter: Callable[[Dispatch], bool], max_cached_bytes: int = MAX_CACHED_BYTES) -> None:
        self._filter = dispatch_filter
        self._max_cached_bytes = max_cached_bytes
        self._cached_bytes = 0
        self._by_call_id: dict[str, OpenDispatch] = {}
        self._offsets: dict[int, dict[int, None]] = {}  # partition -> the offsets of its open dispatches, ascending
        self._new: dict[str, OpenDispatch] = {}  # by call_id, until `pop_new` yields them
        self._next_offsets: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._by_call_id)

    def __iter__(self) -> Iterator[OpenDispatch]:
        return iter(self._by_call_id.values())

    def apply(self, committed: CommittedDecision) -> None:
        """Apply a decision. Each partition's decisions must arrive in order."""
        decision = committed.decision
        if decision.status is None:  # no call is affected: for example, a malformed event or an unknown call_id
            return
        open_dispatch = self._by_call_id.get(decision.call_id)
        if open_dispatch is not None and ends_dispatch(decision, open_dispatch.action, open_dispatch.token):
            self._drop(open_dispatch)
        dispatch = decision.dispatch
        if dispatch is not None and self._filter(dispatch) and get_runnable_dispatch(decision) is not None:
            self._add(committed, dispatch)

    def advance(self, next_offsets: Mapping[int, int]) -> None:
        """Record that all decisions before these offsets have been applied."""
        self._next_offsets |= next_offsets

    def drop_before(self, offsets: Mapping[int, int]) -> None:
        """Drop dispatches before these offsets. The decisions that ended them were archived before being read."""
        for open_dispatch in list(self):
            if open_dispatch.offset < offsets.get(open_dispatch.partition, 0):
                self._drop(open_dispatch)

    def discard(self, call_id: str, token: FenceToken) -> None:
        """Drop a dispatch whose outcome will not be reported."""
        if (open_dispatch := self.get(call_id, token)) is not None:
            self._drop(open_dispatch)

    def renew(self, call_id: str) -> None:
        """Let `pop_new` yield the call's open dispatch again, if it has one."""
        if (open_dispatch := self._by_call_id.get(call_id)) is not None:
            self._new[call_id] = open_dispatch

    def _add(self, committed: CommittedDecision, dispatch: Dispatch) -> None:
        fits_in_cache = self._cached_bytes + _body_bytes(dispatch) <= self._max_cached_bytes
        open_dispatch = OpenDispatch(
            call_id=committed.decision.call_id,
            action=dispatch.action,
            tool=dispatch.tool,
            token=FenceToken(dispatch.incarnation, dispatch.epoch),
            partition=committed.partition,
            offset=committed.offset,
            seq=committed.decision.seq,
            decided_at_ms=committed.timestamp_ms,
            attempt=dispatch.attempt,
            timeout_ms=dispatch.timeout_ms,
            dispatch=dispatch if fits_in_cache else None,
        )
        self._cached_bytes += open_dispatch.cached_bytes
        self._by_call_id[open_dispatch.call_id] = self._new[open_dispatch.call_id] = open_dispatch
        self._offsets.setdefault(open_dispatch.partition, {})[open_dispatch.offset] = None

    def _drop(self, open_dispatch: OpenDispatch) -> None:
        self._cached_bytes -= open_dispatch.cached_bytes
        del self._by_call_id[open_dispatch.call_id]
        del self._offsets[open_dispatch.partition][open_dispatch.offset]
        if self._new.get(open_dispatch.call_id) is open_dispatch:
            del self._new[open_dispatch.call_id]

    @property
    def has_new(self) -> bool:
        return bool(self._new)

    def pop_new(self) -> Iterator[OpenDispatch]:
        while self._new:
            yield self._new.pop(next(iter(self._new)))

    def get(self, call_id: str, token: FenceToken) -> OpenDispatch | None:
        open_dispatch = self._by_call_id.get(call_id)
        return open_dispatch if open_dispatch is not None and open_dispatch.token == token else None

    def pop_cached_dispatch(self, open_dispatch: OpenDispatch) -> Dispatch | None:
        dispatch = open_dispatch.dispatch
        if self._by_call_id.get(open_dispatch.call_id) is open_dispatch:  # otherwise `_drop` has freed its bytes
            self._cached_bytes -= open_dispatch.cached_bytes
        open_dispatch.dispatch = None
        return dispatch

    def positions(self) -> dict[int, int]:
        """Return each partition's safe resume offset: its oldest open dispatch, or else the next unread offset."""
        return {
            partition: next(iter(self._offsets.get(partition, ())), next_offset)
            for partition, next_offset in self._next_offsets.items()
        }


def _body_bytes(dispatch: Dispatch) -> int:
    """The size of the parts of a dispatch that a sender can make large."""
    return len(dispatch.arguments or b"") + len(dispatch.evidence or b"") + len(dispatch.idempotency_key)


class RecoveryPolicy:
    """Hooks that customize how a `Compensator` treats open dispatches: retry delays, alerts and shutdown.

    This base class adds no work, and leaves escalated calls to an operator. A `Fence` uses a subclass that also
    recovers the calls of other processes. The hooks run in the compensator's event loop, and stand in lifecycle order.
    """

    positions_suffix = ""
    """Appended to the compensator's name to form the journal key of its read positions."""
    refuses_unreadable_calls = False
    """Whether the undo function itself refuses a call that could not be decrypted. Otherwise it never gets one."""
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

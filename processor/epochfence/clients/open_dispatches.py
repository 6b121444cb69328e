"""Track which dispatches are open, as a pure fold over the processor's decisions.

A *dispatch* is a command inside a decision: run this tool, or undo this call. It is *open* until a later decision ends
it. Gateways and compensators apply all committed decisions before starting any dispatch, so they never start one that
is already fenced.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from epochfence.call_view.dispatches import ends_dispatch, get_runnable_dispatch
from epochfence.clients.token import FenceToken
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.decisions import Dispatch
from epochfence.protocol.vocabulary import Action

HELD_MAX_BYTES = 64 << 20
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
    def held_bytes(self) -> int:
        if self.dispatch is None:
            return 0
        return _body_bytes(self.dispatch)


class OpenDispatches:
    """The open dispatches that match `dispatch_filter`: at most one per call, the newest.

    Uses a few hundred bytes per dispatch, plus up to `max_cached_bytes` of bodies.
    """

    def __init__(self, wanted: Callable[[Dispatch], bool], held_max_bytes: int = HELD_MAX_BYTES) -> None:
        self._wanted = wanted
        self._held_max_bytes = held_max_bytes
        self._held_bytes = 0
        self._of_call: dict[str, OpenDispatch] = {}
        self._offsets: dict[int, dict[int, None]] = {}
        """Partition -> offsets of its open dispatches, ascending."""
        self._fresh: dict[str, OpenDispatch] = {}
        """call_id -> dispatch that `pop_new` has not yielded yet."""
        self._next_offsets: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._of_call)

    def __iter__(self) -> Iterator[OpenDispatch]:
        return iter(self._of_call.values())

    def take(self, committed: CommittedDecision) -> None:
        """Apply a decision. Each partition's decisions must arrive in order."""
        decision = committed.decision
        # For example, a malformed event or an unknown call_id.
        if decision.status is None:
            return
        opened = self._of_call.get(decision.call_id)
        if opened is not None and ends_dispatch(decision, opened.action, opened.token):
            self._drop(opened)
        dispatch = get_runnable_dispatch(decision)
        if dispatch is not None and self._wanted(dispatch):
            self._add(committed, dispatch)

    def read_up_to(self, next_offsets: Mapping[int, int]) -> None:
        """Record that all decisions before these offsets have been applied."""
        self._next_offsets |= next_offsets

    def drop_before(self, offsets: Mapping[int, int]) -> None:
        """Drop dispatches before these offsets. The decisions that ended them were archived before being read."""
        for opened in list(self):
            if opened.offset < offsets.get(opened.partition, 0):
                self._drop(opened)

    def leave(self, call_id: str, token: FenceToken) -> None:
        """Drop a dispatch whose outcome will not be reported."""
        if (opened := self.under_token(call_id, token)) is not None:
            self._drop(opened)

    def _add(self, committed: CommittedDecision, dispatch: Dispatch) -> None:
        fits = self._held_bytes + _body_bytes(dispatch) <= self._held_max_bytes
        opened = OpenDispatch(
            committed.decision.call_id,
            dispatch.action,
            dispatch.tool,
            FenceToken(dispatch.incarnation, dispatch.epoch),
            committed.partition,
            committed.offset,
            committed.decision.seq,
            committed.timestamp_ms,
            dispatch.attempt,
            dispatch.timeout_ms,
            dispatch if fits else None,
        )
        self._held_bytes += opened.held_bytes
        self._of_call[opened.call_id] = self._fresh[opened.call_id] = opened
        self._offsets.setdefault(opened.partition, {})[opened.offset] = None

    def _drop(self, opened: OpenDispatch) -> None:
        self._held_bytes -= opened.held_bytes
        del self._of_call[opened.call_id]
        del self._offsets[opened.partition][opened.offset]
        if self._fresh.get(opened.call_id) is opened:
            del self._fresh[opened.call_id]

    @property
    def has_fresh(self) -> bool:
        return bool(self._fresh)

    def take_fresh(self) -> Iterator[OpenDispatch]:
        """Yield each newly opened dispatch once, in decision order."""
        while self._fresh:
            yield self._fresh.pop(next(iter(self._fresh)))

    def under_token(self, call_id: str, token: FenceToken) -> OpenDispatch | None:
        """Return the call's open dispatch if it has this token, otherwise None."""
        opened = self._of_call.get(call_id)
        if opened is not None and opened.token == token:
            return opened
        return None

    def take_bodies(self, opened: OpenDispatch) -> Dispatch | None:
        """Evict and return the full dispatch, or return None if it is not cached."""
        dispatch = opened.dispatch
        self._held_bytes -= opened.held_bytes
        opened.dispatch = None
        return dispatch

    def positions(self) -> dict[int, int]:
        """Return each partition's safe resume offset: its oldest open dispatch, or else the next unread offset."""
        return {
            number: next(iter(self._offsets.get(number, ())), next_offset)
            for number, next_offset in self._next_offsets.items()
        }


def _body_bytes(dispatch: Dispatch) -> int:
    """The size of the parts of a dispatch that a sender can make large."""
    return len(dispatch.arguments or b"") + len(dispatch.evidence or b"") + len(dispatch.idempotency_key)

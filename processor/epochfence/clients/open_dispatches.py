"""The open dispatches: committed decisions have released them, and no later decision has ended them.

This is a pure fold without a clock or a client. A gateway or compensator first gives it all committed decisions, then
takes dispatches from it. So it never starts a dispatch that a later decision has fenced.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from epochfence.call_view.dispatches import ends_dispatch, released_by
from epochfence.clients.token import FenceToken
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.decisions import Dispatch
from epochfence.protocol.vocabulary import Action

HELD_MAX_BYTES = 64 << 20
"""The largest size of all bodies in memory. Other bodies are read again from the log when they are needed."""


@dataclass(slots=True, eq=False)
class OpenDispatch:
    """A live dispatch and the place of its decision. `decided_at_ms` is the broker's time of the decision.

    `dispatch` is None if its bodies are not in memory. Then the decision at (partition, seq) has it.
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
        """The size of the bodies in memory."""
        if self.dispatch is None:
            return 0
        return _body_bytes(self.dispatch)


class OpenDispatches:
    """The open dispatches that are `wanted`. There is at most one for each call: the newest.

    Memory: a few hundred bytes for each dispatch, and up to HELD_MAX_BYTES of bodies.
    """

    def __init__(self, wanted: Callable[[Dispatch], bool], held_max_bytes: int = HELD_MAX_BYTES) -> None:
        self._wanted = wanted
        self._held_max_bytes = held_max_bytes
        self._held_bytes = 0
        self._of_call: dict[str, OpenDispatch] = {}
        self._offsets: dict[int, dict[int, None]] = {}
        """Partition -> offsets of its open dispatches, ascending."""
        self._fresh: dict[str, OpenDispatch] = {}
        """call_id -> dispatch that `take_fresh` has not returned yet."""
        self._next_offsets: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._of_call)

    def __iter__(self) -> Iterator[OpenDispatch]:
        return iter(self._of_call.values())

    def take(self, committed: CommittedDecision) -> None:
        """Take the next decision of its partition."""
        decision = committed.decision
        if decision.status is None:  # it is about no call
            return
        opened = self._of_call.get(decision.call_id)
        if opened is not None and ends_dispatch(decision, opened.action, opened.token):
            self._drop(opened)
        dispatch = released_by(decision)
        if dispatch is not None and self._wanted(dispatch):
            self._add(committed, dispatch)

    def read_up_to(self, next_offsets: Mapping[int, int]) -> None:
        """Set for each partition the offset up to which `take` has got all decisions."""
        self._next_offsets |= next_offsets

    def drop_before(self, offsets: Mapping[int, int]) -> None:
        """End the dispatches before these offsets. The decisions that have ended them were archived unread."""
        for opened in list(self):
            if opened.offset < offsets.get(opened.partition, 0):
                self._drop(opened)

    def leave(self, call_id: str, token: FenceToken) -> None:
        """End a dispatch that gets no answer."""
        if (opened := self.under_token(call_id, token)) is not None:
            self._drop(opened)

    def _add(self, committed: CommittedDecision, dispatch: Dispatch) -> None:
        """Open a dispatch. Its bodies stay in memory only if they fit below the limit."""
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
        """Forget a dispatch that is not open any more, and free its bodies."""
        self._held_bytes -= opened.held_bytes
        del self._of_call[opened.call_id]
        del self._offsets[opened.partition][opened.offset]
        if self._fresh.get(opened.call_id) is opened:
            del self._fresh[opened.call_id]

    @property
    def has_fresh(self) -> bool:
        """Whether `take_fresh` would return a dispatch."""
        return bool(self._fresh)

    def take_fresh(self) -> Iterator[OpenDispatch]:
        """The dispatches that were not returned before, in the order of their decisions."""
        while self._fresh:
            yield self._fresh.pop(next(iter(self._fresh)))

    def under_token(self, call_id: str, token: FenceToken) -> OpenDispatch | None:
        """The dispatch with this token, or None if it is not open."""
        opened = self._of_call.get(call_id)
        if opened is not None and opened.token == token:
            return opened
        return None

    def take_bodies(self, opened: OpenDispatch) -> Dispatch | None:
        """Return the dispatch with its bodies, and remove the bodies from memory. None if they were not there."""
        dispatch = opened.dispatch
        self._held_bytes -= opened.held_bytes
        opened.dispatch = None
        return dispatch

    def positions(self) -> dict[int, int]:
        """For each partition the offset where a new reading may begin. No dispatch before it is open."""
        return {
            number: next(iter(self._offsets.get(number, ())), next_offset)
            for number, next_offset in self._next_offsets.items()
        }


def _body_bytes(dispatch: Dispatch) -> int:
    """The size of the parts of a dispatch that a sender can make large."""
    return len(dispatch.arguments or b"") + len(dispatch.evidence or b"") + len(dispatch.idempotency_key)

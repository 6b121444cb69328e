"""Stop an agent run that has been resubmitted or removed. Here a *run* is one agent execution for a chat turn.

If a user resends "book a seat" while the first message is still being processed, two runs could both book. So a run is
*superseded* by a newer run of its turn, and by a rollback from outside it. An *exclusive* run is also superseded by a
newer exclusive run of any turn. The order of entries in the conversation's *ledger* (an append-only list) decides:

1. `ExclusiveRun.begin` appends a `TurnMark` with the run's random id.
2. Before each tool starts, the call runtime appends a `CallRequested`, and passes the resulting *head* (the ledger's
   name and length) to `check`. That raises if a superseding entry came first. Calls that passed it continue.
3. A rejected request stays in the ledger, so readers filter it out with `read_unsuperseded_records`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import aclosing
from dataclasses import replace
from typing import Any, Final

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog, LedgerRecord, TypedLedger
from epochfence.calls.ledgers import CallRequested, ConversationEntry, RollbackStarted, TurnMark
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.round_trip import new_id
from epochfence.errors import EpochfenceError, LateRetryError

CALL_OPEN_TIMEOUT_S: Final = 10.0
"""How long a newer run waits for a call that is in the ledger but not yet open, as the two writes are concurrent.

After that it goes on without the call. So a call that takes over half this time to open runs `check` again.
"""

_ALL_RUNS: Final = "all runs"
_EXCLUSIVE_RUNS: Final = "exclusive runs"

_SUPERSEDED_MESSAGE = (
    "this run is superseded by a newer run of its turn, a newer exclusive run, or a rollback of its conversation. "
    "Catch SupersededError, and discard the run. Agents that are meant to overlap need different `turn` ids"
)
_ROLLED_BACK_MESSAGE = (
    "this run is superseded: it resumes a turn whose conversation has since been rolled back. "
    "Catch SupersededError, and discard the run. To make its calls anyway, give it a new `turn` id"
)


class SupersededError(EpochfenceError):
    """A newer run of the same turn has begun, or a rollback of the conversation, or a newer exclusive run.

    Discard this run and its messages. Do not retry it, because the retry would supersede the newer run.
    """


def find_new_owner(entry: ConversationEntry, agent: str) -> str | None:
    """Return the id of the run or rollback that begins with this entry, if it can supersede a run."""
    if entry.agent != agent:
        return None
    if isinstance(entry, RollbackStarted) and entry.supersedes:
        return entry.call_id
    return (entry.run_id or entry.turn_run_id) if isinstance(entry, TurnMark) else None


def _list_claims(entry: ConversationEntry) -> list[str]:
    """Return what a run or rollback takes over when it begins. See `_list_needs`."""
    if not isinstance(entry, TurnMark):
        return [_ALL_RUNS]
    return [entry.turn, _EXCLUSIVE_RUNS] if entry.run_id else [entry.turn]


def _list_needs(turn: str | None, *, is_exclusive: bool) -> list[str | None]:
    """A run is superseded once a newer run or rollback claims one of these."""
    return [_ALL_RUNS, turn, _EXCLUSIVE_RUNS] if is_exclusive else [_ALL_RUNS, turn]


def supersedes(entry: ConversationEntry, start: TurnMark) -> bool:
    """Return whether a later entry supersedes the run that began with `start`."""
    if find_new_owner(entry, start.agent) in (None, find_new_owner(start, start.agent)):
        return False
    needs = _list_needs(start.turn, is_exclusive=start.run_id is not None)
    return any(claim in needs for claim in _list_claims(entry))


def drop_superseded_requests(
    records: Iterable[LedgerRecord[ConversationEntry]], agent: str
) -> Iterator[LedgerRecord[ConversationEntry]]:
    """Skip requests made by an already superseded run. A run that does not begin in `records` is older than all."""
    start_by_run: dict[str, int] = {}
    position_by_claim: dict[str | None, int] = {}
    for record in records:
        entry = record.entry
        if owner_id := find_new_owner(entry, agent):
            start_by_run[owner_id] = record.number
            position_by_claim |= dict.fromkeys(_list_claims(entry), record.number)
        elif isinstance(entry, CallRequested) and (run_id := _get_requesting_run_id(entry, agent)):
            needs = _list_needs(entry.turn_id, is_exclusive=entry.run_id is not None)
            if any(position_by_claim.get(need, 0) > start_by_run.get(run_id, 0) for need in needs):
                continue
        yield record


def _get_requesting_run_id(entry: ConversationEntry, agent: str) -> str | None:
    return (entry.run_id or entry.turn_run_id) if isinstance(entry, CallRequested) and entry.agent == agent else None


async def read_unsuperseded_records(
    ledger: TypedLedger[ConversationEntry],
    head: LedgerHead,
    after: int,
    agent: str,
    exclusive_run: "ExclusiveRun | None",
) -> list[LedgerRecord[ConversationEntry]]:
    """Return the records after position `after`, without the requests of already superseded runs.

    Those never ran. But if another run made a call with the same id, its result would be mistaken for theirs.
    """
    records = await ledger.read_records(head, after)
    own_id = None if exclusive_run is None else exclusive_run.id
    other_run_ids = {_get_requesting_run_id(record.entry, agent) for record in records} - {None, own_id}
    if not other_run_ids:
        return records
    # Other runs have requests in this range, and may have been superseded before it. So read back to their starts.
    since_starts = []
    newest_first: Any = ledger.iter_newest_first(head)
    async with aclosing(newest_first):
        async for record in newest_first:
            since_starts.append(record)
            other_run_ids.discard(find_new_owner(record.entry, agent))
            if not other_run_ids and record.number <= after + 1:
                break
    return [record for record in drop_superseded_requests(reversed(since_starts), agent) if record.number > after]


async def _is_rolled_back_since_start(ledger: TypedLedger[ConversationEntry], head: LedgerHead, mark: TurnMark) -> bool:
    """Return whether a rollback has superseded the newest run of the mark's turn."""
    has_rollback = False
    newest_first: Any = ledger.iter_newest_first(head)
    async with aclosing(newest_first):
        async for record in newest_first:
            entry = record.entry
            if isinstance(entry, RollbackStarted):
                has_rollback |= supersedes(entry, mark)
            elif isinstance(entry, TurnMark) and entry.agent == mark.agent and not entry.is_end:
                if entry.turn == mark.turn:
                    return has_rollback
                if entry.turn == mark.previous_turn and not has_rollback:
                    return False
    return False


class ExclusiveRun:
    """The state of one agent run. Adapters create one per run and treat it as opaque.

    With `is_exclusive=False`, the run may overlap with the runs of other turns.
    """

    def __init__(self, *, is_exclusive: bool = True) -> None:
        self.id = new_id()
        self.is_exclusive = is_exclusive
        self.is_resumed = False
        """Whether it continues from a tool call that an earlier run's model had made, as after an approval."""
        self.conversation: str | None = None
        """None until the run has begun."""
        self._call_log: CallLog | None = None
        self._start: TurnMark | None = None
        self._checked_head: LedgerHead | None = None
        """The newest head at which the run was not superseded."""
        self._is_superseded = False
        self.late_retry: LateRetryError | None = None
        """The refusal of one of its calls. It ends the run, even if middleware has turned it into a tool's result."""
        self._begin_lock = asyncio.Lock()

    @property
    def _ledger(self) -> TypedLedger[ConversationEntry]:
        assert self._call_log is not None, "the run has begun"
        assert self.conversation is not None
        return self._call_log.ledger(ledgers.conversation(self.conversation))

    def has_begun_in(self, calls: CallLog) -> bool:
        """Return whether `begin` was called with this log, and therefore by the same `Fence`."""
        return self._call_log is calls

    async def begin(self, calls: CallLog, conversation: str, mark: TurnMark) -> LedgerHead | None:
        """Append the run's mark and return the ledger's head, or None if the run has already started."""
        async with self._begin_lock:
            if self._checked_head is not None:
                return None
            start = self._add_id(mark)
            head = await calls.ledger(ledgers.conversation(conversation)).append(start)
            self._record_start(calls, conversation, start, head)
            return head

    async def resume(self, calls: CallLog, conversation: str, mark: TurnMark) -> None:
        """Like `begin`, for a run that starts with a tool call or its denial. Raises SupersededError.

        A turn that waits for an approval has no run that a rollback could stop. So the resumed run looks for one.
        """
        async with self._begin_lock:
            if self._checked_head is not None:
                return
            start = self._add_id(mark)
            ledger = calls.ledger(ledgers.conversation(conversation))
            head = await ledger.fetch_head()
            while True:
                if await _is_rolled_back_since_start(ledger, head, start):
                    raise SupersededError(_ROLLED_BACK_MESSAGE)
                head = await ledger.append(start, expect=head.count)  # rejected if there are unchecked entries
                if head.accepted or head.closed:
                    break
            self.is_resumed = True
            self._record_start(calls, conversation, start, head)

    def _add_id(self, mark: TurnMark) -> TurnMark:
        return replace(mark, run_id=self.id) if self.is_exclusive else replace(mark, turn_run_id=self.id)

    def _record_start(self, calls: CallLog, conversation: str, start: TurnMark, head: LedgerHead) -> None:
        self._start = start
        self._checked_head = head
        self._call_log = calls
        self.conversation = conversation

    @property
    def is_under_way(self) -> bool:
        """Whether the run has begun, and `raise_if_ended` would not raise. Thread-safe."""
        return self.conversation is not None and not self._is_superseded and self.late_retry is None

    def has_superseded(self, request: CallRequested) -> bool:
        """Return whether the request is of another run that cannot overlap with this one."""
        if self._start is None or _get_requesting_run_id(request, self._start.agent) in (None, self.id):
            return False
        needs = _list_needs(request.turn_id, is_exclusive=request.run_id is not None)
        return any(claim in needs for claim in _list_claims(self._start))

    def raise_if_ended(self) -> None:
        """Raise SupersededError if an earlier `check` did, or else `late_retry`. Thread-safe, and does no I/O."""
        if self._is_superseded:
            raise SupersededError(_SUPERSEDED_MESSAGE)
        if self.late_retry is not None:
            raise self.late_retry

    async def check(self, head: LedgerHead | None = None) -> LedgerHead:
        """Raise SupersededError if the run is superseded at `head`. Fetch it if None or of another ledger."""
        assert self._checked_head is not None, "the run has begun"
        assert self._start is not None
        if head is None or head.name != self._checked_head.name:
            head = await self._ledger.fetch_head()
        is_same_ledger = head.incarnation == self._checked_head.incarnation  # False if it expired and was recreated
        for record in await self._ledger.read_records(head, self._checked_head.count if is_same_ledger else 0):
            if supersedes(record.entry, self._start):
                self._is_superseded = True
                raise SupersededError(_SUPERSEDED_MESSAGE)
        if head.count > self._checked_head.count or not is_same_ledger:
            self._checked_head = head
        return head

    async def read_head(self) -> LedgerHead:
        """Like `check`, but without a commit if the run's own entry is still the newest, as after a tool call."""
        assert self._call_log is not None, "the run has begun"
        assert self._checked_head is not None
        self.raise_if_ended()
        return await self.check(await self._call_log.renew_head(self._checked_head))

    async def append_if_current(self, build_mark: Callable[[LedgerHead], Awaitable[TurnMark]]) -> LedgerHead:
        """Append a mark directly after the head for which it was built, or raise SupersededError.

        A late mark would misrepresent the newer run's turn.
        """
        assert self._checked_head is not None, "the run has begun"
        while True:
            # The append is rejected if there are unchecked entries. `check` reads them, for the next attempt.
            head = self._checked_head
            head = await self.check(await self._ledger.append(await build_mark(head), expect=head.count))
            if head.accepted or head.closed:  # appended, or the ledger takes no more entries
                return head

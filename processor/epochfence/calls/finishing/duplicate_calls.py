"""Detects that a model is repeating an earlier call, so that it gets that call's result instead of a second effect.

`charge_card` times out, and the call is *abandoned*: its caller leaves without the outcome. With `in_doubt="finish"`
the charge is still completed, so if the model calls again, the card would be charged twice. Once the outcome has been
reported to the model, though, an identical call is deliberate and must run.

Before such a tool starts without a business key, `Prerequisites` calls `find_original`. That searches the
conversation's *ledger* (its numbered list of requested, abandoned and reported calls). For identical calls A, B and C:

    `_find_since_abort`        A is aborted, the model retries it as B, and A is replayed after a crash   A gets B
    `_find_latest_unreported`  A is abandoned, or its process dies, and the model retries it as B         B gets A
    `_find_any_abandoned`      A and B run concurrently, only A is abandoned, and it is retried as C      C gets A

A call that reruns gets a new call_id and a new request in the ledger. All its runs share one `first_id`.
"""

import asyncio
from collections.abc import Iterator
from contextlib import aclosing
from dataclasses import dataclass, field
from hashlib import sha256

from epochfence.calls.call_log import CallLog, CallState, LedgerRecord, has_no_effect, to_call_ref
from epochfence.calls.finishing.attempt_ledger import read_attempt_outcome
from epochfence.calls.finishing.opened_call import finish_options
from epochfence.calls.finishing.rules import LEASE_MARGIN_MS, effect_may_remain
from epochfence.calls.open_calls import OpenCalls
from epochfence.calls.tools import Tool
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Cancelled, Committed, Compensating, Escalated, Failed, KeptAnswer, Permit
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallReported, CallRequested, CallUnreported, ConversationEntry
from epochfence.protocol.conventions.no_effect import NoEffectKind, parse_no_effect_reason
from epochfence.system.bounded_dict import BoundedDict

_MAX_CACHED_CONVERSATIONS = 10_000
_MAX_IDLE_MS = 24 * 3600 * 1000
"""An index is evicted after being idle for this long or for `retention_ms`, whichever is shorter."""


def target_digest(target: bytes | None) -> str | None:
    """Hash a `Tool.target` value, which identifies duplicate calls. None means that the call has no duplicates."""
    return None if target is None else sha256(target).hexdigest()[:32]


_MatchKey = tuple[str, str | None, str | None]
_RequestRecord = LedgerRecord[CallRequested]


def _to_match_key(request: CallRequested) -> _MatchKey:
    return request.tool, request.request_digest, request.parent_id


@dataclass(slots=True)
class DuplicateIndex:
    incarnation: int | None  # changes if the ledger is recreated
    entry_count: int = 0
    last_used_ms: int = 0
    requests_by_key: dict[_MatchKey, list[_RequestRecord]] = field(default_factory=dict)
    """Oldest first."""
    abandoned: dict[str, int] = field(default_factory=dict)
    """call_id -> number of the first ledger entry that marks the call as abandoned."""
    reported: set[str] = field(default_factory=set)
    first_positions: dict[tuple[_MatchKey, str], int] = field(default_factory=dict)
    """(key, first_id) -> position of that call's first request in `requests_by_key[key]`."""
    succeeded: set[str] = field(default_factory=set)
    """Calls that this process has seen succeed on time since their latest request."""
    key_by_call_id: dict[str, _MatchKey | None] = field(default_factory=dict)
    """None if different requests used the id. That can happen because the entry is written before the id is checked."""

    def apply(self, record: LedgerRecord[ConversationEntry]) -> None:
        if record.number <= self.entry_count:
            return
        self.entry_count = record.number
        entry = record.entry
        if isinstance(entry, CallRequested):
            self._add_request(LedgerRecord(record.number, record.at_ms, entry))
        elif isinstance(entry, CallUnreported):
            self.abandoned.setdefault(entry.call_id, record.number)
        elif isinstance(entry, CallReported):
            self.reported.add(entry.call_id)

    def _add_request(self, record: _RequestRecord) -> None:
        request = record.entry
        key = _to_match_key(request)
        if self.key_by_call_id.setdefault(request.call_id, key) != key:
            self.key_by_call_id[request.call_id] = None
        if request.request_digest is not None:
            duplicates = self.requests_by_key.setdefault(key, [])
            self.first_positions.setdefault((key, request.first_id), len(duplicates))
            duplicates.append(record)
            self.succeeded.discard(request.call_id)  # if the call has expired from the log, this request reopens it

    def duplicates_before(self, request: CallRequested) -> Iterator[_RequestRecord]:
        """Yield the duplicates that precede this call's first request, newest first."""
        key = _to_match_key(request)
        duplicates = self.requests_by_key.get(key, [])
        end = self.first_positions.get((key, request.first_id), len(duplicates))
        return (duplicates[i] for i in reversed(range(end)))

    def abandoned_before(self, request: CallRequested) -> list[_RequestRecord]:
        """Return the unreported duplicates that were abandoned before this call's first request, newest first."""
        unreported = self.abandoned.keys() - self.reported
        if not unreported:
            return []
        if (first := self._find_first_request(request)) is not None:
            unreported = {call_id for call_id in unreported if self._was_abandoned_before(call_id, first)}
        return [earlier for earlier in self.duplicates_before(request) if earlier.entry.call_id in unreported]

    def directly_follows_abandoned(self, request: CallRequested, first_id: str) -> bool:
        """Whether the duplicate just before `request` is `first_id`, and was already abandoned at that point."""
        earlier = next(self.duplicates_before(request), None)
        first = self._find_first_request(request)
        if earlier is None or first is None or earlier.entry.first_id != first_id:
            return False
        return self._was_abandoned_before(earlier.entry.call_id, first)

    def _find_first_request(self, request: CallRequested) -> _RequestRecord | None:
        key = _to_match_key(request)
        position = self.first_positions.get((key, request.first_id))
        return None if position is None else self.requests_by_key[key][position]

    def _was_abandoned_before(self, call_id: str, record: _RequestRecord) -> bool:
        return call_id in self.abandoned and self.abandoned[call_id] < record.number

    def duplicates_since_abandoned(self, request: CallRequested, abandoned_id: str) -> list[_RequestRecord]:
        """Newest first."""
        abandoned_number = self.abandoned.get(abandoned_id, self.entry_count)
        duplicates = self.requests_by_key.get(_to_match_key(request), [])
        later = (record for record in reversed(duplicates) if record.number > abandoned_number)
        return [record for record in later if record.entry.first_id != request.first_id]


class DuplicateDetector:
    def __init__(self, call_log: CallLog, open_calls: OpenCalls) -> None:
        self._call_log = call_log
        self._open_calls = open_calls
        self._indexes: BoundedDict[str, DuplicateIndex] = BoundedDict(_MAX_CACHED_CONVERSATIONS)

    async def find_original(
        self, conversation: str, head: LedgerHead, request: CallRequested, tool: Tool, replaces: str | None
    ) -> str | None:
        """Return the `first_id` of the call that `request` duplicates, or None if it is a new call.

        `head` is the end of the ledger, including the entry for `request` if that has been written. If `request` is a
        rerun, `replaces` is its previous run, which left no effect.
        """
        index = await self._refresh_index(conversation, head, request)
        original = (
            await self._find_since_abort(index, request, tool, replaces)
            or await self._find_latest_unreported(index, request, tool)
            or await self._find_any_abandoned(index, request, tool)
        )
        return None if original is None else original.first_id

    async def _find_since_abort(
        self, index: DuplicateIndex, request: CallRequested, tool: Tool, aborted_id: str | None
    ) -> CallRequested | None:
        if aborted_id is None:
            return None
        for later in index.duplicates_since_abandoned(request, aborted_id):
            if await self._has_id_collision(later.entry, index, tool):
                continue
            if await self._call_log.may_have_effect(later.entry.call_id):
                return later.entry
        return None

    async def _find_latest_unreported(
        self, index: DuplicateIndex, request: CallRequested, tool: Tool
    ) -> CallRequested | None:
        """Check only the latest duplicate that may have started."""
        for earlier in index.duplicates_before(request):
            if await self._has_id_collision(earlier.entry, index, tool):
                continue
            if earlier.entry.call_id in index.succeeded and earlier.entry.call_id not in index.abandoned:
                break  # its caller received the result
            state = await self._fetch_state_unless_awaited(earlier, index, tool)
            if await self._has_unreported_effect(state, index, tool):
                return earlier.entry
            if not _failed_before_start(state):
                break
        return None

    async def _find_any_abandoned(
        self, index: DuplicateIndex, request: CallRequested, tool: Tool
    ) -> CallRequested | None:
        for earlier in index.abandoned_before(request):
            if await self._has_id_collision(earlier.entry, index, tool):
                continue
            if await self._has_unreported_effect(await self._call_log.fetch_state(earlier.entry.call_id), index, tool):
                return earlier.entry
        return None

    async def _refresh_index(self, conversation: str, head: LedgerHead, request: CallRequested) -> DuplicateIndex:
        index = self._get_index(conversation, head.incarnation)
        index.last_used_ms = head.now_ms
        self._evict_idle_indexes(head.now_ms)
        if head.accepted and head.count == index.entry_count + 1:
            index.apply(LedgerRecord(head.count, head.now_ms, request))  # this request appended the only new entry
        else:
            ledger = self._call_log.ledger(ledgers.conversation(conversation))
            for record in await ledger.read_records(head, index.entry_count):
                index.apply(record)
        return index

    async def _has_id_collision(self, entry: CallRequested, index: DuplicateIndex, tool: Tool) -> bool:
        """Whether the entry's call_id actually belongs to a call with a different tool or target."""
        if index.key_by_call_id[entry.call_id] is not None:  # all requests with this id agree
            return False
        state = await self._call_log.fetch_state(entry.call_id)
        if state is None or isinstance(state, Cancelled):
            return False
        call = await self._call_log.fetch_tool_call(state.call_id, state.incarnation)
        is_other_tool = self._get_tool_scope(call.tool) != self._get_tool_scope(entry.tool)
        return is_other_tool or target_digest(tool.target(call.arguments or b"")) != entry.request_digest

    def _get_tool_scope(self, name: str) -> str:
        """Return an identifier that stays the same when a tool is renamed."""
        tool = self._open_calls.tools.get(name)
        return name if tool is None else tool.target_scope or name

    def was_always_duplicate(self, conversation: str, request: CallRequested, original_id: str) -> bool:
        """Whether `find_original` must also have returned `original_id` for all earlier requests of this call.

        If so, none of them started the tool. A call that is unreported now has been so ever since it was abandoned.
        """
        index = self._indexes.get(conversation)
        return index is not None and index.directly_follows_abandoned(request, original_id)

    def record_success(self, conversation: str, success: Committed) -> None:
        """Cache an on-time success, which saves the next identical call a log query."""
        index = self._indexes.get(conversation)
        if index is not None and not isinstance(success, KeptAnswer):  # KeptAnswer: a late result that was kept
            index.succeeded.add(success.call_id)

    def _get_index(self, conversation: str, incarnation: int | None) -> DuplicateIndex:
        """Return the conversation's index and mark it as recently used."""
        index = self._indexes.pop(conversation, None)
        if index is None or index.incarnation != incarnation:
            index = DuplicateIndex(incarnation)
        self._indexes[conversation] = index
        return index

    def _evict_idle_indexes(self, now_ms: int) -> None:
        idle_ms = min(self._call_log.retention_ms or _MAX_IDLE_MS, _MAX_IDLE_MS)
        while next(iter(self._indexes.values())).last_used_ms < now_ms - idle_ms:
            self._indexes.popitem(last=False)

    async def _fetch_state_unless_awaited(
        self, earlier: _RequestRecord, index: DuplicateIndex, tool: Tool
    ) -> CallState | None:
        """Return the call's state, or None to rule it out because a caller in this process will get its outcome.

        An open call may belong to a process that has died, so wait until its deadline before treating it as abandoned.
        """
        call_id = earlier.entry.call_id
        if call_id in index.abandoned:
            return await self._call_log.fetch_state(call_id)
        if self._open_calls.is_awaited(call_id):
            return None
        remaining_ms = earlier.at_ms + tool.timeout_ms + LEASE_MARGIN_MS - self._call_log.now_ms()
        until_s = asyncio.get_running_loop().time() + remaining_ms / 1000
        state = None
        async with aclosing(self._call_log.watch_states(call_id, until_s)) as states:
            async for state in states:
                if not isinstance(state, Permit) or call_id in self._open_calls.runs:  # Permit: still in flight
                    break
        return state

    async def _has_unreported_effect(self, state: CallState | None, index: DuplicateIndex, tool: Tool) -> bool:
        """Whether the call may have a lasting effect whose outcome the conversation has not received."""
        if state is None or state.call_id in index.reported or has_no_effect(state):
            return False
        if isinstance(state, Committed):  # succeeded
            is_abandoned = isinstance(state, KeptAnswer) or state.call_id in index.abandoned
            # (state, None) means that the call has not expired and has no undo call.
            return is_abandoned and await self._call_log.fetch_with_undo(state) == (state, None)
        if isinstance(state, Compensating | Escalated):  # aborted, but not undone yet
            outcome = await read_attempt_outcome(self._call_log, to_call_ref(state))
            return effect_may_remain(finish_options(tool), outcome)
        return isinstance(state, Permit)


def _failed_before_start(state: CallState | None) -> bool:
    kind = parse_no_effect_reason(state.payload).kind if isinstance(state, Failed) else None
    return kind in (NoEffectKind.DUPLICATE, NoEffectKind.NOT_STARTED)

"""Find what a model has not yet been told about the calls of its conversation.

The conversation's ledger (an append-only list in the log) records every request. The framework's message *history* can
fall behind it: if an agent books a flight and crashes before saving the result, the model would book again.
`fetch_updates` compares the two, starting at the history's `Bookmark`, and reports each change once:

1. A call that is missing from the history is reported in its current state.
2. A call reported as in progress or unknown (a `CallUnreported` entry) is reported again on completion, and on escalation
   unless the first message mentioned that. A call reported as not done is reported again only if its undo fails.
3. A rollback of a successful call is reported when the undo starts and when it completes.
4. A call that left no effect may be retried, unless the conversation has already retried it.
5. A conversation that receives the result of another conversation's keyed call is also notified of its undo.
6. A keyed call can have several requests. If the history has any of them, rules 2 and 3 apply even if another is
   missing.

`Permit` is the state of an open call. A *finishing* call is completed instead of undone after a timeout.
"""

import asyncio
import math
from collections.abc import Callable, Container, Iterable
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from epochfence.calls.advice.rules import NOT_DONE, AbortedState, AdviceInputs, ReportedEffect, classify_effect
from epochfence.calls.bookmarks import Bookmark
from epochfence.calls.call_log import (
    CallLog,
    CallState,
    LedgerRecord,
    OpenedState,
    TypedLedger,
    has_no_effect,
    is_settled,
    to_call_ref,
    to_label,
)
from epochfence.calls.exclusive_runs import CALL_OPEN_TIMEOUT_S, ExclusiveRun, read_valid_records
from epochfence.calls.finishing.attempt_ledger import read_attempt_outcome
from epochfence.calls.identity import Identity
from epochfence.calls.repetition_rules import is_final
from epochfence.calls.rollback import find_first_requests, to_listed_call
from epochfence.calls.rollback.holding import record_reuse
from epochfence.calls.rollback.reused_ids import read_opening_records
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import (
    Cancelled,
    Committed,
    Compensated,
    Compensating,
    Escalated,
    Failed,
    Kept,
    Permit,
    UnderWay,
)
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.attempts import AttemptOutcome
from epochfence.protocol.conventions.finishing import is_finishing
from epochfence.protocol.conventions.json_mapping import Fields
from epochfence.protocol.conventions.ledgers import (
    CallReported,
    CallRequested,
    CallRolledBack,
    CallUnreported,
    ConversationEntry,
)
from epochfence.protocol.conventions.no_effect import NoEffectKind, parse_no_effect_reason
from epochfence.protocol.conventions.relations import CONVERSATION_LABEL, KEY_LABEL, PARENT_LABEL
from epochfence.protocol.conventions.request_metadata import RequestView
from epochfence.protocol.events import ToolCall

IsMissing = Callable[[dict[str, Any]], bool | None]
"""Given a request's ledger fields, return whether its result is missing from the history. None: check next time."""

_MAX_CLOCK_SKEW_MS = 60_000
_OPEN_TIMEOUT_MS = 60_000
_REQUERY_INTERVAL_S = 30
_IN_PROGRESS_OUTCOMES = (None, AttemptOutcome.KEPT)
"""The stored attempt outcomes with which a timed-out finishing call still counts as in progress."""


class Seen(NamedTuple):
    """A call in a conversation: its ledger entry, opening event and current state."""

    entry: dict[str, Any]
    call: ToolCall
    state: OpenedState
    undo: OpenedState | None
    """For a rolled-back success: the state of its undo call, or of an aborted parent whose undo will reach it."""
    number: int = 0
    """The position of `entry` in the conversation ledger."""
    facts: AdviceInputs = AdviceInputs()
    """Set by `Calls.add_facts`."""

    @property
    def request(self) -> RequestView:
        """Typed access to `entry`, which is a dict in the public API."""
        return RequestView(self.entry)

    @property
    def may_stand(self) -> bool:
        """Whether the call's effect exists or may exist."""
        return not has_no_effect(self.state) and not has_no_effect(self.undo)


@dataclass
class Unseen:
    """The changes since a bookmark, oldest first, and the new bookmark."""

    bookmark: str | None
    lost: list[Seen] = field(default_factory=list)
    """Calls missing from the history whose effect may exist."""
    lost_and_undone: list[Seen] = field(default_factory=list)
    """Calls missing from the history that succeeded and were rolled back. An earlier notice may mention them."""
    taken_back: list[Seen] = field(default_factory=list)
    """Successful calls whose rollback has started or completed."""
    ends: list[Seen] = field(default_factory=list)
    """Calls that the history shows in an interim state, and that have since completed or been escalated."""
    made_again: set[str] = field(default_factory=set)
    """The ids in `ends` that left no effect, but have a later duplicate whose effect may exist (rule 4)."""

    def add_lost(self, lost: Seen, outer: OpenedState | None) -> None:
        """Add a call that is missing from the history. `outer` is the state of a parent being undone, if any."""
        has_succeeded = isinstance(lost.state, Committed)
        if lost.may_stand:
            self.lost.append(lost._replace(undo=lost.undo or outer) if has_succeeded else lost)
        elif has_succeeded:
            self.lost_and_undone.append(lost)


def count_seen_entries(bookmark: str | None, head: LedgerHead) -> int:
    return Bookmark.parse(bookmark, head).seen_count


async def fetch_updates(
    call_log: CallLog,
    agent: str,
    conversation: str,
    bookmark: str | None,
    is_missing: IsMissing,
    parent_ids: Container[str],
    wait_timeout_ms: int,
    head: LedgerHead | None = None,
    exclusive_run: ExclusiveRun | None = None,
) -> Unseen:
    """Return the changes since `bookmark`, waiting for missing calls and their parents if still in progress.

    `parent_ids` are the calls that enclose the caller, and are not waited for. Pass the ledger's `head` if it was just
    fetched, and `exclusive_run` if the caller is in one.
    """
    head = head or await call_log.ledger(ledgers.conversation(conversation)).fetch_head()
    if head is None or head.incarnation is None:
        return Unseen(bookmark)
    old_bookmark = Bookmark.parse(bookmark, head)
    records = await read_pending_records(call_log, agent, conversation, head, bookmark, exclusive_run)
    deadline_s = asyncio.get_running_loop().time() + wait_timeout_ms / 1000
    collector = _UpdateCollector(call_log, conversation, head, old_bookmark, parent_ids, deadline_s, exclusive_run)
    return await collector.collect(records, agent, is_missing)


async def read_pending_records(
    call_log: CallLog,
    agent: str,
    conversation: str,
    head: LedgerHead,
    bookmark: str | None,
    exclusive_run: ExclusiveRun | None = None,
) -> list[LedgerRecord[ConversationEntry]]:
    """Return the agent's records after the bookmark, plus the earlier ones that the bookmark lists as pending."""
    old_bookmark = Bookmark.parse(bookmark, head)
    pending = {*old_bookmark.unreported, *old_bookmark.awaiting_outcome}
    first_number = min([old_bookmark.seen_count + 1, *pending])
    ledger = call_log.ledger(ledgers.conversation(conversation))
    return [
        record
        for record in await read_valid_records(ledger, head, max(first_number - 1, 0), agent, exclusive_run)
        if record.entry.agent == agent and (record.number > old_bookmark.seen_count or record.number in pending)
    ]


class _UpdateCollector:
    """One pass of `fetch_updates`, which builds the updates and the next bookmark."""

    def __init__(
        self,
        call_log: CallLog,
        conversation: str,
        head: LedgerHead,
        old_bookmark: Bookmark,
        parent_ids: Container[str],
        deadline_s: float,
        exclusive_run: ExclusiveRun | None,
    ) -> None:
        self._call_log = call_log
        self._conversation = conversation
        self._head = head
        self._old_bookmark = old_bookmark
        self._parent_ids = parent_ids
        self._deadline_s = deadline_s
        self._exclusive_run = exclusive_run
        self._new_bookmark = Bookmark(head.count)
        self._updates = Unseen(None)
        self._undo_by_missing_id: dict[str, OpenedState | None] = {}
        """The calls handled under rule 1, each with the state of its undo call, if any."""

    async def collect(
        self, records: list[LedgerRecord[ConversationEntry]], agent: str, is_missing: IsMissing
    ) -> Unseen:
        delivered_ids = _find_delivered_ids([record.entry for record in records], is_missing)
        requests = find_first_requests(records, agent)
        awaited_ids = {record.entry.call_id for record in records if isinstance(record.entry, CallUnreported)}
        missing = []

        def is_request_missing(request: CallRequested) -> bool | None:
            return is_missing(request.to_request_dict(is_awaited=request.call_id in awaited_ids))

        for request in requests:
            is_result_missing = is_request_missing(request.entry)
            if is_result_missing is None:
                self._new_bookmark.unreported.append(request.number)
            elif is_result_missing and request.entry.call_id not in delivered_ids:
                await self._collect_missing(request)
                missing.append(request)
        await self._exclude_known_keyed_calls(missing, is_request_missing)
        await self._collect_outcomes(records, requests, delivered_ids)
        self._updates.bookmark = self._new_bookmark.format(self._head)
        return self._updates

    async def _exclude_known_keyed_calls(
        self, missing: list[LedgerRecord[CallRequested]], is_request_missing: Callable[[CallRequested], bool | None]
    ) -> None:
        """Rule 6: stop treating a keyed call as missing if the history has another request for it.

        Calls already in `Unseen.lost` stay there, since they are about to be restored to the history.
        """
        restored_ids = {logged_call.call.call_id for logged_call in self._updates.lost}
        keyed_by_id = {
            record.entry.call_id: record for record in missing if record.entry.call_id.startswith(ledgers.KEY_PREFIX)
        }
        if keyed_by_id.keys() <= restored_ids:
            return
        for other_record in await self._call_log.ledger(ledgers.conversation(self._conversation)).read_records(
            self._head
        ):
            entry = other_record.entry
            if (
                not isinstance(entry, CallRequested)
                or entry.call_id not in keyed_by_id
                or entry.call_id in restored_ids
            ):
                continue
            is_seen = (
                other_record.number <= self._old_bookmark.seen_count
                and other_record.number not in self._old_bookmark.unreported
            )
            if other_record.number != keyed_by_id[entry.call_id].number and (
                is_seen or is_request_missing(entry) is False
            ):
                self._undo_by_missing_id.pop(entry.call_id, None)
        undone = self._updates.lost_and_undone
        undone[:] = [logged_call for logged_call in undone if logged_call.call.call_id in self._undo_by_missing_id]

    async def _collect_outcomes(
        self,
        records: list[LedgerRecord[ConversationEntry]],
        requests: list[LedgerRecord[CallRequested]],
        delivered_ids: set[str],
    ) -> None:
        """Apply rules 2 to 5. `delivered_ids` are calls whose outcome is already in the history as a tool result."""
        awaited_by_id: dict[str, LedgerRecord[CallUnreported]] = {}
        escalation_reported_ids: set[str] = set()
        rollback_by_id: dict[str, LedgerRecord[CallRolledBack | CallUnreported]] = {}
        for record in records:
            number = record.number
            at_ms = record.at_ms
            entry = record.entry
            if isinstance(entry, CallRolledBack):
                rollback_by_id[entry.call_id] = LedgerRecord(number, at_ms, entry)
            elif isinstance(entry, CallUnreported):
                awaited_by_id[entry.call_id] = _choose_awaited_record(
                    awaited_by_id.get(entry.call_id), LedgerRecord(number, at_ms, entry)
                )
                if entry.expects_escalation or number in self._old_bookmark.awaiting_outcome:
                    escalation_reported_ids.add(entry.call_id)
        for call_id, awaited_record in awaited_by_id.items():
            if call_id in delivered_ids or self._is_handled_as_missing(awaited_record):
                continue
            state = await self._call_log.fetch_state(call_id)
            if awaited_record.entry.expects_undo and call_id not in escalation_reported_ids and has_no_effect(state):
                continue
            if await self._subscribe_to_undo(state):
                await self._collect_awaited(
                    awaited_record, state, is_escalation_reported=call_id in escalation_reported_ids
                )
            else:
                rollback_by_id.setdefault(
                    call_id, LedgerRecord(awaited_record.number, self._head.now_ms, awaited_record.entry)
                )
        for update in self._updates.ends:
            later_requests = [
                request for request in requests if request.number > awaited_by_id[update.call.call_id].number
            ]
            if not update.may_stand and await self._has_duplicate_with_effect(update.call, later_requests):
                self._updates.made_again.add(update.call.call_id)
        for rollback_record in rollback_by_id.values():
            await self._collect_rolled_back(rollback_record)

    async def _subscribe_to_undo(self, state: CallState | None) -> bool:
        """Rule 5: subscribe to the rollback of another conversation's keyed call.

        Return False if that rollback has already started, so this ledger will get no entry for it.
        """
        if not isinstance(state, Committed):
            return True
        labels = (await self._call_log.fetch_tool_call(state.call_id, state.incarnation)).labels
        if KEY_LABEL not in labels or labels.get(CONVERSATION_LABEL) == to_label(self._conversation):
            return True
        holds = await record_reuse(self._call_log, state, self._conversation, None)
        return not holds.is_withheld

    def _may_still_open(self, entry_ms: int) -> bool:
        """Return whether an entry's ToolCall may still be in transit. After that, its writer is presumed dead."""
        return self._head.now_ms - entry_ms < _OPEN_TIMEOUT_MS

    async def _collect_missing(self, request: LedgerRecord[CallRequested]) -> None:
        """Rule 1: add a missing call to the updates, or bookmark it as unreported if it is open or may yet open."""
        call_log = self._call_log
        call_id = request.entry.call_id
        self._undo_by_missing_id[call_id] = None
        if self._exclusive_run is not None and request.entry.run_id not in (None, self._exclusive_run.id):
            await self._wait_for_superseded_call(request)
        parent_state = await _find_unsettled_parent(
            call_log, request.entry.parent_id, self._parent_ids, self._deadline_s
        )
        if isinstance(parent_state, Permit):
            self._new_bookmark.unreported.append(request.number)
            return
        state: CallState | None = await _wait_while_open(call_log, call_id, self._deadline_s)
        if isinstance(state, Compensating | Compensated | Escalated) and not has_no_effect(state):
            state = await self._resolve_aborted_state(state)
        if isinstance(state, Permit) or (state is None and self._may_still_open(request.at_ms)):
            self._new_bookmark.unreported.append(request.number)
            return
        missing = await _load_call(call_log, request, self._conversation, state)
        if missing is None:
            # It may be another conversation's keyed call, which rules 2 and 3 cover.
            del self._undo_by_missing_id[call_id]
            return
        self._undo_by_missing_id[call_id] = missing.undo
        self._updates.add_lost(missing, parent_state)

    async def _wait_for_superseded_call(self, request: LedgerRecord[CallRequested]) -> None:
        """Wait for a superseded agent run's call to open and complete, so that the model does not repeat it.

        Only the call's own deadline bounds the wait. The periodic query detects a log outage.
        """
        call_log = self._call_log
        entry = request.entry
        now_s = asyncio.get_running_loop().time
        age_s = (self._head.now_ms - request.at_ms) / 1000
        state = None
        async with aclosing(call_log.watch_states(entry.call_id, now_s() + CALL_OPEN_TIMEOUT_S - age_s)) as states:
            async for state in states:
                if state is not None:
                    break
        while True:
            deadline_s = now_s() + _REQUERY_INTERVAL_S
            state = await _wait_while_open(call_log, entry.call_id, deadline_s)
            parent_state = await _find_unsettled_parent(call_log, entry.parent_id, self._parent_ids, deadline_s)
            if not isinstance(state, Permit) and not isinstance(parent_state, Permit):
                return

    async def _resolve_aborted_state(self, aborted: Compensating | Compensated | Escalated) -> CallState | None:
        """Return the state with its abort reason. Wait for a finishing call, and return `UnderWay` on timeout."""
        call_log = self._call_log
        tool_call = await call_log.fetch_tool_call(aborted.call_id, aborted.incarnation)
        if not is_finishing(tool_call.labels):
            return await call_log.fetch_state(aborted.call_id, with_reason=True)
        state = None
        async with aclosing(call_log.watch_states(aborted.call_id, self._deadline_s, with_reason=True)) as states:
            async for state in states:
                if (
                    not isinstance(state, Compensating)
                    or await read_attempt_outcome(call_log, to_call_ref(state)) not in _IN_PROGRESS_OUTCOMES
                ):
                    return state
        assert isinstance(state, Compensating), "the wait has ended"
        return UnderWay(state.call_id, state.incarnation, state.epoch, state.reason)

    def _is_handled_as_missing(self, awaited_record: LedgerRecord[CallUnreported]) -> bool:
        """Return whether rule 1 covers the call: it is being restored, or the history never had its interim result."""
        call_id = awaited_record.entry.call_id
        if awaited_record.number > self._old_bookmark.seen_count:
            return call_id in self._undo_by_missing_id
        return any(missing.call.call_id == call_id for missing in self._updates.lost)

    async def _collect_awaited(
        self, awaited_record: LedgerRecord[CallUnreported], state: CallState | None, *, is_escalation_reported: bool
    ) -> None:
        """Rule 2: report a final outcome or a new escalation, and bookmark the call if it is still incomplete."""
        state, undo = await self._call_log.fetch_with_undo(state)
        if state is None or isinstance(state, Cancelled) or undo is not None:
            # A rollback has its own entry (rule 3).
            return
        if isinstance(state, Failed) and parse_no_effect_reason(state.payload).kind is NoEffectKind.DUPLICATE:
            # Not a real failure: the call was redirected to an earlier duplicate, which may have an effect.
            return
        has_ended = not isinstance(state, Permit) and is_final(state)
        is_new_escalation = isinstance(state, Escalated) and not is_escalation_reported
        if has_ended or is_new_escalation:
            call = await self._call_log.fetch_tool_call(state.call_id, state.incarnation)
            self._updates.ends.append(Seen(awaited_record.entry.to_fields(), call, state, None, awaited_record.number))
        if has_ended:
            return
        if is_escalation_reported or is_new_escalation:
            self._new_bookmark.awaiting_outcome.append(awaited_record.number)
        else:
            self._new_bookmark.unreported.append(awaited_record.number)

    async def _has_duplicate_with_effect(self, call: ToolCall, requests: list[LedgerRecord[CallRequested]]) -> bool:
        for request in requests:
            if request.entry.tool != call.tool:
                continue
            other = await _load_call(
                self._call_log, request, self._conversation, await self._call_log.fetch_state(request.entry.call_id)
            )
            if other is not None and other.may_stand and other.call.arguments == call.arguments:
                return True
        return False

    async def _collect_rolled_back(self, record: LedgerRecord[CallRolledBack | CallUnreported]) -> None:
        """Rule 3: report a rollback, and bookmark it if its undo is still incomplete."""
        call_id = record.entry.call_id
        if call_id in self._undo_by_missing_id:
            undo = self._undo_by_missing_id[call_id]
        else:
            state, undo = await self._call_log.fetch_with_undo(await self._call_log.fetch_state(call_id))
            if not isinstance(state, Committed) or undo is None:
                if state is not None and self._may_still_open(record.at_ms):
                    self._new_bookmark.unreported.append(record.number)
            elif is_settled(undo) or record.number not in self._old_bookmark.awaiting_outcome:
                call = await self._call_log.fetch_tool_call(call_id, state.incarnation)
                self._updates.taken_back.append(Seen(record.entry.to_fields(), call, state, undo))
        if not is_settled(undo):
            self._new_bookmark.awaiting_outcome.append(record.number)


def _choose_awaited_record(
    first: LedgerRecord[CallUnreported] | None, later: LedgerRecord[CallUnreported]
) -> LedgerRecord[CallUnreported]:
    """Pick the one record to bookmark for a call, preferring one whose caller needs the final outcome."""
    if first is None or (first.entry.expects_undo and not later.entry.expects_undo):
        return later
    return first


def _find_delivered_ids(entries: list[ConversationEntry], is_missing: IsMissing) -> set[str]:
    """Return the calls whose final outcome is in the history as a tool result.

    A result returned inside a fenced tool does not count for a caller waiting at a shallower nesting depth.
    """
    min_depth_by_id: dict[str, float] = {}
    for awaited in entries:
        if isinstance(awaited, CallUnreported):
            min_depth_by_id[awaited.call_id] = min(
                _get_nesting_depth(awaited.metadata), min_depth_by_id.get(awaited.call_id, math.inf)
            )
    delivered_ids = set()
    for reported in entries:
        if (
            not isinstance(reported, CallReported)
            or reported.metadata is None
            or is_missing(reported.to_request_dict())
        ):
            continue
        if _get_nesting_depth(reported.metadata) <= min_depth_by_id.get(reported.call_id, math.inf):
            delivered_ids.add(reported.call_id)
    return delivered_ids


def _get_nesting_depth(metadata: Fields) -> float:
    """Return how many fenced tools enclose a request. One made inside a step's tool has no metadata: infinity."""
    return float(RequestView(metadata).tool_depth) if metadata else math.inf


async def record_reported(call_log: CallLog, agent: str, conversation: str, reported_calls: Iterable[Seen]) -> None:
    """Record what the model was told: a finishing call's success, or an interim state to follow up on."""
    ledger = call_log.ledger(ledgers.conversation(conversation))
    for logged_call in reported_calls:
        if isinstance(logged_call.state, Committed | Kept) and is_finishing(logged_call.call.labels):
            await ledger.append(CallReported(logged_call.call.call_id, agent, None))
        elif not isinstance(logged_call.state, Permit) and not is_final(logged_call.state):
            request = ledgers.conversation(conversation).parse(logged_call.entry)
            assert isinstance(request, CallRequested), "only a lost call is told before its end"
            awaited = CallUnreported(request.call_id, request.tool, agent, request.parent_id, request.metadata)
            effect = (
                classify_effect(logged_call.state, logged_call.facts)
                if isinstance(logged_call.state, AbortedState)
                else None
            )
            is_escalated = effect is ReportedEffect.ESCALATED
            await ledger.append(replace(awaited, expects_escalation=is_escalated, expects_undo=effect in NOT_DONE))


async def fetch_calls(
    call_log: CallLog, agent: str, conversation: str, predicate: Callable[[CallRequested], bool] = lambda request: True
) -> list[Seen]:
    """Return the conversation's unexpired calls, oldest first."""
    ledger = call_log.ledger(ledgers.conversation(conversation))
    head = await ledger.require_head("the list of a conversation's calls")
    records = (await read_opening_records(call_log, await ledger.read_records(head), agent, head.now_ms)).current
    records = [record for record in records if predicate(record.entry)]
    loaded = [
        await _load_call(call_log, request, conversation, await call_log.fetch_state(request.entry.call_id))
        for request in records
    ]
    return [logged_call for logged_call in loaded if logged_call is not None]


async def fetch_call_ids_before(call_log: CallLog, agent: str, conversation: str, bookmark: str) -> set[str]:
    """Return the ids of the calls first requested before the bookmark."""
    ledger = call_log.ledger(ledgers.conversation(conversation))
    head = await ledger.require_head("a receipt")
    openings = await read_opening_records(call_log, await ledger.read_records(head), agent, head.now_ms)
    seen_count = Bookmark.parse(bookmark, head).seen_count
    return {request.entry.call_id for request in openings.current if request.number <= seen_count}


async def attach_parent_undo(call_log: CallLog, logged_call: Seen) -> Seen:
    """If a parent's undo will roll back this successful call, return a copy with the parent's state as `undo`."""
    if not isinstance(logged_call.state, Committed) or logged_call.undo is not None:
        return logged_call
    parent_state = await _find_unsettled_parent(
        call_log, logged_call.call.labels.get(PARENT_LABEL), parent_ids=(), deadline_s=0
    )
    if isinstance(parent_state, Permit):
        return logged_call
    return logged_call._replace(undo=parent_state)


async def _wait_while_open(call_log: CallLog, call_id: str, deadline_s: float) -> OpenedState | Cancelled | None:
    state = None
    async with aclosing(call_log.watch_states(call_id, deadline_s)) as states:
        async for state in states:
            if not isinstance(state, Permit):
                break
    return state


async def _find_unsettled_parent(
    call_log: CallLog, call_id: str | None, parent_ids: Container[str], deadline_s: float
) -> OpenedState | None:
    """Walk up the parents, starting at `call_id`, and return the first state that is open or being undone."""
    while call_id is not None and call_id not in parent_ids:
        state, undo = await call_log.fetch_with_undo(await _wait_while_open(call_log, call_id, deadline_s))
        if state is None or isinstance(state, Cancelled) or isinstance(undo or state, Kept):
            break
        if not is_settled(undo or state):
            return undo or state
        call_id = (await call_log.fetch_tool_call(call_id, state.incarnation)).labels.get(PARENT_LABEL)
    return None


async def _load_call(
    call_log: CallLog, request: LedgerRecord[CallRequested], conversation: str, state: OpenedState | Cancelled | None
) -> Seen | None:
    """Load the requested call, or return None unless this conversation opened it."""
    state, undo = await call_log.fetch_with_undo(state)
    if state is None or isinstance(state, Cancelled):
        return None
    call = await call_log.fetch_tool_call(state.call_id, state.incarnation)
    if not to_listed_call(request, conversation).is_owned(call):
        return None
    return Seen(request.entry.to_fields(), call, state, undo, request.number)


async def has_later_effect(
    call_log: CallLog, failed: OpenedState, identity: Identity, conversation: str | None
) -> bool:
    """Return whether a call made after `failed` in the same step may have an effect."""
    if not identity.step or conversation is None:
        return False
    failed_call = await call_log.fetch_tool_call(failed.call_id, failed.incarnation)
    if failed_call.labels.get(CONVERSATION_LABEL, to_label(conversation)) != to_label(conversation):
        # The step only repeated another conversation's keyed call.
        return False
    ledger = call_log.ledger(ledgers.conversation(conversation))
    head = None
    if CONVERSATION_LABEL in failed_call.labels:
        head = await ledger.fetch_head()
    # Without a ledger, fall back to checking whether the step's next call exists.
    if head is None:
        return identity.next_in_step is not None and await call_log.fetch_state(identity.next_in_step) is not None
    for call_id in await _read_later_call_ids(ledger, head, failed_call, identity.step):
        state = await call_log.fetch_state(call_id)
        if isinstance(state, Cancelled | None) or not await call_log.may_have_effect(call_id):
            continue
        call = await call_log.fetch_tool_call(call_id, state.incarnation)
        if call.occurred_at_ms >= failed_call.occurred_at_ms and call.labels.get(CONVERSATION_LABEL) == to_label(
            conversation
        ):
            return True
    return False


async def _read_later_call_ids(
    ledger: TypedLedger[ConversationEntry], head: LedgerHead, failed_call: ToolCall, step: str
) -> list[str]:
    """Return the ids of the calls that `step` first requested after `failed_call`.

    The list is empty if another step opened `failed_call` and this one only repeated its key.
    """
    requests: list[CallRequested] = []
    async for record in ledger.iter_newest_first(head):
        if record.at_ms < failed_call.occurred_at_ms - _MAX_CLOCK_SKEW_MS:
            break
        if isinstance(record.entry, CallRequested):
            requests.append(record.entry)
    requests.reverse()
    opening_step = next((request.step for request in requests if request.call_id == failed_call.call_id), None)
    if opening_step != step:
        return []
    ordered_ids = list(dict.fromkeys(request.call_id for request in requests if request.step == step))
    return ordered_ids[ordered_ids.index(failed_call.call_id) + 1 :]

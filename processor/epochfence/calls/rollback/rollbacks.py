"""Rolls back the calls of a conversation.

The conversation's ledger lists its calls in order, and a rollback selects a range of those entries. The rollback is
itself stored as a call, which is opened and immediately cancelled. That call's compensation does the work, so any
replica can complete it after a crash. `TakenBack` is the resulting report.
"""

import asyncio
import json
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from typing import NamedTuple

from epochfence.calls.call_log import ROLLBACK, CallLog, Numbered, read
from epochfence.calls.exclusive_runs import drop_refused_requests, find_new_owner
from epochfence.calls.open_calls import OpenCalls
from epochfence.calls.rollback.execution import RollbackExecutor
from epochfence.calls.rollback.fact_loading import PlanLoader
from epochfence.calls.rollback.plan import Listed, Scope, ScopeKind, replaced_steps
from epochfence.calls.rollback.reports import Obstacle, TakenBack, UndoResult, WhyNotUndone, report_of
from epochfence.calls.rollback.reused_ids import read_openings
from epochfence.calls.tools import PersonNeeded
from epochfence.calls.turn_order import TurnId, TurnOrder, checked_id, digest_of
from epochfence.clients import call_ids
from epochfence.clients.call_state import CallHistory
from epochfence.clients.cluster_retries import retry
from epochfence.clients.outcomes import Compensating
from epochfence.clients.round_trip import end_tasks
from epochfence.errors import LogError, UsageError, must_be
from epochfence.logger import Log
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import (
    KEEP_WHILE_UNDONE_MS,
    CallRequested,
    CallTakenBack,
    CallWaits,
    ConversationEntry,
    RollbackBegun,
    as_label,
)
from epochfence.protocol.conventions.relations import CONVERSATION
from epochfence.protocol.events import ToolCall
from epochfence.protocol.vocabulary import Orphans, Policy

log = Log()

_ROLLBACK_EPOCH_MS = 3_600_000
_KEEP_CONVERSATION_EVERY_S = 24 * 3600
_FORGOTTEN = Obstacle(WhyNotUndone.FORGOTTEN)
_NAME_A_TURN = (
    "Nothing was undone. Pass an id that was given as `turn`, or name the last call to keep: `after=call_id`, with a "
    "call_id from `fence.calls_of(conversation)`"
)
_OLDER_THAN_IDS = (
    "after_turn is None, but the conversation has calls from before its turns had ids, which the user may have kept. "
    f"{_NAME_A_TURN}. To undo every call, leave after_turn out"
)


class UnknownConversationError(UsageError):
    """The log has no calls for this conversation. Its name may be wrong, or it may have expired."""


@dataclass(frozen=True)
class RollbackRange:
    """A range of entries in a conversation's ledger. The fields are stored as the rollback call's arguments."""

    conversation: str
    after: str | None
    """The id of the last call to keep. Its reruns and nested calls are kept too."""
    incarnation: int | None
    after_entry: int
    until_entry: int
    asking: tuple[str, ...] = ()
    """The ids of the running calls whose tools requested the rollback and are waiting for it."""
    earlier_entries: tuple[int, ...] = ()
    """Entries before the range that are also rolled back."""

    def covers(self, number: int) -> bool:
        """Whether this entry is selected, assuming that it was written before the rollback."""
        return number > self.after_entry or number in self.earlier_entries

    @classmethod
    def from_arguments(cls, arguments: bytes | None) -> "RollbackRange":
        """Read the arguments of a rollback's ToolCall."""
        fields = read(arguments)
        return cls(
            fields["conversation"],
            fields["after"],
            fields["incarnation"],
            fields["after_entry"],
            fields["until_entry"],
            tuple(fields.get("asking", ())),
            tuple(fields.get("earlier_entries", ())),
        )


class Begun(NamedTuple):
    call_id: str
    chosen: RollbackRange


class _RollbackResults(NamedTuple):
    """`lost` is the subset of `results` whose calls expired after the rollback started."""

    results: list[UndoResult]
    lost: list[UndoResult]


def first_entries(entries: Iterable[Numbered[ConversationEntry]], agent: str) -> list[Numbered[CallRequested]]:
    """Return the first record of each of the agent's calls, skipping repeated requests."""
    first: dict[str, Numbered[CallRequested]] = {}
    for numbered in entries:
        entry = numbered.entry
        if isinstance(entry, CallRequested) and entry.agent == agent:
            first.setdefault(entry.call_id, Numbered(numbered.number, numbered.at_ms, entry))
    return list(first.values())


def of_conversation(requested: Numbered[CallRequested], conversation: str) -> Listed:
    label = as_label(conversation)
    entry = requested.entry

    def belongs(call: ToolCall) -> bool:
        if call.tool != entry.tool:
            return False
        if CONVERSATION in call.labels:
            return call.labels[CONVERSATION] == label
        return call.call_id.startswith("step")  # a call of version 0.2.0 has no labels

    return Listed(entry.call_id, entry.tool, requested.at_ms, belongs, requested.number)


def _rollbacks_since_a_repetition(entries: Iterable[Numbered[ConversationEntry]]) -> list[str]:
    """Return the ids of the rollbacks after which none of the preceding calls was requested again.

    A repeated request may open a new call under an expired call's id. The outcome pointer that the rollback saved for
    that id (see `retention`) would then refer to the wrong call.
    """
    rollbacks: list[str] = []
    before_a_rollback = set[str]()
    since_then: list[str] = []
    for numbered in entries:
        match numbered.entry:
            case RollbackBegun(call_id):
                rollbacks.append(call_id)
                before_a_rollback.update(since_then)
                since_then.clear()
            case CallRequested(call_id) if call_id in before_a_rollback:
                rollbacks.clear()
            case CallRequested(call_id):
                since_then.append(call_id)
    return rollbacks


class Rollbacks:
    """Selects, stores and runs rollbacks in one process. `agent` is the prefix of the agent's tool names."""

    def __init__(self, calls: CallLog, agent: str, unfinished: OpenCalls, executor: RollbackExecutor) -> None:
        self._calls = calls
        self._agent = agent
        self._unfinished = unfinished
        self._executor = executor
        self._running: dict[str, asyncio.Task[_RollbackResults]] = {}

    @property
    def tasks(self) -> list["asyncio.Task[_RollbackResults]"]:
        return list(self._running.values())

    # ---- selecting calls ---------------------------------------------------------------------------------------------

    async def choose(
        self, conversation: str, after: str | None, after_entry: int = 0, asking: Iterable[str] = ()
    ) -> RollbackRange:
        """Select all calls, or those after a given call or entry. Raises UnknownConversationError."""
        must_be(str, conversation=conversation)
        ledger = self._calls.ledger(ledgers.conversation(conversation))
        head = await ledger.require_head("a rollback")
        entries = await ledger.entries(head)
        if not any(self._is_of_a_call(numbered.entry) for numbered in entries):
            raise UnknownConversationError(
                f"the log knows no call of the conversation {conversation!r:.300}: its name is wrong, another agent "
                "has made its calls, or they are forgotten. Nothing was undone"
            )
        if after is not None:
            openings = await read_openings(self._calls, entries, self._agent, head.now_ms)
            numbers = {first.entry.call_id: first.number for first in openings.current}
            if after not in numbers:
                raise UsageError(f"{after!r:.300} is no call of the conversation {conversation!r:.300}")
            after_entry = numbers[after]
        return RollbackRange(conversation, after, head.incarnation, after_entry, head.count, tuple(asking))

    async def choose_after_turn(
        self, conversation: str, turn: TurnId | None, asking: Iterable[str]
    ) -> RollbackRange | None:
        """Select the calls after a chat turn, or those of all turns if `turn` is None. Raises UsageError.

        Return None if `turn` is None and the agent has no entries, as when a chat's first message never arrived.
        """
        must_be(str, conversation=conversation)
        kept = None if turn is None else digest_of(conversation, checked_id("after_turn", turn))
        ledger = self._calls.ledger(ledgers.conversation(conversation))
        head = await ledger.require_head("a rollback")
        entries = await ledger.entries(head)
        if kept is None and not any(numbered.entry.agent == self._agent for numbered in entries):
            return None
        entries = list(drop_refused_requests(entries, self._agent))
        order = TurnOrder(entries, self._agent)
        if kept is None and not order.has_ids_from_start:
            raise UsageError(_OLDER_THAN_IDS)
        later = order.requests_after(kept)
        if later is None:
            error = UsageError if entries else UnknownConversationError
            named = "turn" if turn is None else f"turn {turn!r:.100}"
            raise error(f"the log knows no {named} of the conversation {conversation!r:.300}. {_NAME_A_TURN}")
        requests = {numbered.number for numbered in entries if isinstance(numbered.entry, CallRequested)}
        after_entry = max(requests - later, default=0)
        earlier = tuple(sorted(number for number in later if number < after_entry))
        return RollbackRange(conversation, None, head.incarnation, after_entry, head.count, tuple(asking), earlier)

    def _is_of_a_call(self, entry: ConversationEntry) -> bool:
        """Whether the entry records a requested or queued call of this agent."""
        return isinstance(entry, CallRequested | CallWaits) and entry.agent == self._agent

    async def scope_of(self, chosen: RollbackRange, call_id: str = "") -> Scope | None:
        """Resolve a range to the calls that it covers. Return None if the conversation has expired."""
        ledger = self._calls.ledger(ledgers.conversation(chosen.conversation))
        head = await ledger.require_head("a rollback")
        if head.incarnation != chosen.incarnation:
            return None
        entries = await ledger.entries(head)
        taken_back = {numbered.entry.call_id for numbered in entries if isinstance(numbered.entry, CallTakenBack)}
        spared = {chosen.after} - {None}
        listed = []
        up_to_the_end = [numbered for numbered in entries if numbered.number <= chosen.until_entry]
        openings = await read_openings(self._calls, up_to_the_end, self._agent, head.now_ms)
        for first in openings.current:
            requested = first.entry
            if requested.outer in spared or requested.first_run in spared:
                spared.add(requested.call_id)
            elif chosen.covers(first.number) and requested.call_id not in chosen.asking:
                call = of_conversation(first, chosen.conversation)
                listed.append(call._replace(may_have_an_undo=call.call_id in taken_back))
        earlier = [rollback for rollback in _rollbacks_since_a_repetition(entries) if rollback != call_id]
        replaced = [
            of_conversation(first, chosen.conversation)
            for first in openings.replaced
            if chosen.covers(first.number) and first.entry.call_id not in spared
        ]
        return Scope(ScopeKind.ROLLBACK, call_id, listed, chosen.asking, earlier, replaced)

    async def complete_since(self, chosen: RollbackRange) -> datetime | None:
        """Return the time of the first known entry if earlier ones in the range may have expired, otherwise None.

        An expired ledger leaves no trace, so expiry can be ruled out only if the log was younger than `retention_ms` at
        that time.
        """
        ledger = self._calls.ledger(ledgers.conversation(chosen.conversation))
        head = await ledger.require_head("a rollback")
        entries = await self._calls.entries(head, chosen.after_entry)
        begun_ms = min((entry.at_ms for entry in entries), default=head.now_ms)
        # The missing entries have been archived.
        if len(entries) < head.count - chosen.after_entry:
            return datetime.fromtimestamp(begun_ms / 1000, UTC)
        if chosen.after_entry:
            return None
        with suppress(LogError):  # the beginning of the log is archived
            oldest = await self._calls.connection.decision(head.partition, 1)
            if begun_ms - oldest.decision.input.timestamp_ms < (self._calls.retention_ms or 0):
                return None
        return datetime.fromtimestamp(begun_ms / 1000, UTC)

    # ---- storing the request -----------------------------------------------------------------------------------------

    async def open_one_like(self, chosen: RollbackRange, *, supersedes: bool = False) -> Begun | None:
        """Find an open rollback of the same calls, so that a retry after a crash does not duplicate its work."""
        ledger = self._calls.ledger(ledgers.conversation(chosen.conversation))
        async for numbered in ledger.newest_first(await ledger.head()):
            entry = numbered.entry
            if self._is_of_a_call(entry):
                return None
            if not isinstance(entry, RollbackBegun) or entry.agent != self._agent:
                if supersedes and find_new_owner(entry, self._agent):
                    # An exclusive run has started since, and only a new rollback entry can supersede it.
                    return None
                continue
            state = await self._calls.state(entry.call_id)
            if not isinstance(state, Compensating) or (supersedes and not entry.supersedes):
                return None
            call = await self._calls.tool_call(entry.call_id, state.incarnation)
            its_range = RollbackRange.from_arguments(call.arguments)
            if its_range == replace(chosen, until_entry=numbered.number):
                return Begun(entry.call_id, its_range)
            return None
        return None

    async def open(self, chosen: RollbackRange, call_id: str, *, supersedes: bool = False) -> Begun:
        """Store a rollback in the log and trigger its compensation."""
        # This entry is the cutoff: earlier calls are rolled back, and queued calls see it and do not start.
        ledger = self._calls.ledger(ledgers.conversation(chosen.conversation))
        keep_ms = KEEP_WHILE_UNDONE_MS if self._calls.forgets_by_time else 0
        mark = await ledger.append(RollbackBegun(call_id, self._agent, supersedes), keep_ms=keep_ms)
        if mark is not None:
            chosen = replace(chosen, until_entry=mark.count)
        call = ToolCall(
            event_id="",
            call_id=call_id,
            tool=self._agent + ROLLBACK,
            arguments=json.dumps(asdict(chosen)).encode(),
            idempotency_key="",
            timeout_ms=_ROLLBACK_EPOCH_MS,
            policy=Policy.COMPENSATE,
            orphans=Orphans.COMPENSATE,
            max_epochs=0,
            runner="",
            source="",
            occurred_at_ms=0,
            labels={CONVERSATION: as_label(chosen.conversation)},
        )
        with CallHistory(self._calls.connection, call_id) as history:
            await self._executor.cancel(await self._executor.open_for_nobody(call, history), history)
        return Begun(call_id, chosen)

    # ---- execution ---------------------------------------------------------------------------------------------------

    async def run_after_turn(self, conversation: str, turn: TurnId | None, asking: Iterable[str]) -> TakenBack:
        """Supersede the conversation's exclusive run, and roll back the calls after a chat turn."""
        chosen = await self.choose_after_turn(conversation, turn, asking)
        if chosen is not None:
            return await self.run(chosen, supersedes=True)
        log.warning(
            "a rollback has undone nothing, because the log knows no turn of its conversation",
            what_to_do="nothing, if its first message never arrived. Otherwise check the conversation's id",
        )
        nothing = RollbackRange(conversation, after=None, incarnation=None, after_entry=0, until_entry=0)
        return TakenBack(complete_since=await self.complete_since(nothing))

    async def run(self, chosen: RollbackRange, *, supersedes: bool = False) -> TakenBack:
        """Roll back the selected calls. Cancelling this coroutine does not stop the rollback."""
        same = await self.open_one_like(chosen, supersedes=supersedes)
        call_id = rollback_id() if same is None else same.call_id
        self._unfinished.follow(call_id)
        try:
            begun = same or await self.open(chosen, call_id, supersedes=supersedes)
            has_older_plan = same is not None and call_id in self._running
            report = report_of((await self._ended(begun)).results)
            # The joined plan predates this request, so its blockers may be outdated. Plan again before reporting them.
            if has_older_plan and report.not_undone:
                report = report_of((await self._ended(begun)).results)
            report.complete_since = await retry(lambda: self.complete_since(chosen))
            return report
        finally:
            self._unfinished.leave(call_id)

    async def compensate(self, call_id: str, arguments: bytes | None) -> None:
        """Execute a rollback as its call's compensation. Raises PersonNeeded if calls expired after it started."""
        lost = (await self._ended(Begun(call_id, RollbackRange.from_arguments(arguments)))).lost
        if lost:
            more = f", and {len(lost) - 1} more" if lost[1:] else ""
            raise PersonNeeded(f"{lost[0].in_words()}{more}")

    async def _ended(self, begun: Begun) -> _RollbackResults:
        """Execute a rollback in a single task that its requester and its compensation share."""
        if begun.call_id not in self._running:
            task = self._running[begun.call_id] = asyncio.create_task(self._carry_out(begun))
            task.add_done_callback(lambda _: self._running.pop(begun.call_id))
        return await asyncio.shield(self._running[begun.call_id])

    async def _carry_out(self, begun: Begun) -> _RollbackResults:
        scope = await retry(lambda: self.scope_of(begun.chosen, begun.call_id))
        if scope is None:
            everything = [UndoResult(f"conversation {begun.chosen.conversation}", "", _FORGOTTEN)]
            return _RollbackResults(everything, everything)
        keeping = asyncio.create_task(self._keep_conversation(begun.chosen.conversation))
        try:
            ends = await self._executor.carry_out(PlanLoader(self._calls, scope, is_preview=False))
        finally:
            await end_tasks([keeping])
        forgotten = [(step, result) for step, result in ends if result.obstacle == _FORGOTTEN]
        lost = []
        if forgotten:
            since_ms = await retry(lambda: self._begin_ms(begun)) - self._calls.surely_remembered_ms
            lost = [result for step, result in forgotten if (step.listed.at_ms or 0) > since_ms]
        for step in replaced_steps(scope, [step for step, _ in ends]):
            ends.append((step, UndoResult(step.listed.call_id, step.listed.tool, step.obstacle)))
        for left in report_of(result for _, result in ends).not_undone:
            log.warning("a rollback has left an effect", rollback=begun.call_id, call_id=left.call_id, why=left.reason)
        return _RollbackResults([result for _, result in ends], lost)

    async def _keep_conversation(self, conversation: str) -> None:
        """Extend the lifetime of the conversation's ledger once a day until cancelled."""
        ledger = self._calls.ledger(ledgers.conversation(conversation))
        while self._calls.forgets_by_time:
            await asyncio.sleep(_KEEP_CONVERSATION_EVERY_S)
            await retry(lambda: ledger.head(keep_ms=KEEP_WHILE_UNDONE_MS))

    async def _begin_ms(self, begun: Begun) -> int:
        """Fetch the timestamp of the rollback's entry in the conversation's ledger."""
        ledger = self._calls.ledger(ledgers.conversation(begun.chosen.conversation))
        entries = await ledger.entries(await ledger.head(), begun.chosen.until_entry - 1)
        return entries[0].at_ms if entries else 0


def rollback_id() -> str:
    return f"{ROLLBACK}/{call_ids.mint()}"

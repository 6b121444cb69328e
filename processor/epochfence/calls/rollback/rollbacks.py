"""Roll back a conversation's calls, in a way that another process can complete after a crash.

An agent has booked a flight, a hotel and a car, and the user withdraws everything after the flight. If the process dies
after cancelling the car, the hotel must still be cancelled. The log already ensures that some replica runs the undo
(the *compensation*) of a cancelled call. So a rollback is stored as a dummy call, whose compensation does the work.

The calls to undo are given as a range of entries in the conversation's *ledger*, the numbered list of its requests.
`select_after_call` or `select_after_turn` chooses it, sparing the running calls that asked for it (`requester_ids`).
`run` stores that range with `open`, which opens the dummy call and cancels it at once. Then `_execute` undoes the
calls. It is reached both from `run` and from `compensate`, in whichever process picks up the compensation.

An application can allow only a conversation's newest agent run to start calls. A rollback that *supersedes* takes that
run's place, so that it cannot go on making calls for a message that the user has withdrawn.
"""

import asyncio
import json
from collections.abc import Iterable, Sequence
from dataclasses import asdict, replace
from datetime import UTC, datetime
from typing import NamedTuple

from epochfence.calls.call_log import CallLog
from epochfence.calls.exclusive_runs import drop_superseded_requests, find_new_owner
from epochfence.calls.open_calls import OpenCalls
from epochfence.calls.rollback.execution import RollbackExecutor
from epochfence.calls.rollback.plan_loader import PlanLoader
from epochfence.calls.rollback.plan_types import RollbackScope, UndoStep
from epochfence.calls.rollback.ranges import RollbackRange, is_call_entry, load_scope
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason, RollbackReport, UndoResult, build_report
from epochfence.calls.rollback.reused_ids import read_opening_records
from epochfence.calls.rollback.undo_requests import cancel_dummy_call, open_dummy_call
from epochfence.calls.tools import PersonNeeded
from epochfence.calls.turn_order import TurnId, TurnOrder, hash_turn_id, validate_turn_id
from epochfence.clients import call_ids
from epochfence.clients.call_state import CallSubscription
from epochfence.clients.cluster_retries import retry
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Compensating
from epochfence.clients.round_trip import cancel_and_wait
from epochfence.errors import LogError, UsageError, require_type
from epochfence.logger import Logger
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested, fit_into_label
from epochfence.protocol.conventions.relations import CONVERSATION_LABEL, ROLLBACK
from epochfence.protocol.events import ToolCall
from epochfence.protocol.vocabulary import Orphans, Policy

log = Logger()

_ROLLBACK_CALL_TIMEOUT_MS = 3_600_000
_RENEWAL_INTERVAL_S = 24 * 3600


_TURN_HINT = (
    "Nothing was undone. Pass an id that was given as `turn`, or name the last call to keep: `after=call_id`, with a "
    "call_id from `fence.calls_of(conversation)`"
)
_CALLS_PREDATE_TURN_IDS = (
    "after_turn is None, but the conversation has calls from before its turns had ids, which the user may have kept. "
    f"{_TURN_HINT}. To undo every call, leave after_turn out"
)

_EXPIRED_BLOCKER = Blocker(NotUndoneReason.EXPIRED)


class UnknownConversationError(UsageError):
    """The log has no calls for this conversation. Its name may be wrong, or it may have expired."""


class StoredRollback(NamedTuple):
    call_id: str
    entry_range: RollbackRange


class _RollbackResults(NamedTuple):
    results: list[UndoResult]
    expired_meanwhile: list[UndoResult]
    """The subset whose calls still existed when the rollback started, but expired before it could undo them."""


class Rollbacks:
    """Runs one agent's rollbacks. `agent` is the prefix of the agent's tool names."""

    def __init__(self, call_log: CallLog, agent: str, open_calls: OpenCalls, executor: RollbackExecutor) -> None:
        self._call_log = call_log
        self._agent = agent
        self._open_calls = open_calls
        self._executor = executor
        self._tasks_by_id: dict[str, asyncio.Task[_RollbackResults]] = {}

    @property
    def tasks(self) -> list["asyncio.Task[_RollbackResults]"]:
        return list(self._tasks_by_id.values())

    async def find_matching_rollback(
        self, entry_range: RollbackRange, *, supersedes: bool = False
    ) -> StoredRollback | None:
        """Find an open rollback of the same calls, so that a retry after a crash does not duplicate its work.

        Only the agent's newest rollback is considered.
        """
        ledger = self._call_log.ledger(ledgers.conversation(entry_range.conversation))
        async for record in ledger.iter_newest_first(await ledger.fetch_head()):
            entry = record.entry
            if is_call_entry(entry, self._agent):
                return None  # an older rollback would not cover this call
            if isinstance(entry, ledgers.RollbackStarted) and entry.agent == self._agent:
                return await self._fetch_if_matching(entry, record.number, entry_range, supersedes=supersedes)
            if supersedes and find_new_owner(entry, self._agent):
                return None  # an agent run took the conversation over here, and an older rollback would not stop it
        return None

    async def _fetch_if_matching(
        self, entry: ledgers.RollbackStarted, entry_number: int, entry_range: RollbackRange, *, supersedes: bool
    ) -> StoredRollback | None:
        """Return the entry's rollback if it is still in progress and does everything that is now requested."""
        state = await self._call_log.fetch_state(entry.call_id)
        if not isinstance(state, Compensating) or (supersedes and not entry.supersedes):
            return None
        call = await self._call_log.fetch_tool_call(entry.call_id, state.incarnation)
        existing_range = RollbackRange.from_arguments(call.arguments)
        # A stored range always ends at its rollback's own entry.
        is_same_range = existing_range == replace(entry_range, until_entry=entry_number)
        return StoredRollback(entry.call_id, existing_range) if is_same_range else None

    async def open(self, entry_range: RollbackRange, call_id: str, *, supersedes: bool = False) -> StoredRollback:
        """Store a rollback in the log and trigger its compensation."""
        # This entry is the cutoff: earlier calls are rolled back, and queued calls see it and do not start.
        ledger = self._call_log.ledger(ledgers.conversation(entry_range.conversation))
        keep_ms = ledgers.UNDO_KEEP_MS if self._call_log.info.expires_by_time else 0
        head = await ledger.append(ledgers.RollbackStarted(call_id, self._agent, supersedes), keep_ms=keep_ms)
        if head is not None:  # None during an upgrade, until the log supports ledgers
            entry_range = replace(entry_range, until_entry=head.count)
        call = self._build_dummy_call(call_id, entry_range)
        with CallSubscription(self._call_log.connection, call_id) as history:
            state = await open_dummy_call(self._call_log, call, history)
            await cancel_dummy_call(self._call_log, state, history)
        return StoredRollback(call_id, entry_range)

    def _build_dummy_call(self, call_id: str, entry_range: RollbackRange) -> ToolCall:
        return ToolCall(  # `open_dummy_call` sets the event id, the policies, the sender and the time
            event_id="",
            call_id=call_id,
            tool=self._agent + ROLLBACK,
            arguments=json.dumps(asdict(entry_range)).encode(),
            idempotency_key="",
            timeout_ms=_ROLLBACK_CALL_TIMEOUT_MS,
            policy=Policy.COMPENSATE,
            orphans=Orphans.COMPENSATE,
            max_epochs=0,
            runner="",
            source="",
            occurred_at_ms=0,
            labels={CONVERSATION_LABEL: fit_into_label(entry_range.conversation)},
        )

    async def run(self, entry_range: RollbackRange, *, supersedes: bool = False) -> RollbackReport:
        """Roll back the selected calls. Cancelling this coroutine does not stop the rollback."""
        existing = await self.find_matching_rollback(entry_range, supersedes=supersedes)
        rollback_id = new_rollback_id() if existing is None else existing.call_id
        self._open_calls.add_local_task(rollback_id)  # so that crash recovery does not time it out
        try:
            rollback = existing or await self.open(entry_range, rollback_id, supersedes=supersedes)
            joins_running_task = existing is not None and rollback_id in self._tasks_by_id
            report = build_report((await self._execute_or_join(rollback)).results)
            # That task started before this request, so what kept it from undoing a call may have been resolved since.
            if joins_running_task and report.not_undone:
                report = build_report((await self._execute_or_join(rollback)).results)
            report.complete_since = await retry(lambda: fetch_history_cutoff(self._call_log, entry_range))
            return report
        finally:
            self._open_calls.remove_local_task(rollback_id)

    async def compensate(self, call_id: str, arguments: bytes | None) -> None:
        """Execute a rollback as its call's compensation. Escalate to an operator if calls expired after it started."""
        rollback = StoredRollback(call_id, RollbackRange.from_arguments(arguments))
        expired = (await self._execute_or_join(rollback)).expired_meanwhile
        if expired:
            suffix = f", and {len(expired) - 1} more" if len(expired) > 1 else ""
            raise PersonNeeded(f"{expired[0].to_report_entry()}{suffix}")

    async def _execute_or_join(self, rollback: StoredRollback) -> _RollbackResults:
        """Execute a rollback in a single task that its requester and its compensation share."""
        if rollback.call_id not in self._tasks_by_id:
            task = self._tasks_by_id[rollback.call_id] = asyncio.create_task(self._execute(rollback))
            task.add_done_callback(lambda _: self._tasks_by_id.pop(rollback.call_id))
        return await asyncio.shield(self._tasks_by_id[rollback.call_id])

    async def _execute(self, rollback: StoredRollback) -> _RollbackResults:
        scope = await retry(lambda: load_scope(self._call_log, self._agent, rollback.entry_range, rollback.call_id))
        if scope is None:  # the whole conversation has expired
            all_expired = [UndoResult(f"conversation {rollback.entry_range.conversation}", "", _EXPIRED_BLOCKER)]
            return _RollbackResults(all_expired, all_expired)
        renewal_task = asyncio.create_task(self._keep_ledger_alive(rollback.entry_range.conversation))
        try:
            step_results = await self._executor.execute_plan(PlanLoader(self._call_log, scope, is_preview=False))
        finally:
            await cancel_and_wait([renewal_task])
        expired_meanwhile = await _find_expired_meanwhile(self._call_log, rollback.entry_range, step_results)
        # The plan finds calls by id, so it misses an expired call whose id now belongs to a newer one. Report it too.
        for step in build_reused_id_steps(scope, [step for step, _ in step_results]):
            step_results.append((step, UndoResult(step.call_id, step.tool, step.blocker)))
        results = [result for _, result in step_results]
        for call_id, _, reason in build_report(results).not_undone:
            log.warning("a rollback has left an effect", rollback=rollback.call_id, call_id=call_id, why=reason)
        return _RollbackResults(results, expired_meanwhile)

    async def _keep_ledger_alive(self, conversation: str) -> None:
        ledger = self._call_log.ledger(ledgers.conversation(conversation))
        while self._call_log.info.expires_by_time:
            await asyncio.sleep(_RENEWAL_INTERVAL_S)
            await retry(lambda: ledger.fetch_head(keep_ms=ledgers.UNDO_KEEP_MS))


def new_rollback_id() -> str:
    return f"{ROLLBACK}/{call_ids.mint()}"


async def select_after_call(
    call_log: CallLog,
    agent: str,
    conversation: str,
    after: str | None,
    after_entry: int = 0,
    requester_ids: Iterable[str] = (),
) -> RollbackRange:
    """Select all calls, or those after a given call or entry. Raises UnknownConversationError."""
    require_type(str, conversation=conversation)
    ledger = call_log.ledger(ledgers.conversation(conversation))
    head = await ledger.require_head("a rollback")
    entries = await ledger.read_records(head)
    if not any(is_call_entry(record.entry, agent) for record in entries):
        raise UnknownConversationError(
            f"no calls found in the conversation {conversation!r:.300}: its id is wrong, another agent "
            "has made its calls, or they have expired. Nothing was undone. Pass the thread or session id "
            "(the first argument of fence.step), not the id of a call or the name of a transaction"
        )
    if after is not None:
        # A retried call has several entries. Use the one that opened it.
        openings = await read_opening_records(call_log, entries, agent, head.now_ms)
        entry_number_by_id = {opening.entry.call_id: opening.number for opening in openings.current}
        if after not in entry_number_by_id:
            raise UsageError(
                f"{after!r:.300} is not a call of the conversation {conversation!r:.300}. See fence.calls_of, "
                "and pass the call_id of the last call to keep, not its tool_call_id or step. "
                "On the command line, `epochfence audit conversation ID` lists the calls"
            )
        after_entry = entry_number_by_id[after]
    return RollbackRange(conversation, after, head.incarnation, after_entry, head.count, tuple(requester_ids))


async def select_after_turn(
    call_log: CallLog, agent: str, conversation: str, turn: TurnId | None, requester_ids: Iterable[str]
) -> RollbackRange | None:
    """Select the calls after a chat turn, or those of all turns if `turn` is None. Raises UsageError.

    Return None if `turn` is None and the agent has no entries, as when a chat's first message never arrived.

    A *turn* is one user message with the calls made in response.
    """
    require_type(str, conversation=conversation)
    last_kept_turn = None if turn is None else hash_turn_id(conversation, validate_turn_id("after_turn", turn))
    ledger = call_log.ledger(ledgers.conversation(conversation))
    head = await ledger.require_head("a rollback")
    entries = await ledger.read_records(head)
    if last_kept_turn is None and not any(record.entry.agent == agent for record in entries):
        return None
    # An agent run that a newer one had replaced may still have logged requests, but their tools never started.
    entries = list(drop_superseded_requests(entries, agent))
    order = TurnOrder(entries, agent)
    if last_kept_turn is None and not order.has_ids_from_start:
        raise UsageError(_CALLS_PREDATE_TURN_IDS)
    later_numbers = order.find_requests_after(last_kept_turn)
    if later_numbers is None:
        error_class = UsageError if entries else UnknownConversationError
        turn_name = "turn" if turn is None else f"turn {turn!r:.100}"
        raise error_class(f"no {turn_name} found in the conversation {conversation!r:.300}. {_TURN_HINT}")
    request_numbers = {record.number for record in entries if isinstance(record.entry, CallRequested)}
    # Turns can overlap. If the kept turn wrote entries 1 and 3, and a later turn 2 and 4, the range starts after 3,
    # and 2 is listed separately.
    after_entry = max(request_numbers - later_numbers, default=0)
    earlier = tuple(sorted(number for number in later_numbers if number < after_entry))
    return RollbackRange(  # no `after` call: the entry numbers alone select
        conversation, None, head.incarnation, after_entry, head.count, tuple(requester_ids), earlier
    )


async def report_empty_conversation(call_log: CallLog, conversation: str) -> RollbackReport:
    """Warn and build the report when `select_after_turn` has returned None."""
    log.warning(
        "a rollback has undone nothing, because the log knows no turn of its conversation",
        what_to_do="nothing, if its first message never arrived. Otherwise check the conversation's id",
    )
    empty_range = RollbackRange(conversation, after=None, incarnation=None, after_entry=0, until_entry=0)
    return RollbackReport(complete_since=await fetch_history_cutoff(call_log, empty_range))


async def fetch_history_cutoff(call_log: CallLog, entry_range: RollbackRange) -> datetime | None:
    """Return the time before which calls of the range may have been lost, or None if none can have been.

    The ledger outlasts its calls, but can expire too, or lose its oldest entries to archiving.
    """
    ledger = call_log.ledger(ledgers.conversation(entry_range.conversation))
    head = await ledger.require_head("a rollback")
    append_times_ms = await ledger.read_append_times_ms(head, entry_range.after_entry)
    first_entry_ms = min(append_times_ms, default=head.now_ms)
    has_archived_entries = len(append_times_ms) < head.count - entry_range.after_entry
    selects_all = not entry_range.after_entry
    if has_archived_entries or (selects_all and await _may_follow_expired_ledger(call_log, head, first_entry_ms)):
        return datetime.fromtimestamp(first_entry_ms / 1000, UTC)
    return None


async def _may_follow_expired_ledger(call_log: CallLog, head: LedgerHead, first_entry_ms: int) -> bool:
    """A ledger expires without a trace, so an earlier one is ruled out only if the log was too young for that."""
    try:
        oldest = await call_log.connection.decision(head.partition, 1)  # the partition's first record
    except LogError:  # the beginning of the log is archived
        return True
    log_age_ms = first_entry_ms - oldest.decision.input.timestamp_ms
    return log_age_ms >= (call_log.info.retention_ms or 0)


async def _find_expired_meanwhile(
    call_log: CallLog, entry_range: RollbackRange, step_results: Iterable[tuple[UndoStep, UndoResult]]
) -> list[UndoResult]:
    """Return the calls that still existed when the rollback started, but expired before it could undo them.

    A call requested less than one retention period before the start must still have existed then.
    """
    expired = [(step, result) for step, result in step_results if result.blocker == _EXPIRED_BLOCKER]
    if not expired:
        return []
    started_ms = await retry(lambda: _fetch_started_ms(call_log, entry_range))
    retained_since_ms = started_ms - call_log.info.guaranteed_retention_ms
    return [result for step, result in expired if (step.listed.at_ms or 0) > retained_since_ms]


async def _fetch_started_ms(call_log: CallLog, entry_range: RollbackRange) -> int:
    """Fetch the time of the range's last entry, the rollback's own."""
    ledger = call_log.ledger(ledgers.conversation(entry_range.conversation))
    entries = await ledger.read_records(await ledger.fetch_head(), entry_range.until_entry - 1)
    return entries[0].at_ms if entries else 0


def build_reused_id_steps(scope: RollbackScope, steps: Sequence[UndoStep]) -> list[UndoStep]:
    """Report the expired calls that a plan (`steps`) has missed because newer calls took their ids. Newest first."""
    expired_ids = {step.call_id for step in steps if step.loaded is None}
    return [
        UndoStep(listed, None, _EXPIRED_BLOCKER)
        for listed in reversed(scope.expired_with_reused_id)
        if listed.call_id not in expired_ids
    ]

"""Implements `epochfence undo`: previews a rollback, submits it, and reports its progress.

Suppose an agent booked a flight and then a hotel, and an operator wants both undone. The CLI process does not have the
tools' undo functions. It can only store the request in the log, and watch while a running agent or proxy undoes the
hotel and then the flight. The command calls these methods of `OperatorRollback`, in order:

1. `select_call` or `select_conversation` chooses the calls (`RollbackScope`).
2. `preview` plans their undos, newest call first, and predicts from the log how each will go.
3. `apply` stores the request, and then polls one undo after the other.

Each call goes from `UndoStep` (its planned undo) to `PreviewRow` (plus a `Forecast`) to `UndoStatusLine` (the output).

A tool may make *nested* calls, which are undone with it. Parents that use the same deduplication key *share* one such
call, which is reference counted: each parent is a *holder*, and the call is undone when the last one rolls back.
`ORIGINAL_CALLER` stands for the holder that first made the call.
"""

import asyncio
from collections.abc import AsyncIterator, Collection
from datetime import datetime
from enum import StrEnum
from typing import NamedTuple

from epochfence.calls import undo_refusals
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, has_no_effect, is_settled, to_call_ref
from epochfence.calls.open_calls import OpenCalls
from epochfence.calls.resource_conflicts import RESOURCE_CHANGED_REASON
from epochfence.calls.rollback.call_reader import fetch_latest_call_id
from epochfence.calls.rollback.execution import RollbackExecutor
from epochfence.calls.rollback.plan_loader import PlanLoader
from epochfence.calls.rollback.plan_types import MissingCall, PlanInputs, RollbackCandidate, RollbackScope, ScopeKind
from epochfence.calls.rollback.ranges import RollbackRange, load_scope
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason
from epochfence.calls.rollback.rollbacks import (
    Rollbacks,
    build_reused_id_steps,
    fetch_history_cutoff,
    new_rollback_id,
    select_after_call,
)
from epochfence.calls.rollback.undo_forecast import Forecast, PreviewRow, UndoForecaster
from epochfence.calls.rollback.undo_requests import PICKUP_TIMEOUT_S
from epochfence.clients.cluster_retries import retry_delays_s
from epochfence.clients.outcomes import Cancelled, Escalated, Kept
from epochfence.errors import UsageError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.holds import ORIGINAL_CALLER
from epochfence.protocol.conventions.ledgers import CallRequested
from epochfence.protocol.conventions.relations import is_undo


class UndoProgress(StrEnum):
    TO_UNDO = "to undo"
    UNDONE = "undone"
    BEING_UNDONE = "being undone"
    WAITING = "waits"
    ESCALATED = "needs a person"
    CANNOT_UNDO = "cannot be undone"


TO_UNDO = UndoProgress.TO_UNDO
UNDONE = UndoProgress.UNDONE
CANNOT_UNDO = UndoProgress.CANNOT_UNDO
ESCALATED = UndoProgress.ESCALATED
UNFINISHED = (UndoProgress.WAITING, UndoProgress.BEING_UNDONE, UndoProgress.ESCALATED)
"""States in which an undo has been requested and still blocks the undos of older calls."""

NO_PROCESS = "no process has begun the undo. It is on record for the next agent or proxy that starts"
LEFT_OUT = "the rollback has left it out. Its agent may lack the tool. Try `epochfence undo` with its call_id"
NO_TOOL = "no running agent has its tool. The undo is on record for the next one that has"
UNDO_NOT_SUCCEEDED = "its undo has not succeeded"
_RESOLVE_HINT = "It needs a person: `epochfence resolve` with --done or --keep closes it"
_PARTIAL_UNDO_HINT = "The rest is undone, and then it needs a person"


class UndoStatusLine(NamedTuple):
    """One line of the command's output. The field names are also its JSON keys."""

    call_id: str
    tool: str
    arguments: bytes | None
    state: str
    reason: str = ""


_STATUS_BY_FORECAST = {
    Forecast.WILL_UNDO: (TO_UNDO, ""),
    Forecast.UNDONE: (UNDONE, ""),
    Forecast.BEING_UNDONE: (TO_UNDO, "it is being undone already"),
    Forecast.UNDO_FAILING: (TO_UNDO, f"it needs a person: {UNDO_NOT_SUCCEEDED}"),
    Forecast.NEEDS_RESOLVE: (CANNOT_UNDO, f"no undo. {_RESOLVE_HINT}"),
    Forecast.RESOURCE_CHANGED: (CANNOT_UNDO, RESOURCE_CHANGED_REASON),
    Forecast.NESTED_CALL_BLOCKED: (CANNOT_UNDO, f"an inner call stays. {_PARTIAL_UNDO_HINT}"),
    Forecast.BEHIND_NEWER_UNDO: (TO_UNDO, "it waits for the undo of a later call"),
}


def _build_line(row: PreviewRow, progress: UndoProgress, reason: str) -> UndoStatusLine:
    step = row.step
    arguments = None if step.loaded is None else step.loaded.call.arguments  # an expired call cannot be loaded
    return UndoStatusLine(step.call_id, step.tool, arguments, progress, reason)


def _describe_forecast(row: PreviewRow) -> UndoStatusLine:
    progress, reason = _STATUS_BY_FORECAST.get(row.forecast, (CANNOT_UNDO, str(row.blocker)))
    if row.is_held:  # a parent outside this rollback still needs the call
        reason += ". It is undone with its last holder. `epochfence undo` with its call_id undoes it at once"
    return _build_line(row, progress, reason)


def _describe_single_call(selected: PreviewRow, rows: list[PreviewRow], inputs: PlanInputs) -> list[UndoStatusLine]:
    """Describe the undo of one call. Of its nested calls in `rows`, only the shared ones get their own lines."""
    lines = [_build_single_call_line(selected, rows, inputs)]
    for row in rows:
        # A step links to the parent that made the call only if that parent is being undone too.
        if row is not selected and (row.is_held or row.step.parent_ledger_id is None):
            lines.append(_describe_forecast(row))
    return lines


def _build_single_call_line(selected: PreviewRow, rows: list[PreviewRow], inputs: PlanInputs) -> UndoStatusLine:
    """Build the selected call's line, warning if a nested call will stay or if others still need the call."""
    if selected.forecast is Forecast.NESTED_CALL_BLOCKED:
        nested = next(_describe_forecast(row) for row in rows if row.is_blocked and not row.is_held)
        return _build_line(
            selected, CANNOT_UNDO, f"its inner call {nested.call_id} stays: {nested.reason}. {_PARTIAL_UNDO_HINT}"
        )
    holds = inputs.holds.get(selected.step.call_id)
    if (
        selected.forecast is Forecast.WILL_UNDO
        and holds is not None
        and (other_holders := holds.holders - {ORIGINAL_CALLER})
    ):
        held = Blocker(NotUndoneReason.HELD, min(holder.call_id for holder in other_holders))
        return _build_line(selected, TO_UNDO, f"{held}. This undo does not take back that call or transaction")
    return _describe_forecast(selected)


class OperatorRollback:
    def __init__(self, call_log: CallLog) -> None:
        self._call_log = call_log
        self._forecaster = UndoForecaster(call_log)
        self._set_agent("")
        # Set by `select_call` or `select_conversation`.
        self._scope = RollbackScope(ScopeKind.CONVERSATION)
        self._conversation_range: RollbackRange | None = None  # None if a single call is selected
        # Set by `preview`.
        self._row_by_id: dict[str, PreviewRow] = {}

    def _set_agent(self, agent: str) -> None:
        """Act on behalf of the agent whose tool names have this prefix."""
        self._agent = agent
        open_calls = OpenCalls({})
        # `has_tool` lets the executor store an undo for any tool. It never runs one in this process.
        self._executor = RollbackExecutor(self._call_log, agent, open_calls, has_tool=lambda tool: True)
        self._rollbacks = Rollbacks(self._call_log, agent, open_calls, self._executor)

    async def select_call(self, call_id: str) -> None:
        """Select one call, including its nested calls."""
        if is_undo(call_id):
            raise UsageError(f"{call_id!r} is itself the undo of a call. `epochfence resolve` tries it again")
        latest_id = await fetch_latest_call_id(self._call_log, call_id)  # a failed call may have been rerun
        self._scope = RollbackScope(ScopeKind.ONE_CALL, selected=[RollbackCandidate(latest_id)])

    async def select_conversation(self, conversation: str, after: str | None, agent: str | None) -> None:
        """Select a conversation's calls. `agent` is required if several agents use this conversation id."""
        ledger = self._call_log.ledger(ledgers.conversation(conversation))  # the list of its tool requests
        entries = await ledger.read_records(await ledger.require_head("a rollback"))
        prefixes = {record.entry.agent for record in entries if isinstance(record.entry, CallRequested)}
        if agent is not None:
            prefixes = {f"{agent}/" if agent else ""}
        if len(prefixes) > 1:
            names = ", ".join(repr(prefix.removesuffix("/")) for prefix in sorted(prefixes))
            raise UsageError(f"several agents have a conversation {conversation!r}: pass --agent with one of {names}")
        self._set_agent(next(iter(prefixes), ""))
        self._conversation_range = await select_after_call(self._call_log, self._agent, conversation, after)
        self._scope = await load_scope(self._call_log, self._agent, self._conversation_range) or self._scope

    async def fetch_history_cutoff(self) -> datetime | None:
        """Return when the conversation's known history starts, if earlier calls may have expired."""
        if self._conversation_range is None:
            return None
        return await fetch_history_cutoff(self._call_log, self._conversation_range)

    async def is_already_requested(self) -> bool:
        if self._conversation_range is None:
            return False
        return await self._rollbacks.find_matching_rollback(self._conversation_range) is not None

    async def preview(self) -> list[UndoStatusLine]:
        """List the selected calls that have or had an effect, newest first, without changing them."""
        loader = PlanLoader(self._call_log, self._scope, is_preview=True)
        steps = await loader.load_steps()
        rows = await self._forecaster.build_rows(steps)
        self._row_by_id = {row.step.call_id: row for row in rows}
        if self._conversation_range is None:
            selected = self._row_by_id.get(self._scope.selected[0].call_id)
            return [] if selected is None else _describe_single_call(selected, rows, loader.inputs)
        # Also list the calls that have expired, and whose ids now belong to newer calls.
        rows += await self._forecaster.build_rows(build_reused_id_steps(self._scope, steps))
        return [_describe_forecast(row) for row in rows]

    async def apply(self, lines: list[UndoStatusLine], wait_s: float) -> AsyncIterator[UndoStatusLine]:
        """Submit the previewed rollback and yield each call's status, waiting up to `wait_s` per call."""
        # An expired call whose id was reused has no row of its own.
        previewed = {line.call_id: self._row_by_id[line.call_id] for line in lines if line.call_id in self._row_by_id}
        rows = list(previewed.values())
        if self._conversation_range is None:
            rollback_id = None
            await self._executor.undo(self._scope.selected[0].call_id, wait=False)
        else:
            rollback_id, rows = await self._submit_rollback(self._conversation_range, rows)
        newer_undo_progress = None  # set once an undo stays unfinished: the rest cannot start, so are not watched
        for row in rows:
            if row.forecast is Forecast.RESOURCE_CHANGED:
                hint = "The request is on record. It succeeds if that call is undone first, and else needs a person"
                yield _build_line(row, CANNOT_UNDO, f"{RESOURCE_CHANGED_REASON}. {hint}")
            elif row.forecast in (Forecast.UNDONE, Forecast.BLOCKED, Forecast.NEEDS_RESOLVE):
                yield _describe_forecast(row)
            elif newer_undo_progress is not None:
                reason = NO_PROCESS if newer_undo_progress is UndoProgress.WAITING else "a later call is first"
                yield _build_line(row, UndoProgress.WAITING, reason)
            else:
                progress, reason = await _UndoWatcher(self._call_log, self._forecaster, row, rollback_id).watch(wait_s)
                if progress in UNFINISHED:
                    newer_undo_progress = progress
                yield _build_line(row, progress, reason)

    async def _submit_rollback(self, selection: RollbackRange, rows: list[PreviewRow]) -> tuple[str, list[PreviewRow]]:
        """Log a conversation's rollback as a call for an agent to pick up. Return its id and the updated rows."""
        started = await self._rollbacks.find_matching_rollback(selection)
        if started is None:
            started = await self._rollbacks.open(selection, new_rollback_id())
        scope = await load_scope(self._call_log, self._agent, started.entry_range, started.call_id)
        if scope is None:  # the conversation has expired
            return started.call_id, rows
        return started.call_id, await self._replan(scope, rows)

    async def _replan(self, scope: RollbackScope, previewed: list[PreviewRow]) -> list[PreviewRow]:
        loader = PlanLoader(self._call_log, scope, is_preview=False)
        steps = await loader.load_steps()
        await loader.retention.renew(loader.inputs)  # or the calls might expire before an agent starts
        rows = []
        for step in steps:
            row = self._row_by_id.get(step.call_id)
            if row is None or row.step.blocker != step.blocker:  # the log has changed since the preview
                row = await self._forecaster.build_row(step, self._row_by_id)
            rows.append(row)
        planned_ids = {step.call_id for step in steps}
        already_undone = [
            row._replace(forecast=Forecast.UNDONE)
            for row in previewed
            if _was_undone_since_preview(row, planned_ids, loader.inputs)
        ]
        expired = await self._forecaster.build_rows(build_reused_id_steps(scope, steps))
        return already_undone + rows + expired


def _was_undone_since_preview(previewed: PreviewRow, planned_ids: Collection[str], inputs: PlanInputs) -> bool:
    call_id = previewed.step.call_id
    return call_id not in planned_ids and inputs.calls.get(call_id) is MissingCall.NO_EFFECT


class _UndoWatcher:
    """Polls the undo of one call, whose state is None until it is requested.

    An agent logs a lease before each attempt, so the number of leases shows whether anyone is working on the undo.
    `row` is the call as it was previewed. `rollback_id` is None unless a conversation is being rolled back.
    """

    def __init__(self, call_log: CallLog, forecaster: UndoForecaster, row: PreviewRow, rollback_id: str | None) -> None:
        assert row.step.loaded is not None
        self._call_log = call_log
        self._forecaster = forecaster
        self._call = row.step.loaded
        self._undo_at_preview = row.undo_at_forecast
        self._rollback_id = rollback_id

    async def watch(self, wait_s: float) -> tuple[UndoProgress, str]:
        """Poll until the undo has ended, waiting cannot help, or `wait_s` is over. Return (progress, reason)."""
        clock = asyncio.get_running_loop().time
        started_s = clock()
        seen_lease_counts = set[int]()
        for delay_s in retry_delays_s():
            # Read the rollback first: if it has finished, a missing undo will never be requested.
            is_rollback_finished = await self._is_rollback_finished()
            undo = await self._forecaster.fetch_undo_state(self._call)
            if final_status := _describe_if_ended(undo, is_rollback_finished=is_rollback_finished):
                return final_status

            lease_count = await self._count_lease_entries(undo)
            seen_lease_counts.add(lease_count)
            is_pickup_overdue = clock() - started_s >= min(PICKUP_TIMEOUT_S, wait_s)
            if isinstance(undo, Escalated):
                # An undo that was already escalated at the preview may yet be retried because of this command.
                may_be_retried = undo == self._undo_at_preview and not is_rollback_finished and not is_pickup_overdue
                if not may_be_retried and (reason := await self._fetch_permanent_failure(undo, lease_count)):
                    return CANNOT_UNDO, reason
            if is_pickup_overdue and not lease_count and not await self._has_agent_started(undo):
                return UndoProgress.WAITING, NO_PROCESS
            if clock() - started_s >= wait_s:
                break
            await asyncio.sleep(min(delay_s, 1))
        return _describe_unfinished(is_escalated=isinstance(undo, Escalated), was_attempted=len(seen_lease_counts) > 1)

    async def _is_rollback_finished(self) -> bool:
        return self._rollback_id is not None and is_settled(await self._call_log.fetch_state(self._rollback_id))

    async def _fetch_permanent_failure(self, undo: Escalated, lease_count: int) -> str | None:
        """Return why waiting cannot help, or None if the undo has merely failed so far."""
        if (refusal := await undo_refusals.fetch_reason(self._call_log, undo)) is not None:
            return f"{refusal}. It needs a person"
        return None if lease_count else NO_TOOL

    async def _has_agent_started(self, undo: CallState | None) -> bool:
        """Whether an agent is preparing this undo, although it has no lease yet."""
        if self._rollback_id is not None:  # the agent begins by requesting the undo
            return undo is not None and self._undo_at_preview is None
        # The command itself has requested the undo. The agent begins by closing the call's list of nested calls.
        return await self._call_log.ledger(ledgers.nested_calls(self._call.nested_ledger_id)).is_closed()

    async def _count_lease_entries(self, undo: CallState | None) -> int:
        if undo is None or isinstance(undo, Cancelled):
            return 0
        head = await self._call_log.ledger(ledgers.undo_leases(to_call_ref(undo))).fetch_head()
        return 0 if head is None else head.count


def _describe_if_ended(undo: CallState | None, *, is_rollback_finished: bool) -> tuple[UndoProgress, str] | None:
    if has_no_effect(undo):  # an undo's state describes the original call's effect, so the undo has succeeded
        return UNDONE, ""
    if isinstance(undo, Kept):
        return CANNOT_UNDO, NotUndoneReason.KEPT_BY_OPERATOR.value
    if undo is None and is_rollback_finished:
        return CANNOT_UNDO, LEFT_OUT
    return None


def _describe_unfinished(*, is_escalated: bool, was_attempted: bool) -> tuple[UndoProgress, str]:
    progress = ESCALATED if is_escalated else UndoProgress.BEING_UNDONE
    if not was_attempted:
        check = "check that an agent or proxy with this tool runs"
        return progress, f"{UNDO_NOT_SUCCEEDED}; no process has tried it while this command waited: {check}"
    if is_escalated:
        return progress, UNDO_NOT_SUCCEEDED
    return progress, "its undo fails, or waits for a request that may land"

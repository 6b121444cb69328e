"""Find what a model has missed about its tool calls.

Before each model request, `MissedCallsReader` compares the chat history with the conversation's ledger (its append-only
list of calls), starting at the *bookmark*, a cursor saved with the history. If `book(seat=12)` succeeded and the
process crashed before saving the result, the call is *lost*, and is reported so that the model does not book again.

`Seen` is a logged call with its current state. `Unseen` groups those to report: `lost`, `ends` (completed since the
model saw them pending), `taken_back` (rolled back) and `lost_and_undone`.

A request's `path` lists the model tool calls that enclose it; each sub-agent adds one. Its `tool_depth` is the path
length at the innermost enclosing fenced tool, or 0 if there is none. Calls have three kinds of id: the log's `call_id`,
the model's `tool_call_id`, which may repeat, and a *site id*, which tells such model calls apart.

A *turn* is a user message and the work on it. It `is_unanswered` until the model first replies, and `is_declared` if
the application supplied its id. `is_known(tool_call_id, tool)` checks whether the history has a result.
"""

from collections.abc import Callable, Container, Mapping
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

from epochfence.agents.history.call_descriptions import to_missed_call
from epochfence.agents.history.missed_calls import Audience, CallPath, IsKnown, Missed, MissedCall, assume_known
from epochfence.agents.history.overridden_results import (
    ResultGetter,
    fetch_overridden_ids,
    find_bypassed_requests,
    select_requests_to_check,
)
from epochfence.agents.history.pending_updates import build_updates, draft_updates
from epochfence.agents.history.restored_ids import list_restored_ids
from epochfence.agents.history.step_outcomes import StepOutcomes
from epochfence.agents.history.turn_log import TurnLog
from epochfence.agents.history.turns import Turn
from epochfence.agents.scope.call_sites import CallSite
from epochfence.agents.tool_options import FencedTool
from epochfence.calls import Calls
from epochfence.calls.conversations import (
    Seen,
    Unseen,
    attach_parent_undo,
    count_seen_entries,
    fetch_calls,
    read_pending_records,
)
from epochfence.calls.exclusive_runs import ExclusiveRun, drop_superseded_requests
from epochfence.calls.rollback import find_first_requests
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Committed, Kept
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.request_metadata import RequestView

_IsModelCallMissing = Callable[[ledgers.CallRequested | RequestView], bool]


@dataclass(frozen=True)
class MissedCallsReader:
    """Use it only on the fence's event loop."""

    runtime: Calls
    tools: Mapping[str, FencedTool]  # by name in the log
    site: CallSite | None  # what encloses the agent; it has `model_calls` if this is a sub-agent
    agent: str

    async def read_for_application(
        self, conversation: str, bookmark: str | None, is_known: IsKnown, steps: StepOutcomes
    ) -> Missed:
        """Implement `Fence.missed`, which also covers calls made in `fence.step`."""
        if self.site is not None and self.site.model_calls:
            return await self._read_for_sub_agent(self.site, bookmark, is_known)
        is_model_call_missing = _make_is_missing(is_known, parent_path=[])
        has_result = None if is_known is assume_known else cache(is_known)  # None: the application gave no check
        bookmarked_ids = []

        def is_missing(entry: RequestView) -> bool | None:
            if not entry.is_step_call:
                return is_model_call_missing(entry)
            lost = steps.is_lost(conversation, entry, has_result)  # None while its caller is still waiting
            if lost is not None:
                bookmarked_ids.append(entry.call_id)
            return lost

        unseen = await self._fetch_unseen(conversation, bookmark, is_missing)
        _report_undos(unseen, lambda logged: logged.request.is_step_call)
        missed = await self._report(conversation, unseen)
        steps.mark_bookmarked(conversation, bookmarked_ids)
        return missed

    async def read_for_history(
        self,
        conversation: str,
        bookmark: str | None,
        is_known: IsKnown,
        turn: Turn | None,
        *,
        has_open_calls: bool = False,
        answered_ids: Container[str | None] = (),
        get_results: ResultGetter | None = None,
        stopped: Container[str] = (),
        is_first_request: bool = False,
        bypassed: Container[str] = (),
    ) -> Missed:
        """Return what an adapter's history is missing.

        - `has_open_calls`: the history has tool calls without results.
        - `answered_ids`, `get_results`: the tool_call_ids that have results, and an accessor for their content.
        - `stopped`: the site ids of model calls whose caller was cancelled.
        - `is_first_request`: this run has not called the model yet.
        - `bypassed`: tool_call_ids whose new result may not come from the tool, such as a user's denial.
        """
        if self.site is not None and self.site.model_calls:
            return await self._read_for_sub_agent(self.site, bookmark, is_known)
        if turn is None:
            unseen = await self._fetch_unseen(conversation, bookmark, _make_is_missing(is_known, parent_path=[]))
            return await self._report(conversation, unseen)

        # 1. Read the ledger entries that the history has not seen.
        turn_log = TurnLog(self.runtime.log, self.agent, conversation, turn, bookmark)
        head, start = await turn_log.begin_reading(has_open_calls=has_open_calls)
        if head is None:  # the log does not support ledgers
            return Missed(start)
        entries = await read_pending_records(self.runtime.log, self.agent, conversation, head, start, turn.run)

        # 2. Match them to the history's results, ignoring results that the application overrode ("Stopped").
        overridden: set[str] = set()
        # Mid-turn, only cancelled calls can be overridden: all other results just came from the fence.
        site_ids = None if turn.is_unanswered else stopped
        if get_results and (requests := select_requests_to_check(entries, self.agent, get_results, site_ids)):
            requests = await turn_log.receipts.filter_unfinished(requests, head)
            overridden = await fetch_overridden_ids(self.runtime.log, requests, get_results)
        denied: set[str] = set()
        if get_results and (requests := find_bypassed_requests(entries, self.agent, bypassed)):
            denied = await fetch_overridden_ids(self.runtime.log, requests, get_results)
        overridden |= denied
        is_missing = _make_is_missing(is_known, parent_path=[], overridden=overridden)
        # If `start` was recovered from the log, the history's results also include those of calls before it.
        if start != bookmark and any(_get_root_tool_call_id(record.entry) in answered_ids for record in entries):
            await self._consume_older_results(start, conversation, head, is_missing)
        unseen = await self._fetch_unseen(conversation, start, is_missing, head, turn.run)
        _report_undos(unseen, lambda lost: lost.call.call_id in overridden or turn_log.is_undone_since_stored(lost))

        # 3. Work out which calls belong to earlier turns. A call that was denied mid-turn belongs to this one.
        current_ids = () if turn.is_unanswered else denied
        earlier = await _assign_turns(unseen, turn_log, head, start, current_ids, has_bookmark=bookmark is not None)
        missed = await self._report(conversation, unseen)
        missed = _set_flags(missed, {logged.call.call_id for logged in earlier}, overridden)

        # 4. If this turn is a retry, include the calls of its earlier attempts.
        if is_first_request and turn.is_declared and turn.is_unanswered and not turn.has_restored_calls:
            attempted_ids = await turn_log.fetch_earlier_attempt_ids(head)
            return replace(missed, of_earlier_tries=await self._fetch_successes(conversation, attempted_ids))
        return missed

    async def _fetch_successes(self, conversation: str, call_ids: set[str]) -> list[MissedCall]:
        if not call_ids:
            return []
        calls = await fetch_calls(self.runtime.log, self.agent, conversation, lambda entry: entry.call_id in call_ids)
        calls = [await attach_parent_undo(self.runtime.log, logged) for logged in calls]
        in_effect = [logged for logged in calls if isinstance(logged.state, Committed) and logged.undo is None]
        return [to_missed_call(logged, depth=0, tool=self.tools.get(logged.call.tool)) for logged in in_effect]

    async def _read_for_sub_agent(self, site: CallSite, bookmark: str | None, is_known: IsKnown) -> Missed:
        """Read the parent's conversation. A sub-agent runs within a single turn, so turns are not tracked."""
        conversation = site.conversation()
        if conversation is None:
            return Missed(bookmark)
        is_missing = _make_is_missing(is_known, site.path, site.model_calls[-1].sub_agent_sites)
        run = site.exclusive_run
        head = None
        if run is not None and run.has_begun_in(self.runtime.log) and run.conversation == conversation:
            head = await run.check()  # raises if a newer agent run has taken over the conversation
        unseen = await self._fetch_unseen(conversation, bookmark, is_missing, head)
        return await self._report(conversation, unseen, site.path)

    async def _fetch_unseen(
        self,
        conversation: str,
        bookmark: str | None,
        is_missing: Callable[[RequestView], bool | None],
        head: LedgerHead | None = None,
        run: ExclusiveRun | None = None,
    ) -> Unseen:
        parent_run = None if self.site is None else self.site.parent_run
        return await self.runtime.unseen(
            conversation, bookmark, lambda fields: is_missing(RequestView(fields)), parent_run, head, run
        )

    async def _consume_older_results(
        self, bookmark: str | None, conversation: str, head: LedgerHead, is_missing: _IsModelCallMissing
    ) -> None:
        """Match calls before the bookmark first, so that a lost call with a reused id cannot claim their results.

        `is_missing` is called for its side effect: each match consumes one result.
        """
        ledger = self.runtime.log.ledger(ledgers.conversation(conversation))
        seen_count = count_seen_entries(bookmark, head)
        records = drop_superseded_requests(await ledger.read_records(head), self.agent)
        for request in find_first_requests(records, self.agent):
            if request.number <= seen_count:
                is_missing(request.entry)

    async def _report(self, conversation: str, unseen: Unseen, parent_path: CallPath = ()) -> Missed:
        """Format the unseen calls, and record in the ledger that they were reported."""
        unseen.lost = [await self.runtime.add_facts(logged) for logged in unseen.lost]  # details of an abort
        unseen.ends = [await self.runtime.add_facts(logged) for logged in unseen.ends]
        calls = [to_missed_call(logged, len(parent_path), self.tools.get(logged.call.tool)) for logged in unseen.lost]
        drafts = draft_updates(unseen, len(parent_path))
        paths = await self._fetch_paths(conversation, {draft.logged.call.call_id for draft in drafts})
        updates = build_updates(drafts, self.tools, paths, parent_path)
        updated_ids = {update.call_id for update in updates}
        completed = [logged for logged in unseen.ends if logged.call.call_id in updated_ids]
        in_effect = [logged for logged in completed if isinstance(logged.state, Committed | Kept)]
        await self.runtime.record_told(conversation, [*unseen.lost, *in_effect])
        # A notice applies to every history, and a correction only to one that contains the call's tag (`mark`).
        notices = [update.note for update in updates if update.audience is Audience.EVERY]
        corrections = {update.mark: update.note for update in updates if update.audience is not Audience.EVERY}
        return Missed(unseen.bookmark, calls, notices, corrections, updates)

    async def _fetch_paths(self, conversation: str, call_ids: set[str]) -> dict[str, CallPath]:
        """Return the path of each call's latest request, which may predate the bookmark."""
        paths: dict[str, CallPath] = {}
        if not call_ids:
            return paths
        ledger = self.runtime.log.ledger(ledgers.conversation(conversation))
        entries: Any = ledger.iter_newest_first(await ledger.fetch_head())
        async with aclosing(entries):
            async for record in entries:
                entry = record.entry
                if isinstance(entry, ledgers.CallRequested) and entry.call_id in call_ids:
                    paths.setdefault(entry.call_id, entry.path)
                if len(paths) == len(call_ids):
                    break
        return paths


async def _assign_turns(
    unseen: Unseen,
    turn_log: TurnLog,
    head: LedgerHead,
    start: str | None,
    current_ids: Container[str],
    *,
    has_bookmark: bool,
) -> list[Seen]:
    """Return the calls of earlier turns, and adopt the other lost calls into the current turn if necessary.

    Turn ids decide where possible. Otherwise the *receipts* (text digests of finished turns) do, except for the calls
    in `current_ids`. `start` is the bookmark that `unseen` was read from.
    """
    to_report = [*unseen.lost, *unseen.ends]
    with_turn_id = filter(turn_log.can_compare_ids, to_report)
    earlier = [logged for logged in with_turn_id if not turn_log.is_in_current_turn(logged)]
    if all(map(turn_log.can_compare_ids, [*to_report, *unseen.lost_and_undone])):
        return earlier

    receipts = turn_log.receipts
    await receipts.revoke_lost_turn(start)
    finished_count = await receipts.count_finished_entries(head)
    # A summary or an edited reply may still mention calls from finished turns.
    if not has_bookmark:
        _report_undos(unseen, lambda logged: logged.number <= finished_count)
    for logged in to_report:
        if turn_log.can_compare_ids(logged) or logged.call.call_id in current_ids:
            continue
        has_older_bookmark = has_bookmark and logged in unseen.lost
        if receipts.is_from_earlier_turn(logged, finished_count, has_older_bookmark=has_older_bookmark):
            earlier.append(logged)
    await turn_log.adopt([logged.call.call_id for logged in unseen.lost if logged not in earlier])
    return earlier


def _get_root_tool_call_id(entry: ledgers.ConversationEntry) -> str | None:
    if not isinstance(entry, ledgers.CallRequested | ledgers.CallReported) or not entry.metadata:
        return None
    path = RequestView(entry.metadata).path
    return str(path[0].tool_call_id) if path else None


def _report_undos(unseen: Unseen, may_know: Callable[[Seen], bool]) -> None:
    """Report the undo of lost calls if the model may have learned of their success some other way."""
    unseen.taken_back += filter(may_know, unseen.lost_and_undone)
    unseen.lost_and_undone = [logged for logged in unseen.lost_and_undone if not may_know(logged)]


def _set_flags(missed: Missed, earlier: Container[str], overridden: Container[str]) -> Missed:
    def flag(call: MissedCall) -> MissedCall:
        return replace(call, is_earlier=call.call_id in earlier, is_closed=call.call_id in overridden)

    # `news` are one-line updates on calls. `answered` is set if a call that the model saw pending has succeeded.
    updates = [replace(update, answered=update.answered and flag(update.answered)) for update in missed.news]
    return replace(missed, calls=list(map(flag, missed.calls)), news=updates)


def _make_is_missing(
    is_known: IsKnown, parent_path: CallPath, live_site_ids: Container[str] = (), overridden: Container[str] = ()
) -> _IsModelCallMissing:
    """Build a predicate: is this ledger entry missing from the history of the agent at `parent_path`?

    - `is_known` consumes a result on each match, so it is consulted once per model call.
    - Calls nested in a fenced tool are never lost, because that tool's result covers them.
    - Nor are those in `live_site_ids`: this sub-agent or a sibling run by the same tool has them.
    - An `overridden` call is lost despite having a result, unless it has been restored since.
    """
    depth = len(parent_path)
    is_known_by_call: dict[str, bool] = {}
    restored: set[str] = set()

    def is_missing(entry: ledgers.CallRequested | RequestView) -> bool:
        path = entry.path
        if len(path) <= depth or path[:depth] != parent_path or entry.tool_depth > depth:
            return False
        site_id, tool_call_id, name = path[depth]
        model_call = site_id or entry.call_id
        if model_call not in is_known_by_call:
            is_restored = any(is_known(new_id, name) for new_id in list_restored_ids(entry.call_id))
            has_result = is_restored or is_known(tool_call_id, name)
            is_known_by_call[model_call] = has_result or site_id in live_site_ids
            if is_restored:
                restored.add(model_call)
        is_still_overridden = entry.call_id in overridden and model_call not in restored
        return is_still_overridden or not is_known_by_call[model_call]

    return is_missing

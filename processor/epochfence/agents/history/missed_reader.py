"""Find the tool calls, and the changes to them, that a model's chat history does not show.

Suppose `book(seat=12)` succeeds, and the process crashes before it saves the result. The call is *lost*: its effect
exists, but the model does not know, and would book again. So each call is also recorded in the conversation's *ledger*,
an append-only list in the log. A *bookmark*, saved with the history, says how much of that list the history covers.

Before each model request, a framework adapter runs `MissedCallsReader.read_for_history`:

1. Read the ledger entries after the bookmark.
2. `_fetch_stopped_ids` and `_fetch_denied_ids` find results that the application overrode, such as with "Stopped".
3. `_fetch_unseen` loads the calls for which `HistoryMatcher` finds no real result, and those whose state has changed.
4. `assign_turns` separates calls made for the latest user message (the current *turn*) from earlier ones, so that an
   old booking is not presented as the response to a new request.
5. `_report` formats all this for the model, with the new bookmark.

Sub-agents, and applications without an adapter (`read_for_application`), need only steps 3 and 5.
"""

from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

from epochfence.agents.history.call_descriptions import to_missed_call
from epochfence.agents.history.history_matcher import HistoryMatcher
from epochfence.agents.history.missed_calls import Audience, CallPath, IsKnown, Missed, MissedCall, assume_known
from epochfence.agents.history.overridden_results import (
    ResultGetter,
    fetch_overridden_ids,
    find_bypassed_requests,
    select_requests_to_check,
)
from epochfence.agents.history.pending_updates import build_updates, draft_updates
from epochfence.agents.history.step_outcomes import StepOutcomes
from epochfence.agents.history.turn_assignment import assign_turns, reveal_undos
from epochfence.agents.history.turn_log import TurnLog
from epochfence.agents.history.turns import Turn
from epochfence.agents.scope.site import CallSite
from epochfence.agents.tool_options import FencedTool
from epochfence.calls.conversation_calls import attach_parent_undo, count_seen_entries, fetch_calls
from epochfence.calls.conversation_updates import read_pending_records
from epochfence.calls.conversations import ConversationUpdates
from epochfence.calls.exclusive_runs import ExclusiveRun, drop_superseded_requests
from epochfence.calls.rollback import find_first_requests
from epochfence.calls.runtime import CallRuntime
from epochfence.calls.typed_ledger import LedgerRecord
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Committed, Kept
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.request_metadata import RequestView

_Entries = Sequence[LedgerRecord[ledgers.ConversationEntry]]


@dataclass(frozen=True)
class MissedCallsReader:
    """Use it only on the fence's event loop."""

    runtime: CallRuntime
    tools: Mapping[str, FencedTool]  # by name in the log
    site: CallSite | None  # what encloses the agent; it has `model_calls` if this is a sub-agent
    agent: str

    async def read_for_application(
        self, conversation: str, bookmark: str | None, is_known: IsKnown, steps: StepOutcomes
    ) -> Missed:
        """Implement `Fence.missed`, for an application that may call its tools itself, inside `with fence.step(...)`.

        For those calls, `steps` tracks which results this process has returned to the application.
        """
        if self.site is not None and self.site.model_calls:
            return await self._read_for_sub_agent(self.site, bookmark, is_known)
        matcher = HistoryMatcher(is_known, parent_path=[])
        has_result = None if is_known is assume_known else cache(is_known)  # None: the application gave no check
        bookmarked_ids = []

        def is_missing(entry: RequestView) -> bool | None:
            if not entry.is_step_call:
                return matcher.check_missing(entry)
            if steps.has_waiting_caller(entry):
                return None
            lost = steps.is_lost(conversation, entry, has_result)
            bookmarked_ids.append(entry.call_id)
            return lost

        unseen = await self._fetch_unseen(conversation, bookmark, is_missing)
        # A call in a step can count as lost although the application did pass its result to the model.
        reveal_undos(unseen, lambda logged: logged.request.is_step_call)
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
        unverified_result_ids: Container[str] = (),
    ) -> Missed:
        """Return what an adapter's history is missing. Without a `turn`, run only steps 3 and 5.

        - `has_open_calls`: the history has tool calls without results.
        - `answered_ids`: the tool_call_ids with results. `get_results` returns their contents.
        - `stopped`: the model's tool calls whose caller was cancelled, by site_id (unique, unlike a tool_call_id).
        - `is_first_request`: this agent run has not called the model yet.
        - `unverified_result_ids`: the tool_call_ids whose new result may have been written without running the tool.
        """
        if self.site is not None and self.site.model_calls:
            return await self._read_for_sub_agent(self.site, bookmark, is_known)
        if turn is None:
            matcher = HistoryMatcher(is_known, parent_path=[])
            unseen = await self._fetch_unseen(conversation, bookmark, matcher.check_missing)
            return await self._report(conversation, unseen)

        # 1. Read from the history's bookmark, or else from one recovered from the log, to the ledger's end (`head`).
        turn_log = TurnLog(self.runtime.log, self.agent, conversation, turn, bookmark)
        head, read_from = await turn_log.begin_reading(has_open_calls=has_open_calls)
        if head is None:  # the log does not support ledgers yet, as during an upgrade from an old release
            return Missed(read_from)
        entries = await read_pending_records(
            self.runtime.log, self.agent, conversation, head, read_from, turn.exclusive_run
        )

        # 2. Find overridden results.
        stopped_ids: set[str] = set()
        denied_ids: set[str] = set()
        if get_results:
            # After the turn's first model request, only a cancelled call can have been saved as "Stopped".
            only_site_ids = None if turn.is_unanswered else stopped
            stopped_ids = await self._fetch_stopped_ids(entries, get_results, only_site_ids, turn_log, head)
            denied_ids = await self._fetch_denied_ids(entries, get_results, unverified_result_ids)
        overridden_ids = stopped_ids | denied_ids

        # 3. Compare the ledger with the history.
        matcher = HistoryMatcher(is_known, parent_path=[], overridden_ids=overridden_ids)
        is_bookmark_recovered = read_from != bookmark
        if is_bookmark_recovered and any(_get_root_tool_call_id(record.entry) in answered_ids for record in entries):
            await self._consume_older_results(read_from, conversation, head, matcher)
        unseen = await self._fetch_unseen(conversation, read_from, matcher.check_missing, head, turn.exclusive_run)
        reveal_undos(unseen, lambda lost: lost.call.call_id in overridden_ids or turn_log.is_undone_since_stored(lost))

        # 4. Assign the calls to turns.
        denied_this_turn = () if turn.is_unanswered else denied_ids
        earlier = await assign_turns(
            unseen, turn_log, head, read_from, denied_this_turn, has_bookmark=bookmark is not None
        )

        # 5. Report.
        missed = await self._report(conversation, unseen)
        missed = _mark_earlier_and_overridden(missed, {logged.call.call_id for logged in earlier}, overridden_ids)
        if is_first_request and _may_be_fresh_retry(turn):
            attempted_ids = await turn_log.fetch_earlier_attempt_ids(head)
            return replace(missed, of_earlier_tries=await self._fetch_successes(conversation, attempted_ids))
        return missed

    async def _fetch_stopped_ids(
        self,
        entries: _Entries,
        get_results: ResultGetter,
        only_site_ids: Container[str] | None,
        turn_log: TurnLog,
        head: LedgerHead,
    ) -> set[str]:
        """Return the calls of unfinished turns whose result in the history (`get_results`) contradicts the log.

        When a user presses Stop, the application may save "Stopped" as the result although the booking went through.
        """
        requests = select_requests_to_check(entries, self.agent, get_results, only_site_ids)
        if not requests:
            return set()
        requests = await turn_log.receipts.filter_unfinished(requests, head)
        return await fetch_overridden_ids(self.runtime.log, requests, get_results)

    async def _fetch_denied_ids(
        self, entries: _Entries, get_results: ResultGetter, unverified_result_ids: Container[str]
    ) -> set[str]:
        """Return the calls that the history shows as denied by the user, but that another attempt of the turn ran."""
        requests = find_bypassed_requests(entries, self.agent, unverified_result_ids)
        if not requests:
            return set()
        return await fetch_overridden_ids(self.runtime.log, requests, get_results)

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
        matcher = HistoryMatcher(is_known, site.path, site.model_calls[-1].sub_agent_sites)
        run = site.exclusive_run
        head = None
        if run is not None and run.has_begun_in(self.runtime.log) and run.conversation == conversation:
            head = await run.check()  # raises if a newer agent run has taken over the conversation
        unseen = await self._fetch_unseen(conversation, bookmark, matcher.check_missing, head)
        return await self._report(conversation, unseen, site.path)

    async def _fetch_unseen(
        self,
        conversation: str,
        bookmark: str | None,
        is_missing: Callable[[RequestView], bool | None],
        head: LedgerHead | None = None,
        run: ExclusiveRun | None = None,
    ) -> ConversationUpdates:
        """Load what changed after the bookmark. If `is_missing` returns None, that entry is checked again next time.

        The result has four lists of `LoggedCall`, which is a logged call with its current state:

            list             in the history   now
            lost             missing          may have an effect
            lost_and_undone  missing          rolled back
            ends             pending          completed, or handed to an operator
            taken_back       successful       rolled back, or being rolled back
        """
        parent_execution = None if self.site is None else self.site.parent_execution
        return await self.runtime.fetch_updates(
            conversation, bookmark, lambda fields: is_missing(RequestView(fields)), parent_execution, head, run
        )

    async def _consume_older_results(
        self, bookmark: str | None, conversation: str, head: LedgerHead, matcher: HistoryMatcher
    ) -> None:
        """Let the calls before a recovered bookmark use up their results.

        A history without its own bookmark offers all its results for matching. If an old call and a lost one both have
        the id "call_0", the lost one would otherwise match the old result and go unreported.
        """
        ledger = self.runtime.log.ledger(ledgers.conversation(conversation))
        seen_count = count_seen_entries(bookmark, head)
        records = drop_superseded_requests(await ledger.read_records(head), self.agent)
        for request in find_first_requests(records, self.agent):
            if request.number <= seen_count:
                matcher.check_missing(request.entry)

    async def _report(self, conversation: str, unseen: ConversationUpdates, parent_path: CallPath = ()) -> Missed:
        """Format the unseen calls, and record in the ledger that they were reported."""
        unseen.lost = [await self.runtime.add_advice_inputs(logged) for logged in unseen.lost]  # details of an abort
        unseen.new_outcomes = [await self.runtime.add_advice_inputs(logged) for logged in unseen.new_outcomes]
        calls = [to_missed_call(logged, len(parent_path), self.tools.get(logged.call.tool)) for logged in unseen.lost]
        drafts = draft_updates(unseen, len(parent_path))
        paths = await self._fetch_paths(conversation, {draft.logged.call.call_id for draft in drafts})
        updates = build_updates(drafts, self.tools, paths, parent_path)
        updated_ids = {update.call_id for update in updates}
        completed = [logged for logged in unseen.new_outcomes if logged.call.call_id in updated_ids]
        in_effect = [logged for logged in completed if isinstance(logged.state, Committed | Kept)]
        await self.runtime.record_reported(conversation, [*unseen.lost, *in_effect])
        # A notice is always shown. A correction is shown only if the history has its mark, such as "(call 1a2b3c4d)".
        notices = [update.notice for update in updates if update.audience is Audience.EVERY]
        corrections = {update.call_tag: update.notice for update in updates if update.audience is not Audience.EVERY}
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


def _may_be_fresh_retry(turn: Turn) -> bool:
    """Whether the turn may have earlier attempts that its history does not show, and an id by which to find them."""
    return turn.is_declared and turn.is_unanswered and not turn.has_restored_calls


def _get_root_tool_call_id(entry: ledgers.ConversationEntry) -> str | None:
    if not isinstance(entry, ledgers.CallRequested | ledgers.OutcomeReported) or not entry.metadata:
        return None
    path = RequestView(entry.metadata).path
    return str(path[0].tool_call_id) if path else None


def _mark_earlier_and_overridden(missed: Missed, earlier: Container[str], overridden: Container[str]) -> Missed:
    def flag(call: MissedCall) -> MissedCall:
        return replace(call, is_earlier=call.call_id in earlier, is_closed=call.call_id in overridden)

    # `news` are one-line updates on calls. `answered` is set if a call that the model saw pending has succeeded.
    updates = [
        replace(update, answered=update.succeeded_call and flag(update.succeeded_call)) for update in missed.updates
    ]
    return replace(missed, calls=list(map(flag, missed.calls)), news=updates)

"""Find the tool calls, and the changes to them, that a model's chat history does not show.

Suppose `book(seat=12)` succeeds, and the process crashes before it saves the result. The call is *lost*: its effect
exists, but the model does not know, and would book again. So each call is also recorded in the conversation's *ledger*,
an append-only list in the log. A *bookmark*, saved with the history, says how much of that list the history covers.

A call's *path* lists the model tool calls that led to it: [plan_trip, book] if the sub-agent behind `plan_trip` called
`book`. `parent_path` selects the agent to report to: [] for the main agent, [plan_trip] for that sub-agent.
"""

from collections.abc import Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from functools import cache
from typing import Any

from epochfence.agents.history.call_descriptions import to_missed_call
from epochfence.agents.history.history_matcher import HistoryMatcher
from epochfence.agents.history.missed_calls import Audience, CallPath, IsKnown, Missed, assume_known
from epochfence.agents.history.pending_updates import build_updates, draft_updates
from epochfence.agents.history.step_outcomes import StepOutcomes
from epochfence.agents.history.turn_assignment import add_undos_to_report
from epochfence.agents.scope.call_sites import CallSite
from epochfence.agents.tool_options import FencedTool
from epochfence.calls.conversations import ConversationUpdates
from epochfence.calls.exclusive_runs import ExclusiveRun
from epochfence.calls.runtime import CallRuntime
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Committed, Kept
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.request_metadata import RequestView


@dataclass(frozen=True)
class MissedCallsReader:
    """Use it only on the fence's event loop."""

    runtime: CallRuntime
    tools: Mapping[str, FencedTool]  # by name in the log
    site: CallSite | None  # the tool calls that enclose the agent, if any
    agent: str

    @property
    def is_sub_agent(self) -> bool:
        """Whether this agent runs inside a tool call of another model."""
        return self.site is not None and bool(self.site.model_calls)

    async def read(self, conversation: str, bookmark: str | None, has_result: IsKnown) -> Missed:
        """Return what was missed since the bookmark. `has_result(tool_call_id, tool name)` searches the history."""
        if self.is_sub_agent:
            return await self._read_for_sub_agent(bookmark, has_result)
        matcher = HistoryMatcher(has_result, parent_path=[])
        changes = await self.fetch_changes(conversation, bookmark, matcher.check_missing)
        return await report_changes(self.runtime, self.tools, conversation, changes)

    async def read_for_application(
        self, conversation: str, bookmark: str | None, has_result: IsKnown, steps: StepOutcomes
    ) -> Missed:
        """Like `read`, for an application that may call its tools itself, inside `with fence.step(...)`.

        For such *step calls*, `steps` tracks which results this process has returned to the application.
        """
        if self.is_sub_agent:
            return await self._read_for_sub_agent(bookmark, has_result)
        matcher = HistoryMatcher(has_result, parent_path=[])
        custom_check = None if has_result is assume_known else cache(has_result)  # `assume_known` is the default
        checked_ids = []

        def is_missing(entry: RequestView) -> bool | None:
            if not entry.is_step_call:
                return matcher.check_missing(entry)
            if steps.has_waiting_caller(entry):
                return None  # too early to tell
            is_lost = steps.is_lost(conversation, entry, custom_check)
            checked_ids.append(entry.call_id)
            return is_lost

        changes = await self.fetch_changes(conversation, bookmark, is_missing)
        # A call that was both lost and undone normally needs no mention. But `steps` is in memory: after a crash, a
        # booking counts as lost even if the model did get its result. So always report the undo of a step call.
        add_undos_to_report(changes, may_know=lambda logged: logged.request.is_step_call)
        missed = await report_changes(self.runtime, self.tools, conversation, changes)
        steps.mark_bookmarked(conversation, checked_ids)  # stop tracking them: the next read starts after them
        return missed

    async def _read_for_sub_agent(self, bookmark: str | None, has_result: IsKnown) -> Missed:
        """Read the parent agent's conversation, and report only the calls under the enclosing tool call."""
        site = self.site
        assert site is not None
        conversation = site.conversation()
        if conversation is None:
            return Missed(bookmark)
        # Only an earlier attempt can have lost calls. `sub_agent_sites` has the ids of this attempt's calls.
        matcher = HistoryMatcher(
            has_result, parent_path=site.path, current_attempt_site_ids=site.model_calls[-1].sub_agent_sites
        )
        exclusive_run = site.exclusive_run
        head = None
        if (
            exclusive_run is not None
            and exclusive_run.has_begun_in(self.runtime.log)
            and exclusive_run.conversation == conversation
        ):
            head = await exclusive_run.check()  # raises if a newer agent run has taken over the conversation
        changes = await self.fetch_changes(conversation, bookmark, matcher.check_missing, head)
        return await report_changes(self.runtime, self.tools, conversation, changes, site.path)

    async def fetch_changes(
        self,
        conversation: str,
        bookmark: str | None,
        is_missing: Callable[[RequestView], bool | None],
        head: LedgerHead | None = None,
        exclusive_run: ExclusiveRun | None = None,
    ) -> ConversationUpdates:
        """Load the calls that were lost, completed or rolled back between `bookmark` and `head`, the ledger's end.

        If `is_missing` returns None for a ledger entry, that entry is checked again next time.
        """
        parent_execution = None if self.site is None else self.site.parent_execution
        return await self.runtime.unseen(
            conversation,
            bookmark,
            lambda fields: is_missing(RequestView(fields)),
            parent_execution,
            head,
            exclusive_run,
        )


async def report_changes(
    runtime: CallRuntime,
    tools: Mapping[str, FencedTool],
    conversation: str,
    changes: ConversationUpdates,
    parent_path: CallPath = (),
) -> Missed:
    """Format the changes, and record in the log that the model is being told of them."""
    # Load what the wording for an aborted call depends on, such as whether its tool has an undo.
    changes.lost = [await runtime.add_facts(logged) for logged in changes.lost]
    changes.ends = [await runtime.add_facts(logged) for logged in changes.ends]

    calls = [to_missed_call(logged, len(parent_path), tools.get(logged.call.tool)) for logged in changes.lost]
    drafts = draft_updates(changes, len(parent_path))
    paths = await _fetch_paths(runtime, conversation, {draft.logged.call.call_id for draft in drafts})
    updates = build_updates(drafts, tools, paths, parent_path)

    updated_ids = {update.call_id for update in updates}
    completed = [logged for logged in changes.ends if logged.call.call_id in updated_ids]
    in_effect = [logged for logged in completed if isinstance(logged.state, Committed | Kept)]
    await runtime.record_told(conversation, [*changes.lost, *in_effect])

    # A notice is always shown. A correction is shown only if the history has its tag, such as "(call 1a2b3c4d)".
    notices = [update.note for update in updates if update.audience is Audience.EVERY]
    corrections = {update.mark: update.note for update in updates if update.audience is not Audience.EVERY}
    return Missed(changes.bookmark, calls, notices, corrections, updates)


async def _fetch_paths(runtime: CallRuntime, conversation: str, call_ids: set[str]) -> dict[str, CallPath]:
    """Return the path of each call's latest request."""
    paths: dict[str, CallPath] = {}
    if not call_ids:
        return paths
    ledger = runtime.log.ledger(ledgers.conversation(conversation))
    entries: Any = ledger.iter_newest_first(await ledger.fetch_head())
    async with aclosing(entries):
        async for record in entries:
            entry = record.entry
            if isinstance(entry, ledgers.CallRequested) and entry.call_id in call_ids:
                paths.setdefault(entry.call_id, entry.path)
            if len(paths) == len(call_ids):
                break
    return paths

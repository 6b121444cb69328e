"""Find the tool calls, and the changes to them, that a model's chat history does not show.

Each call is recorded in the conversation's *ledger*, an append-only list in the log. A *bookmark*, saved with the
history, says how much of the ledger the history covers. A later call is *lost* if the history lacks its result.

A sub-agent runs inside a tool call of the main agent, such as `plan_trip`, and shares its conversation. A sub-agent is
told only about the calls under it.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache

from epochfence.agents.history.call_descriptions import to_missed_call
from epochfence.agents.history.history_matcher import HistoryMatcher
from epochfence.agents.history.missed_calls import Audience, CallPath, IsKnown, Missed, assume_known
from epochfence.agents.history.pending_updates import describe_forgotten_calls, fetch_pending_updates
from epochfence.agents.history.reused_ids import fetch_tools_by_id
from epochfence.agents.history.step_outcomes import StepOutcomes
from epochfence.agents.scope.call_sites import CallScope
from epochfence.agents.tool_options import FencedTool
from epochfence.calls.conversation.exclusive_runs import ExclusiveRun
from epochfence.calls.conversation.forgotten_calls import build_late_retry_error
from epochfence.calls.conversation.logged_calls import ConversationUpdates, LoggedCall
from epochfence.calls.ledgers.request_metadata import RequestView
from epochfence.calls.runtime import Calls
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Committed, Kept


@dataclass(frozen=True)
class MissedCallsReader:
    """Use it only on the fence's event loop."""

    runtime: Calls
    tools: Mapping[str, FencedTool]  # by name in the log
    scope: CallScope | None  # the tool calls that this agent runs inside
    agent: str

    @property
    def is_sub_agent(self) -> bool:
        """Whether this agent runs inside a tool call of another model."""
        return self.scope is not None and bool(self.scope.model_tool_calls)

    async def read(self, conversation: str, bookmark: str | None, has_result: IsKnown) -> Missed:
        """Return what was missed since the bookmark. `has_result(tool_call_id, tool name)` searches the history."""
        if self.is_sub_agent:
            return await self._read_for_sub_agent(bookmark, has_result)
        matcher = HistoryMatcher(has_result, agent_path=[])
        changes = await self.fetch_changes(conversation, bookmark, matcher.consume_and_check_missing)
        return await self.report(conversation, changes)

    async def read_for_application(
        self, conversation: str, bookmark: str | None, has_result: IsKnown, steps: StepOutcomes
    ) -> Missed:
        """Like `read`, for an application that may call its tools itself, inside `with fence.step(...)`.

        For such *step calls*, `steps` tracks which results this process has returned to the application.
        """
        if self.is_sub_agent:
            return await self._read_for_sub_agent(bookmark, has_result)
        matcher = HistoryMatcher(has_result, agent_path=[])
        # `fence.missed` passes `assume_known` if the application gave no check. Then `steps` alone decides.
        application_check = None if has_result is assume_known else cache(has_result)
        checked_ids = []

        def is_missing(entry: RequestView) -> bool | None:
            if not entry.is_step_call:
                return matcher.consume_and_check_missing(entry)
            if steps.has_waiting_caller(entry):
                return None  # too early to tell
            is_lost = steps.is_lost(conversation, entry, application_check)
            checked_ids.append(entry.call_id)
            return is_lost

        changes = await self.fetch_changes(conversation, bookmark, is_missing)
        # A call that was both lost and undone normally needs no mention. But `steps` is in memory: after a crash, a
        # booking counts as lost even if the model did get its result. So always report the undo of a step call.
        add_undos_to_report(changes, may_be_in_history=lambda logged: logged.request.is_step_call)
        report = await self.report(conversation, changes)
        steps.stop_tracking(conversation, checked_ids)  # the next read starts after them
        return report

    async def _read_for_sub_agent(self, bookmark: str | None, has_result: IsKnown) -> Missed:
        """Read the parent agent's conversation, and report only the calls under the enclosing tool call."""
        scope = self.scope
        assert scope is not None
        conversation = scope.conversation()
        if conversation is None:
            return Missed(bookmark)
        # Only an earlier attempt of the enclosing tool call can have lost calls.
        this_attempt_hashes = scope.model_tool_calls[-1].sub_agent_call_hashes
        matcher = HistoryMatcher(has_result, agent_path=scope.path, never_lost_hashes=this_attempt_hashes)
        head = await self._fetch_head_or_raise_if_superseded(scope.exclusive_run, conversation)
        changes = await self.fetch_changes(conversation, bookmark, matcher.consume_and_check_missing, head)
        if changes.forgotten:
            raise build_late_retry_error(changes.forgotten[0])
        return await self.report(conversation, changes, scope.path)

    async def _fetch_head_or_raise_if_superseded(
        self, run: ExclusiveRun | None, conversation: str
    ) -> LedgerHead | None:
        """If `run` claimed this conversation in this log, check that no newer run took over. Otherwise return None."""
        if run is not None and run.has_begun_in(self.runtime.log) and run.conversation == conversation:
            return await run.check()
        return None

    async def fetch_changes(
        self,
        conversation: str,
        bookmark: str | None,
        is_missing: Callable[[RequestView], bool | None],
        head: LedgerHead | None = None,
        exclusive_run: ExclusiveRun | None = None,
    ) -> ConversationUpdates:
        """Load the calls that were lost, completed or rolled back between `bookmark` and `head`, the ledger's end.

        If `is_missing` returns None for a ledger entry, that entry is checked again next time. An `exclusive_run`
        has taken over from older agent runs. Their last calls may still be starting, so this waits for those too.
        """
        # Running calls are waited for, except the enclosing ones, which would deadlock.
        parent_execution = None if self.scope is None else self.scope.parent_execution
        return await self.runtime.unseen(
            conversation,
            bookmark,
            lambda fields: is_missing(RequestView(fields)),
            parent_execution,
            head,
            exclusive_run,
        )

    async def report(self, conversation: str, changes: ConversationUpdates, agent_path: CallPath = ()) -> Missed:
        """Build the report, and log that it was made. `agent_path` has the tool calls around a sub-agent."""
        runtime, tools = self.runtime, self.tools
        # The wording for an aborted call depends on further facts, such as whether its tool has an undo.
        changes.lost = [await runtime.add_facts(logged) for logged in changes.lost]
        changes.ends = [await runtime.add_facts(logged) for logged in changes.ends]

        calls = [to_missed_call(logged, len(agent_path), tools.get(logged.call.tool)) for logged in changes.lost]
        updates = await fetch_pending_updates(runtime.log, conversation, changes, tools, agent_path)
        tools_by_id = await fetch_tools_by_id(runtime.log, conversation, len(agent_path)) if calls or updates else {}

        updated_ids = {update.call_id for update in updates if not update.is_repeat}
        ended = [logged for logged in changes.ends if logged.call.call_id in updated_ids]
        ended_with_effect = [logged for logged in ended if isinstance(logged.state, Committed | Kept)]
        await runtime.record_told(conversation, [*changes.lost, *ended_with_effect])

        updates += describe_forgotten_calls(changes.forgotten, tools)
        return Missed(
            bookmark=changes.bookmark,
            calls=calls,
            news=updates,
            tools_by_id=tools_by_id,
            suspended_ids=_list_direct_ids(changes.suspended, len(agent_path)),
            notes=[update.note for update in updates if update.audience is Audience.EVERY],
            corrections={update.mark: update.note for update in updates if update.audience is not Audience.EVERY},
        )


def _list_direct_ids(calls: list[LoggedCall], depth: int) -> list[str]:
    """Return the tool_call_ids of the calls that the agent at `depth` has made itself."""
    paths = [logged.request.path for logged in calls if logged.request.is_direct]
    return [path[depth].tool_call_id for path in paths if len(path) == depth + 1]


def add_undos_to_report(changes: ConversationUpdates, may_be_in_history: Callable[[LoggedCall], bool]) -> None:
    """Report a lost call's undo (in `taken_back`) if its success `may_be_in_history`, for example in a saved reply."""
    changes.taken_back += filter(may_be_in_history, changes.lost_and_undone)
    changes.lost_and_undone = [logged for logged in changes.lost_and_undone if not may_be_in_history(logged)]

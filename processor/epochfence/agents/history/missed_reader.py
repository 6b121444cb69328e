"""Find the tool calls, and the changes to them, that a model's chat history does not show.

Suppose `book(seat=12)` succeeds, and the process crashes before it saves the result. The call is *lost*: its effect
exists, but the model does not know, and would book again. So each call is also recorded in the conversation's *ledger*,
an append-only list in the log. A *bookmark*, saved with the history, says how much of that list the history covers.

A sub-agent runs inside a tool call of the main agent, such as `plan_trip`, and shares its conversation. A sub-agent is
told only about the calls under it.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache

from epochfence.agents.history.history_matcher import HistoryMatcher
from epochfence.agents.history.missed_calls import IsKnown, Missed, assume_known
from epochfence.agents.history.missed_report import report_changes
from epochfence.agents.history.step_outcomes import StepOutcomes
from epochfence.agents.history.turn_assignment import include_undone_calls
from epochfence.agents.scope.call_sites import CallScope
from epochfence.agents.tool_options import FencedTool
from epochfence.calls.conversations import ConversationUpdates
from epochfence.calls.exclusive_runs import ExclusiveRun
from epochfence.calls.runtime import CallRuntime
from epochfence.clients.ledgers import LedgerHead
from epochfence.protocol.conventions.request_metadata import RequestView


@dataclass(frozen=True)
class MissedCallsReader:
    """Use it only on the fence's event loop."""

    runtime: CallRuntime
    tools: Mapping[str, FencedTool]  # by name in the log
    enclosing_calls: CallScope | None
    agent: str

    @property
    def is_sub_agent(self) -> bool:
        """Whether this agent runs inside a tool call of another model."""
        return self.enclosing_calls is not None and bool(self.enclosing_calls.model_tool_calls)

    async def read(self, conversation: str, bookmark: str | None, has_result: IsKnown) -> Missed:
        """Return what was missed since the bookmark. `has_result(tool_call_id, tool name)` searches the history."""
        if self.is_sub_agent:
            return await self._read_for_sub_agent(bookmark, has_result)
        matcher = HistoryMatcher(has_result, agent_path=[])
        changes = await self.fetch_changes(conversation, bookmark, matcher.consume_or_report_missing)
        return await report_changes(self.runtime, self.tools, conversation, changes)

    async def read_for_application(
        self, conversation: str, bookmark: str | None, has_result: IsKnown, steps: StepOutcomes
    ) -> Missed:
        """Like `read`, for an application that may call its tools itself, inside `with fence.step(...)`.

        For such *step calls*, `steps` tracks which results this process has returned to the application.
        """
        if self.is_sub_agent:
            return await self._read_for_sub_agent(bookmark, has_result)
        matcher = HistoryMatcher(has_result, agent_path=[])
        custom_check = None if has_result is assume_known else cache(has_result)  # `assume_known` is the default
        checked_ids = []

        def is_missing(entry: RequestView) -> bool | None:
            if not entry.is_step_call:
                return matcher.consume_or_report_missing(entry)
            if steps.has_waiting_caller(entry):
                return None  # too early to tell
            is_lost = steps.is_lost(conversation, entry, custom_check)
            checked_ids.append(entry.call_id)
            return is_lost

        changes = await self.fetch_changes(conversation, bookmark, is_missing)
        # A call that was both lost and undone normally needs no mention. But `steps` is in memory: after a crash, a
        # booking counts as lost even if the model did get its result. So always report the undo of a step call.
        include_undone_calls(changes, may_be_in_history=lambda logged: logged.request.is_step_call)
        missed = await report_changes(self.runtime, self.tools, conversation, changes)
        steps.mark_bookmarked(conversation, checked_ids)  # stop tracking them: the next read starts after them
        return missed

    async def _read_for_sub_agent(self, bookmark: str | None, has_result: IsKnown) -> Missed:
        """Read the parent agent's conversation, and report only the calls under the enclosing tool call."""
        enclosing_calls = self.enclosing_calls
        assert enclosing_calls is not None
        conversation = enclosing_calls.conversation()
        if conversation is None:
            return Missed(bookmark)
        # Only an earlier attempt of the enclosing tool call can have lost calls.
        current_attempt_ids = enclosing_calls.model_tool_calls[-1].sub_agent_call_hashes
        matcher = HistoryMatcher(has_result, agent_path=enclosing_calls.path, current_attempt_ids=current_attempt_ids)
        head = await self._raise_if_superseded(enclosing_calls.exclusive_run, conversation)
        changes = await self.fetch_changes(conversation, bookmark, matcher.consume_or_report_missing, head)
        return await report_changes(self.runtime, self.tools, conversation, changes, enclosing_calls.path)

    async def _raise_if_superseded(self, run: ExclusiveRun | None, conversation: str) -> LedgerHead | None:
        """Raise if a newer agent run has taken over the conversation. Return the ledger's end if that was fetched."""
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

        If `is_missing` returns None for a ledger entry, that entry is checked again next time. With `exclusive_run`,
        this also waits for calls that the agent runs which it superseded may still be opening.
        """
        # Running calls are waited for, except the enclosing ones, which would deadlock.
        parent_execution = None if self.enclosing_calls is None else self.enclosing_calls.parent_execution
        return await self.runtime.unseen(
            conversation,
            bookmark,
            lambda fields: is_missing(RequestView(fields)),
            parent_execution,
            head,
            exclusive_run,
        )

"""Find the tool calls that a chat history has lost, and work out which user message each was made for.

Suppose "Book seat 12" makes a booking, and the process crashes before it saves the result. The model must be told, or
it would book again. But if the user has since asked for something else, the booking must not look like the response to
that. So each lost call is assigned either to the current *turn* (the latest user message and the work on it), or to an
earlier one.

Calls are listed in the conversation's *ledger*, an append-only list in the log whose `head` has its current length. A
*bookmark* says how much of the ledger the model has seen. A `call_id` names a call in the ledger, and a `tool_call_id`
names it in the history.
"""

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from epochfence.agents.history.earlier_attempts import fetch_earlier_attempt_successes
from epochfence.agents.history.history_matcher import HistoryMatcher
from epochfence.agents.history.missed_calls import Missed
from epochfence.agents.history.missed_reader import MissedCallsReader
from epochfence.agents.history.missed_report import flag_calls, report_changes
from epochfence.agents.history.overridden_results import (
    ResultGetter,
    fetch_overridden_ids,
    find_requests_by_tool_call_id,
    select_requests_to_check,
)
from epochfence.agents.history.turn_assignment import add_undos_to_report, assign_turns
from epochfence.agents.history.turn_log import TurnLog
from epochfence.agents.history.turns import Turn
from epochfence.calls.call_log import CallLog
from epochfence.calls.conversation_calls import bookmark_to_position
from epochfence.calls.conversation_updates import read_pending_records
from epochfence.calls.conversations import LoggedCall
from epochfence.calls.exclusive_runs import drop_superseded_requests
from epochfence.calls.rollback import find_first_requests
from epochfence.calls.typed_ledger import LedgerRecord
from epochfence.clients.ledgers import LedgerHead
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.request_metadata import RequestView

_Records = Sequence[LedgerRecord[ledgers.ConversationEntry]]


@dataclass(frozen=True)
class HistoryResults:
    """The tool results in a history after its bookmark, or all of them if it has none."""

    tool_call_ids: Container[str | None]
    consume: Callable[[str, str], bool]
    """Uses up one result with this tool_call_id and tool name. Returns False if none is left."""
    has_unanswered_calls: bool
    get_unverified: ResultGetter | None
    """Returns those results of a tool_call_id that the application may have written in place of the tool's."""
    maybe_denied_ids: Container[str]
    """The tool_call_ids whose new result may be a user's refusal to approve the call."""
    cancelled_model_calls: Container[str]
    """Identifies the model's tool calls whose caller was cancelled in this process."""


@dataclass
class TurnReader:
    """Serves one model request. Use it only on the fence's event loop."""

    reader: MissedCallsReader
    conversation: str
    history_bookmark: str | None
    turn: Turn
    results: HistoryResults

    @property
    def _call_log(self) -> CallLog:
        return self.reader.runtime.log

    @property
    def _has_model_replied(self) -> bool:
        return not self.turn.is_unanswered

    @cached_property
    def _turn_log(self) -> TurnLog:
        return TurnLog(self._call_log, self.reader.agent, self.conversation, self.turn, self.history_bookmark)

    async def read(self, *, is_first_request: bool) -> Missed:
        """Report the lost calls. `is_first_request`: this agent run has not called the model yet."""
        turn, turn_log = self.turn, self._turn_log
        # If the history has no bookmark, use the one that its last turn left in the log.
        head, bookmark = await turn_log.start_and_find_bookmark(has_unanswered_calls=self.results.has_unanswered_calls)
        if head is None:  # the log does not support ledgers yet, as during an upgrade from an old release
            return Missed(bookmark)
        report = await self._report_lost_calls(bookmark, head)

        # The user may have resent the message. Its first attempt's booking must then be repeated after it, even if the
        # history has it further up. Only the application's own turn ids can link two attempts.
        may_be_resent = is_first_request and not self._has_model_replied and not turn.has_restored_calls
        if may_be_resent and turn_log.has_explicit_ids:
            assert turn_log.start_entry is not None
            calls = await fetch_earlier_attempt_successes(self.reader, self.conversation, turn_log.start_entry, head)
            return replace(report, of_earlier_tries=calls)
        return report

    async def _report_lost_calls(self, bookmark: str | None, head: LedgerHead) -> Missed:
        reader, conversation, turn_log = self.reader, self.conversation, self._turn_log
        exclusive_run = self.turn.run
        records = await read_pending_records(self._call_log, reader.agent, conversation, head, bookmark, exclusive_run)

        # 1. Find the calls whose real result the application overrode. They count as lost too.
        stopped_ids = await self._fetch_stopped_ids(records, head)
        denied_ids = await self._fetch_denied_ids(records)
        overridden_ids = stopped_ids | denied_ids

        # 2. Match each logged call with a result in the history, using that result up. Unmatched calls are lost.
        matcher = HistoryMatcher(self.results.consume, agent_path=[], overridden_ids=overridden_ids)
        if bookmark != self.history_bookmark:
            await self._consume_older_results(matcher, records, bookmark, head)
        changes = await reader.fetch_changes(
            conversation, bookmark, matcher.consume_or_report_missing, head, exclusive_run
        )

        # A call that was both lost and undone needs no mention, unless the history shows it or a reply may describe it.
        def may_be_in_history(logged: LoggedCall) -> bool:
            return logged.call.call_id in overridden_ids or turn_log.was_undone_after_its_turn(logged)

        add_undos_to_report(changes, may_be_in_history)

        # 3. Assign the calls to turns. A new denial belongs to this turn if the model has already responded in it.
        this_turn_call_ids = denied_ids if self._has_model_replied else ()
        has_bookmark = self.history_bookmark is not None
        earlier = await assign_turns(changes, turn_log, head, bookmark, this_turn_call_ids, has_bookmark=has_bookmark)

        report = await report_changes(reader.runtime, reader.tools, conversation, changes)
        return flag_calls(
            report, earlier_turn_ids={logged.call.call_id for logged in earlier}, overridden_ids=overridden_ids
        )

    async def _fetch_stopped_ids(self, records: _Records, head: LedgerHead) -> set[str]:
        """Return the calls of interrupted turns whose result in the history contradicts the log.

        When a user presses Stop, the application may save "Stopped" as the result although the booking went through.
        """
        get_results = self.results.get_unverified
        if not get_results:
            return set()
        # After the turn's first model request, only a cancelled call can have been saved as "Stopped".
        limit_to = self.results.cancelled_model_calls if self._has_model_replied else None
        requests = select_requests_to_check(records, self.reader.agent, get_results, limit_to)
        if not requests:
            return set()
        requests = await self._turn_log.fingerprints.select_calls_of_unfinished_turns(requests, head)
        return await fetch_overridden_ids(self._call_log, requests, get_results)

    async def _fetch_denied_ids(self, records: _Records) -> set[str]:
        """Return the calls that the history shows as denied by the user, but that another attempt of the turn ran."""
        get_results = self.results.get_unverified
        if not get_results:
            return set()
        requests = find_requests_by_tool_call_id(records, self.reader.agent, self.results.maybe_denied_ids)
        return await fetch_overridden_ids(self._call_log, requests, get_results) if requests else set()

    async def _consume_older_results(
        self, matcher: HistoryMatcher, new_records: _Records, bookmark: str | None, head: LedgerHead
    ) -> None:
        """Let the calls before `bookmark` use up their results.

        A history without its own bookmark offers all its results for matching. If an old call and a lost one both have
        the id "call_0", the lost one would otherwise match the old result and go unreported.
        """
        if not any(_get_tool_call_id(record.entry) in self.results.tool_call_ids for record in new_records):
            return
        ledger = self._call_log.ledger(ledgers.conversation(self.conversation))
        seen_count = bookmark_to_position(bookmark, head)
        records = drop_superseded_requests(await ledger.read_records(head), self.reader.agent)
        for request in find_first_requests(records, self.reader.agent):
            if request.number <= seen_count:
                matcher.consume_or_report_missing(request.entry)


def _get_tool_call_id(entry: ledgers.ConversationEntry) -> str | None:
    """Return the id of the outermost model tool call that led to this entry, if any."""
    if not isinstance(entry, ledgers.CallRequested | ledgers.OutcomeReported) or not entry.metadata:
        return None
    path = RequestView(entry.metadata).path
    return str(path[0].tool_call_id) if path else None

"""Compare a chat history with the calls that its conversation has logged, to find those that the model has missed.

Say the log has `book(seat=12)` and `book(seat=14)`, and both have succeeded. If the history has a result for the first
only, the second is *missed*. It is missed too if its result in the history says "Stopped" or "Denied", because the
application then wrote that text in place of the real result. Such a call is *overridden*.

The log lists a conversation's calls in a *ledger*. It is read from the *bookmark*, up to which the model has seen it,
to its head. A `call_id` names a call in the ledger, and a `tool_call_id` names it in the history.
"""

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from epochfence.agents.history.history_matcher import HistoryMatcher
from epochfence.agents.history.missed_reader import MissedCallsReader
from epochfence.agents.history.overridden_results import OverriddenResultFinder
from epochfence.agents.history.restored_ids import list_restored_ids
from epochfence.agents.history.result_attribution import Attribution
from epochfence.agents.history.reused_ids import ResultLister, fetch_attribution, fetch_tools_by_id
from epochfence.agents.history.unnamed_turn import UnnamedTurnReader
from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog, LedgerRecord
from epochfence.calls.conversation.exclusive_runs import ExclusiveRun, drop_superseded_requests
from epochfence.calls.conversation.listing import bookmark_to_position
from epochfence.calls.conversation.logged_calls import ConversationUpdates
from epochfence.calls.conversation.updates import read_pending_records
from epochfence.calls.ledgers.request_metadata import RequestView
from epochfence.calls.rollback.ranges import find_first_requests
from epochfence.clients.ledgers import LedgerHead

_Records = Sequence[LedgerRecord[ledgers.ConversationEntry]]


@dataclass(frozen=True)
class HistoryResults:
    """The tool results in a history after its bookmark, or all of them if it has none."""

    tool_call_ids: Container[str | None]
    consume_matching_result: Callable[[str, str], bool]
    """Takes a tool_call_id and a tool name. Returns False if no such result is left."""
    list_results: ResultLister | None = None
    restored_call_ids: Container[str] = ()
    """The successes that the adapter knows to be restored, possibly under the model's own tool_call_id."""
    has_older_results: bool = False
    """Whether results from before the history's bookmark are included too."""


class Comparison(NamedTuple):
    changes: ConversationUpdates
    """The missed calls, and what has become of the others."""
    overridden_ids: set[str]
    denied_ids: set[str]
    """The calls whose result in the history says that an approval was denied."""
    maybe_shown_ids: set[str]
    """The missed calls of which the model may have read something."""


@dataclass(frozen=True)
class HistoryComparer:
    """Serves one model request. Use it only on the fence's event loop."""

    reader: MissedCallsReader
    conversation: str
    results: HistoryResults
    overridden_result_finder: OverriddenResultFinder | None
    """None if the framework's adapter cannot supply the contents of tool results."""

    @property
    def _call_log(self) -> CallLog:
        return self.reader.runtime.log

    async def compare(
        self,
        head: LedgerHead,
        bookmark: str | None,
        run: ExclusiveRun | None,
        *,
        is_bookmark_from_log: bool,
        has_model_replied: bool,
    ) -> Comparison:
        agent = self.reader.agent
        # 1. Read the entries after the bookmark, and older ones that the last read postponed.
        records = await read_pending_records(self._call_log, agent, self.conversation, head, bookmark, run)
        older_requests = []
        if is_bookmark_from_log or self.results.has_older_results:
            older_requests = await self._read_older_requests(records, bookmark, head)
        requests = [*older_requests, *(record.entry for record in find_first_requests(records, agent))]

        # 2. Find the results that are not the real ones, and the owners of results whose id was reused.
        stopped_ids, denied_ids = await self._fetch_stopped_and_denied(records, head, has_model_replied)
        attribution = await self._attribute_results(requests)
        overridden_ids = stopped_ids | denied_ids | attribution.masked_ids

        # 3. Let each call use up one result: first those known to be in the history, and then the rest by age.
        matcher = HistoryMatcher(
            self.results.consume_matching_result,
            agent_path=[],
            overridden_call_ids=overridden_ids,
            absent_call_ids=attribution.absent_ids,
        )
        shown_requests = [request for request in requests if self._is_shown(request, attribution)]
        for request in (*shown_requests, *older_requests):
            matcher.consume_and_check_missing(request)

        # 4. A call that finds no result is missed. This reads the range of step 1 again, with the calls' outcomes.
        is_missed = matcher.consume_and_check_missing
        changes = await self.reader.fetch_changes(self.conversation, bookmark, is_missed, head, run)
        overridden_ids -= await self._find_falsely_overridden(matcher, overridden_ids)
        return Comparison(changes, overridden_ids, denied_ids, overridden_ids | attribution.maybe_shown_ids)

    def _is_shown(self, request: ledgers.CallRequested, attribution: Attribution) -> bool:
        return request.call_id in attribution.shown_ids or request.call_id in self.results.restored_call_ids

    async def _fetch_stopped_and_denied(
        self, records: _Records, head: LedgerHead, has_model_replied: bool
    ) -> tuple[set[str], set[str]]:
        finder = self.overridden_result_finder
        if not finder:
            return set(), set()
        unnamed_reader = UnnamedTurnReader(self._call_log, self.reader.agent, self.conversation, head)
        stopped_ids = await finder.fetch_stopped_call_ids(
            self._call_log, records, unnamed_reader, has_model_replied=has_model_replied
        )
        return stopped_ids, await finder.fetch_denied_call_ids(self._call_log, records)

    async def _attribute_results(self, requests: Sequence[ledgers.CallRequested]) -> Attribution:
        """A call that was restored under a generated id has no claim to a result under the model's id."""
        list_results, result_ids = self.results.list_results, self.results.tool_call_ids
        if list_results is None:
            return Attribution()
        unrestored = [
            request
            for request in requests
            if not any(restored_id in result_ids for restored_id in list_restored_ids(request.call_id))
        ]
        return await fetch_attribution(self._call_log, unrestored, list_results)

    async def _find_falsely_overridden(self, matcher: HistoryMatcher, overridden_ids: set[str]) -> set[str]:
        """Return the calls that are simply lost, and were compared with another call's result under the same id."""
        call_ids = overridden_ids & matcher.without_result.keys()
        if not call_ids:
            return set()
        tools_by_id = await fetch_tools_by_id(self._call_log, self.conversation)
        return {call_id for call_id in call_ids if len(tools_by_id.get(matcher.without_result[call_id], ())) > 1}

    async def _read_older_requests(
        self, new_records: _Records, bookmark: str | None, head: LedgerHead
    ) -> list[ledgers.CallRequested]:
        """Return the calls before `bookmark`, if they have to use up their results.

        A history without its own bookmark offers all its results for matching. If an old call and a missed one both
        have the id "call_0", the missed one would otherwise match the old result and go unreported.
        """
        if not any(_get_tool_call_id(record.entry) in self.results.tool_call_ids for record in new_records):
            return []
        ledger = self._call_log.ledger(ledgers.conversation(self.conversation))
        seen_count = bookmark_to_position(bookmark, head)
        # A request that an agent run made after being locked out never ran, so it has no result.
        records = drop_superseded_requests(await ledger.read_records(head), self.reader.agent)
        requests = find_first_requests(records, self.reader.agent)
        return [record.entry for record in requests if record.number <= seen_count]


def _get_tool_call_id(entry: ledgers.ConversationEntry) -> str | None:
    """Return the id of the outermost model tool call that led to this entry, if any."""
    if not isinstance(entry, ledgers.CallRequested | ledgers.OutcomeReported) or not entry.metadata:
        return None
    path = RequestView(entry.metadata).path
    return str(path[0].tool_call_id) if path else None

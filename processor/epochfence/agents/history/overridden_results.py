"""Detect tool results that the application wrote in place of the real one.

When a user presses Stop, an application may save "Stopped" as the result although the booking went through. Or a user
denies a call that another attempt of the same turn (a user message and the reply to it) has run. Comparing the history
with the log finds such *overridden* results, so that the model can be shown the real ones.

A real result that an output hook rewrote can look overridden too. It is shown once more, through the same hook.
"""

import asyncio
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from typing import Any

from epochfence.agents.history.matching import contains_return_value
from epochfence.agents.history.model_messages import is_abort_message
from epochfence.agents.history.text_receipts import FingerprintLog
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, has_no_effect
from epochfence.calls.rollback import find_first_requests
from epochfence.calls.typed_ledger import LedgerRecord, parse_json_object
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Committed
from epochfence.protocol.conventions.ledgers import CallRequested, ConversationEntry, TurnMark

ResultGetter = Callable[[str], Sequence[Any]]
"""Returns the contents of a tool_call_id's results, or nothing if they are known to come from the fence."""

_MAX_CHECKED = 64
"""Bounds the log queries per turn for applications that never record the end of a turn."""


@dataclass(frozen=True)
class OverriddenResultFinder:
    """Searches `entries`, the conversation's numbered list of call requests and turn boundaries."""

    agent: str
    get_results: ResultGetter
    maybe_denied_tool_call_ids: Container[str]
    cancelled_site_ids: Container[str]
    """The model's tool calls whose caller was cancelled in this process."""

    async def fetch_stopped_call_ids(
        self,
        call_log: CallLog,
        entries: Sequence[LedgerRecord[ConversationEntry]],
        head: LedgerHead,
        finished_turns: FingerprintLog,
        *,
        has_model_replied: bool,
    ) -> set[str]:
        # Once the model has replied in this turn, only a cancelled call can have been saved as "Stopped".
        site_ids = self.cancelled_site_ids if has_model_replied else None
        requests = select_requests_to_check(entries, self.agent, self.get_results, site_ids)
        if not requests:
            return set()
        requests = await finished_turns.select_calls_of_unfinished_turns(requests, head)
        return await fetch_overridden_ids(call_log, requests, self.get_results)

    async def fetch_denied_call_ids(
        self, call_log: CallLog, entries: Sequence[LedgerRecord[ConversationEntry]]
    ) -> set[str]:
        """Finished turns count too, since the attempt that ran the call may have finished."""
        requests = [request for request in find_first_requests(entries, self.agent) if request.entry.path]
        denied = [request for request in requests if _get_tool_call_id(request) in self.maybe_denied_tool_call_ids]
        return await fetch_overridden_ids(call_log, denied[-_MAX_CHECKED:], self.get_results) if denied else set()


def select_requests_to_check(
    entries: Sequence[LedgerRecord[ConversationEntry]],
    agent: str,
    get_results: ResultGetter,
    site_ids: Container[str] | None,
) -> list[LedgerRecord[CallRequested]]:
    """Return the model's requests from unfinished turns that have a result of unknown origin.

    `site_ids`, unless None, limits the search to those model calls. `path[0]` is a request's outermost model call.
    """
    end_by_turn = {
        record.entry.turn: record.number
        for record in entries
        if isinstance(record.entry, TurnMark) and record.entry.bookmark  # only the mark that ends a turn has a bookmark
    }
    requests = [request for request in find_first_requests(entries, agent) if request.entry.path]
    if site_ids is not None:
        requests = [request for request in requests if request.entry.path[0].site_id in site_ids]
    unfinished = [request for request in requests if request.number > end_by_turn.get(request.entry.turn_id or "", 0)]
    return [request for request in unfinished[-_MAX_CHECKED:] if get_results(_get_tool_call_id(request))]


async def fetch_overridden_ids(
    call_log: CallLog, requests: Sequence[LedgerRecord[CallRequested]], get_results: ResultGetter
) -> set[str]:
    """Return the call_ids whose logged outcome matches none of their results in the history."""
    states = await asyncio.gather(*(call_log.fetch_state(request.entry.call_id) for request in requests))
    return {
        request.entry.call_id
        for request, state in zip(requests, states, strict=True)
        if not any(_reflects_outcome(result, state) for result in get_results(_get_tool_call_id(request)))
    }


def _reflects_outcome(result: Any, state: CallState | None) -> bool:
    if state is None or has_no_effect(state) or is_abort_message(str(result)):
        return True
    if not isinstance(state, Committed):
        return False
    return contains_return_value(result, parse_json_object(state.payload).get("returned"))


def _get_tool_call_id(request: LedgerRecord[CallRequested]) -> str:
    return str(request.entry.path[0].tool_call_id)

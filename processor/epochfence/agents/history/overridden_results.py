"""Detect tool results that the application wrote in place of the real one.

When a user presses Stop, an application may save "Stopped" as the result although the booking went through. A denial
can be wrong in the same way, if another attempt of the turn was approved. Such *overridden* calls are found by
comparing the history with the log, and are then *restored*: shown to the model with their real result. `entries` is
the conversation's numbered list of call requests and turn boundaries. A *turn* is a user message and the reply to it.

A real result that an output hook rewrote can look overridden too. It is restored once more, through the same hook.
"""

import asyncio
from collections.abc import Callable, Container, Sequence
from typing import Any

from epochfence.agents.history.matching import contains_return_value
from epochfence.agents.history.model_messages import is_abort_message
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, has_no_effect
from epochfence.calls.rollback import find_first_requests
from epochfence.calls.typed_ledger import LedgerRecord, parse_json_object
from epochfence.clients.outcomes import Committed
from epochfence.protocol.conventions.ledgers import CallRequested, ConversationEntry, TurnMark

ResultGetter = Callable[[str], Sequence[Any]]
"""Returns the contents of a tool_call_id's results, or nothing if they are known to come from the fence."""

_MAX_CHECKED = 64
"""Bounds the log queries per turn for applications that never record the end of a turn."""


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


def find_requests_by_tool_call_id(
    entries: Sequence[LedgerRecord[ConversationEntry]], agent: str, tool_call_ids: Container[str]
) -> list[LedgerRecord[CallRequested]]:
    """Return the requests for possibly denied calls. Finished turns count: another attempt may have finished them."""
    requests = [request for request in find_first_requests(entries, agent) if request.entry.path]
    return [request for request in requests if _get_tool_call_id(request) in tool_call_ids][-_MAX_CHECKED:]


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

"""Decide whose results a chat history has, if the model gave several calls the same tool_call_id.

`HistoryMatcher` gives such results to the oldest calls. That is wrong if the history has left an older one out:

    the log        call_0 book(seat=1), timed out and undone | call_0 book(seat=2), returned "seat 2 is yours"
    the history    call_0: "seat 2 is yours"

So if several calls share an id, its results are compared with what those calls returned.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import zip_longest
from typing import Any, NamedTuple

from epochfence.agents.history.matching import Wording
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState
from epochfence.calls.typed_ledger import parse_json_object
from epochfence.clients.outcomes import Committed
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested

ResultLister = Callable[[str, str], Sequence[Any]]
"""Returns the contents of the results that have this tool_call_id and tool name."""

_RECENT_ENTRIES = 256
"""Bounds the cost of a note in a long conversation. A model that reuses ids does so within a few calls."""


class Attribution(NamedTuple):
    shown_ids: set[str]
    """The call_ids that should be matched first, because the history has their return values."""
    maybe_shown_ids: set[str]
    """The call_ids that cannot be ruled out. The model must hear of their rollback, even if they count as lost."""
    outnumbered_ids: set[str]
    """The call_ids whose return value is in the history, but only as the result of an older call."""


def attribute_results(
    results: Sequence[Any],
    states: Mapping[str, CallState | None],
    matches: Callable[[Wording, Wording], bool] = Wording.contains_only,
) -> Attribution:
    """Give each result to the oldest call that returned it. `states` is by call_id, oldest first.

    A call whose state is unknown (None) may have returned anything, so then no call is known to be shown. Nor does an
    empty result prove anything: the application may have saved it for a call that failed.
    """
    unknown_ids = {call_id for call_id, state in states.items() if state is None}
    return_values = {
        call_id: Wording(parse_json_object(state.payload).get("returned"))
        for call_id, state in states.items()
        if isinstance(state, Committed)
    }
    valueless_ids = states.keys() - return_values.keys()
    free_ids = list(states)
    attribution = Attribution(set(), set(), set())
    for result in map(Wording, results):
        matching_ids = {call_id for call_id, value in return_values.items() if matches(result, value)}
        may_be_failure = not matching_ids or not result.words
        candidate_ids = matching_ids | (valueless_ids if may_be_failure else unknown_ids)
        if oldest_id := next((call_id for call_id in free_ids if call_id in candidate_ids), None):
            free_ids.remove(oldest_id)
            if not may_be_failure:
                attribution.shown_ids.add(oldest_id)
        attribution.maybe_shown_ids.update(matching_ids or return_values)  # an output hook may have rewritten it
        attribution.outnumbered_ids.update(matching_ids)
    attribution.outnumbered_ids.intersection_update(free_ids)
    return Attribution(set(), set(states), attribution.outnumbered_ids) if unknown_ids else attribution


def _attribute_outer_results(
    results: Sequence[Any], states: Mapping[str, CallState | None], call_ids_by_site: Mapping[str, Sequence[str]]
) -> Attribution:
    """Attribute the results of a tool that made the calls. The log does not know them, so they prove no call shown.

    One result covers all calls of one use of that tool (a site). So the first calls of all sites compete with each
    other, then the second calls, and so on.
    """
    outnumbered_ids: set[str] = set()
    for call_ids in zip_longest(*call_ids_by_site.values()):
        competitors = {call_id: states[call_id] for call_id in call_ids if call_id}
        outnumbered_ids |= attribute_results(results, competitors, Wording.contains).outnumbered_ids
    for site_call_ids in call_ids_by_site.values():
        if outnumbered_ids.intersection(site_call_ids):
            outnumbered_ids.update(site_call_ids)
    return Attribution(set(), set(states), outnumbered_ids)


def _drop_retried_runs(
    states: Mapping[str, CallState | None], call_ids_by_site: Mapping[str, Sequence[str]]
) -> dict[str, CallState | None]:
    """A run that missed its start has no result of its own, since the next run answers the same tool call."""
    last_ids = {call_ids[-1] for call_ids in call_ids_by_site.values()}
    return {call_id: state for call_id, state in states.items() if call_id in last_ids or isinstance(state, Committed)}


async def fetch_attribution(
    call_log: CallLog, requests: Iterable[CallRequested], list_results: ResultLister
) -> Attribution:
    """Attribute the results of each (tool_call_id, tool name) that was reused. Other calls cost no query."""
    requests_by_key = defaultdict(list)
    for request in requests:
        if request.path and request.tool_depth == 0:
            model_call = request.path[0]
            requests_by_key[model_call.tool_call_id, model_call.name].append(request)
    total = Attribution(set(), set(), set())
    for (tool_call_id, name), group in requests_by_key.items():
        call_ids_by_site = defaultdict(list)
        for request in group:
            call_ids_by_site[request.path[0].site_id or request.call_id].append(request.call_id)
        results = list_results(tool_call_id, name)
        if len(call_ids_by_site) == 1 or not results:
            continue
        states = await asyncio.gather(*(call_log.fetch_state(request.call_id) for request in group))
        state_by_id = {request.call_id: state for request, state in zip(group, states, strict=True)}
        if all(request.is_direct and len(request.path) == 1 for request in group):
            attribution = attribute_results(results, _drop_retried_runs(state_by_id, call_ids_by_site))
        else:
            attribution = _attribute_outer_results(results, state_by_id, call_ids_by_site)
        total.shown_ids.update(attribution.shown_ids)
        total.maybe_shown_ids.update(attribution.maybe_shown_ids)
        total.outnumbered_ids.update(attribution.outnumbered_ids)
    return total


async def fetch_tools_by_id(call_log: CallLog, conversation: str, depth: int = 0) -> dict[str, list[str]]:
    """Return, for each tool_call_id, the tool names of its recent calls. `depth` is 0 for the main agent's calls."""
    ledger = call_log.ledger(ledgers.conversation(conversation))
    head = await ledger.fetch_head()
    records = [] if head is None else await ledger.read_records(head, max(head.count - _RECENT_ENTRIES, 0))
    paths = [record.entry.path for record in records if isinstance(record.entry, CallRequested)]
    tools_by_id: dict[str, list[str]] = {}
    for model_call in dict.fromkeys(path[depth] for path in paths if len(path) > depth):
        tools_by_id.setdefault(model_call.tool_call_id, []).append(model_call.name)
    return tools_by_id

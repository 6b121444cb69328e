"""Finds the calls that an application has closed with an answer of its own, such as "Stopped": rule 7 of `rules`.

A denial is such an answer too. Another try of the turn may have got an approval, and may have run the call.

If a hook has changed a real answer, it may look the same. Its call is then restored once more, through that hook.
"""

import asyncio
from collections.abc import Callable, Container, Sequence
from typing import Any

from epochfence.agents.history.model_messages import is_about_given_up_call
from epochfence.agents.history.rules import shows
from epochfence.calls.call_log import CallLog, Numbered, Standing, is_absent, read
from epochfence.calls.rollback import first_entries
from epochfence.calls.turn_order import TURN_ID
from epochfence.clients.outcomes import Committed
from epochfence.protocol.conventions.ledgers import CallRequested, ConversationEntry, TurnMark

AnswersTo = Callable[[str], Sequence[Any]]
"""Gets a tool_call_id, and returns the contents of its answers. Empty if they are known to be the fence's."""

_MOST_CHECKED = 64
"""A program that never ends its turns would otherwise ask the log about all its calls at each turn."""


def requests_to_check(
    entries: Sequence[Numbered[ConversationEntry]], agent: str, answers_to: AnswersTo, only: Container[str] | None
) -> list[Numbered[CallRequested]]:
    """The requests of a model that have an answer of unknown origin, and no later mark for the end of their turn.

    `only`: the short names of the model's calls that may have been closed, or None for any.
    """
    ends = {one.entry.turn: one.number for one in entries if isinstance(one.entry, TurnMark) and one.entry.bookmark}
    requests = [request for request in first_entries(entries, agent) if request.entry.note.get("path")]
    if only is not None:
        requests = [request for request in requests if request.entry.note["path"][0][0] in only]
    unended = [request for request in requests if request.number > ends.get(request.entry.note.get(TURN_ID, ""), 0)]
    return [request for request in unended[-_MOST_CHECKED:] if answers_to(_tool_call_id(request))]


def find_bypassed_requests(
    entries: Sequence[Numbered[ConversationEntry]], agent: str, tool_call_ids: Container[str]
) -> list[Numbered[CallRequested]]:
    """The requests for the calls of `History.bypassed`. The end of their turn may be that of another try."""
    requests = [request for request in first_entries(entries, agent) if request.entry.note.get("path")]
    return [request for request in requests if _tool_call_id(request) in tool_call_ids][-_MOST_CHECKED:]


async def closed_by_application(
    calls: CallLog, requests: Sequence[Numbered[CallRequested]], answers_to: AnswersTo
) -> set[str]:
    """The call_ids of those requests whose outcome no answer shows."""
    states = await asyncio.gather(*(calls.state(request.entry.call_id) for request in requests))
    return {
        request.entry.call_id
        for request, state in zip(requests, states, strict=True)
        if not any(_accounts_for(answer, state) for answer in answers_to(_tool_call_id(request)))
    }


def _accounts_for(answer: Any, state: Standing | None) -> bool:
    if state is None or is_absent(state) or is_about_given_up_call(str(answer)):
        return True
    return isinstance(state, Committed) and shows(answer, read(state.payload).get("returned"))


def _tool_call_id(request: Numbered[CallRequested]) -> str:
    return str(request.entry.note["path"][0][1])

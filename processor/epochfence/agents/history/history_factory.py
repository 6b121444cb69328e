"""Construct a `History` from descriptive keywords. Its constructor takes only the released names."""

from collections.abc import Callable, Collection, Sequence
from typing import Any

from epochfence.agents.history.missed_calls import MissedCall
from epochfence.agents.history.overridden_results import ResultGetter
from epochfence.agents.history.rules import Message, RequestedCall
from epochfence.agents.history.turns import Turn
from epochfence.agents.restoring import History


def create_history(
    conversation: str | None,
    bookmark: str | None = None,
    *,
    seen_results: Sequence[tuple[str, str]] = (),
    visible_texts: Sequence[str] = (),
    tool_call_ids: Collection[str] = (),
    tools: Collection[str] | None = None,
    unanswered_calls: Sequence[RequestedCall] = (),
    keeps_ids: bool = True,
    restored_success_ids: Collection[str] = (),
    turn: Turn | None = None,
    inserts_earlier_calls: bool = False,
    has_result: Callable[[MissedCall], bool] | None = None,
    messages: Sequence[Message[Any]] = (),
    has_all_calls: bool = False,
    get_unverified_results: ResultGetter | None = None,
    is_first_request: bool = False,
    unverified_result_ids: Collection[str] = (),
    list_calls: Callable[[], Sequence[tuple[str, str]]] = tuple,
) -> History:
    return History(
        conversation=conversation,
        bookmark=bookmark,
        answered=seen_results,
        said=visible_texts,
        tool_call_ids=tool_call_ids,
        tools=tools,
        unanswered=unanswered_calls,
        keeps_ids=keeps_ids,
        successes=restored_success_ids,
        turn=turn,
        inserts_earlier_calls=inserts_earlier_calls,
        has_answer=has_result,
        messages=messages,
        has_all_calls=has_all_calls,
        answers_to=get_unverified_results,
        begins_run=is_first_request,
        bypassed=unverified_result_ids,
        list_calls=list_calls,
    )

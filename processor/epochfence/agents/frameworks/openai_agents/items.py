"""Read the input items of OpenAI Agents: dicts for messages, tool calls and tool results, in the Responses API format.

`build_history` summarizes them as a `History`, which is compared with the log to find the calls lost in a crash.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any

from epochfence.agents.frameworks.openai_agents.missing import FILLER_REPLY_ITEM, Item
from epochfence.agents.history import ordering
from epochfence.agents.history.provider_messages import (
    CONTENT_READER,
    ResponsesFormat,
    build_text_item,
    get_text,
    group_results,
)
from epochfence.agents.history.rules import MessageKind
from epochfence.agents.history.turns import Turn, TurnIds, find_current_turn
from epochfence.agents.restoring import History

_FORMAT = ResponsesFormat()


def build_history(
    conversation: str,
    bookmark: str | None,
    unchecked_items: Sequence[Item],
    full_input: Sequence[Item],
    tools: Collection[str] | None = None,
    *,
    turn: Turn | None,
    is_first_request: bool = False,
    inserts_earlier_calls: bool = False,
) -> History:
    """Summarize `full_input`, the items that the model will see.

    `bookmark` is the log position that an earlier comparison reached, and `unchecked_items` are the items added since.
    Without a bookmark, they are the entire conversation. `tools` names the model's tools, or is None to allow any.
    `is_first_request` is true unless the request is known to continue the previous one's turn.
    `inserts_earlier_calls` promises that the caller will put lost calls that predate the user's message before it.
    """
    calls = [item for item in full_input if item.get("type") == "function_call"]
    all_items = (*unchecked_items, *full_input)
    tool_by_id = {item["call_id"]: item["name"] for item in all_items if item.get("type") == "function_call"}
    outputs = group_results(map(_FORMAT.wrap, unchecked_items), tool_by_id)
    return History(
        conversation,
        bookmark,
        answered=[id_and_tool for id_and_tool, results in outputs.items() for _ in results],
        list_answers=lambda tool_call_id, tool: outputs.get((tool_call_id, tool), []),
        # The model is not told again what these texts already say.
        said=[get_text(item) for item in all_items if item.get("role") != "assistant"],
        tool_call_ids={item["call_id"] for item in calls},
        tools=tools,
        unanswered=ordering.find_addressable_calls(list(map(_FORMAT.wrap, full_input))),
        keeps_ids=False,  # calls copied from the log get new tool_call_ids
        list_calls=lambda: [(item["call_id"], item["name"]) for item in calls],
        turn=turn,
        begins_run=is_first_request,
        inserts_earlier_calls=inserts_earlier_calls,
    )


def flag_denials_for_verification(
    history: History, maybe_denied_ids: Collection[str], sdk_input: Sequence[Item], unchecked_items: Sequence[Item]
) -> History:
    """Return a copy whose results will be checked against the log.

    If a user denies an approval prompt, the tool is bypassed, and the SDK writes the denial as its result. Yet another
    attempt may have run the call. `sdk_input` is the model's input before epochfence adds anything.
    """

    def get_results(tool_call_id: str) -> list[Any]:
        # The session may then have the real result too, but what counts is that the model sees only the denial.
        items = sdk_input if tool_call_id in maybe_denied_ids else unchecked_items
        return [item["output"] for item in items if item.get("call_id") == tool_call_id and "output" in item]

    return replace(history, bypassed=maybe_denied_ids, answers_to=get_results)


def find_turn(items: Sequence[Item], ids: TurnIds | None = None) -> Turn | None:
    """Identify the current turn: the latest user message and the work on it."""
    return find_current_turn(_FORMAT.wrap_all(items), CONTENT_READER, ids)


def has_calls(items: Sequence[Item]) -> bool:
    return any(item.get("type") == "function_call" for item in items)


def get_last_user_text(items: Sequence[Item]) -> str | None:
    return next((get_text(item) for item in reversed(items) if _FORMAT.wrap(item).kind is MessageKind.USER), None)


def drop_unmatched_outputs(items: Sequence[Item]) -> list[Item]:
    """Drop results whose call the session did not store. The provider would reject every request containing one."""
    call_ids = {item["call_id"] for item in items if item.get("type") == "function_call"}
    return [item for item in items if item.get("type") != "function_call_output" or item["call_id"] in call_ids]


def find_result_ids_since_last_reply(items: Sequence[Item]) -> set[str]:
    return ordering.find_result_ids_since_last_reply(_FORMAT.wrap_all(items))


def is_note(item: Item) -> bool:
    """Whether the item is a text that epochfence added for the model, such as "book(seat=12) was undone"."""
    return _FORMAT.wrap(item).kind is MessageKind.NOTE


def order_for_provider(items: Sequence[Item]) -> list[Item]:
    """Put the items in an order that providers accept, with each result directly after its call."""
    arranged = ordering.arrange_messages(map(_FORMAT.wrap, items), _FORMAT.wrap(FILLER_REPLY_ITEM), build_text_item)
    return _FORMAT.unwrap_all(arranged)

"""The texts for the model about a fenced call, made from the decision. If a call may have had an effect, the text does
not invite the model to repeat it."""

import json
from typing import Any

from epochfence.mcp_proxy.fence.server_errors import EXCERPT_CHARACTERS
from epochfence.mcp_proxy.json_paths import text_of
from epochfence.mcp_proxy.transport.messages import Message, object_in, to_line

_LEAVE_IT = "Do not call it again for this request: tell the user, and let the user decide."
IS_RUNNING = "has not answered yet."
IS_UNKNOWN = "is in doubt: the server has not said whether it took effect. Check that before you repeat it."
_ARGUMENT_CHARACTERS = 300


def nothing_done(tool: str, why: str) -> str:
    """The text for a call whose tool was never started."""
    return f"{tool} was not started: {why}. Nothing was done."


def perhaps_by_another(tool: str, why: str) -> str:
    """The text for a call with a key that was not started, while an earlier call with this key may still run."""
    earlier = "An earlier call with the same key may still be running"
    return f"{tool} was not started by this call: {why}. {earlier}. {_LEAVE_IT}"


def perhaps_another_account(tool: str, why: str) -> str:
    """The text for a call whose key was used by a client that may or may not have the same account."""
    return (
        f"{tool} was not started: {why}. It is not known whether both have one account; `account` in the fence's "
        f"config can say it for later calls. {_LEAVE_IT}"
    )


def being_undone(tool: str, why: str) -> str:
    """The text for a call that was given up, and whose undo is running."""
    return f"{tool} does not count as done: {why}. Whatever it did is being undone. {_LEAVE_IT}"


def undone(tool: str, why: str) -> str:
    """The text for a call that was given up, and whose effect is absent."""
    return f"{tool} does not count as done: {why}. Whatever it did has been undone. {_LEAVE_IT}"


def nobody_knows(tool: str, why: str) -> str:
    """The text for a call that was given up and cannot be undone."""
    return (
        f"It is not known whether {tool} was done: {why}. It cannot be undone here, so a person must look. {_LEAVE_IT}"
    )


def not_recorded(tool: str) -> str:
    """The text for a call whose tool has run, while the log has not decided it."""
    return f"It is not known yet whether {tool} counts as done: the fence does not answer. {_LEAVE_IT}"


def forgotten(tool: str) -> str:
    """The text for a call that the log does not know any more."""
    return f"It is not known whether {tool} counts as done: the fence has forgotten the call. {_LEAVE_IT}"


def under_way(tool: str) -> str:
    """The text for a call that runs on. The fence will tell its end."""
    return f"{tool} is still under way. Do not call it again: its end will be added to the answer of a later call."


def not_repeated(tool: str) -> str:
    """The text for the repeat of a call whose effect is not known."""
    return (
        f"{tool} was not run again: the server has not said whether an equal, earlier call took effect. "
        "Check whether its effect is there. If it is missing, call the tool again, and that call will run."
    )


def repeated_answer_note(tool: str, *, is_of_this_client: bool) -> str:
    """The note beside the first call's answer, for a call that has repeated it."""
    where = "" if is_of_this_client else ", in another session, so state that a server keeps in memory may be gone"
    return (
        f"[epochfence] This is the answer of an equal, earlier call of {tool}, whose answer seemed lost. The tool has "
        f"run once{where}. Call it again only if you want it to run a second time."
    )


def not_a_retry(tool: str, age_s: float, outcome: str | None) -> str:
    """The text for a repeat that may be meant as a new call. `outcome` is None if it may be of another account."""
    if outcome is None:
        earlier = "by a client with another environment, which may be yours. It has left without the answer."
    else:
        earlier = f"and another write has followed it. That call {outcome}"
    return (
        f"{tool} was not run again: an equal call was made {age_s:.0f} s ago, {earlier}\n"
        "If you want a new run, call the tool again, and that call will run."
    )


def note(tool: str, arguments: object, outcome: str) -> str:
    """The note about a call whose outcome the model has not read."""
    shown = "" if arguments is None else json.dumps(arguments, ensure_ascii=False)
    if len(shown) > _ARGUMENT_CHARACTERS:
        shown = shown[:_ARGUMENT_CHARACTERS] + "…"
    return f"[epochfence] The earlier call {tool} {shown} {outcome}"


def has_succeeded(result: dict[str, Any]) -> str:
    """The outcome of a call with this result."""
    answer = text_of(result) or json.dumps(result.get("structuredContent", "no text"))
    return f"has succeeded, and its effect is kept, so it needs no retry. Its answer was: {answer[:EXCERPT_CHARACTERS]}"


def has_failed(error: bytes | None) -> str:
    """The outcome of a call that has no effect."""
    return f"has failed, so it may be made again: {(error or b'it has no effect').decode(errors='replace')}"


def with_notes(answer: Message, notes: list[str]) -> Message:
    """A copy of a tool's answer, with a text part for each note after its own parts.

    Some clients show `structuredContent` only if an answer has no parts. Such an answer gets its data as a text first.
    """
    result = answer["result"]
    own_parts = result.get("content", [])
    texts = notes
    if not own_parts and "structuredContent" in result:
        texts = [json.dumps(result["structuredContent"], ensure_ascii=False), *notes]
    new_parts = [{"type": "text", "text": text} for text in texts]
    return answer | {"result": result | {"content": [*own_parts, *new_parts]}}


def can_take_notes(answer: Message) -> bool:
    """Whether an answer is the result of a tool. An error of the protocol, a task and a question have no content."""
    result = object_in(answer, "result")
    if result.get("resultType", "complete") != "complete" or "task" in result or "result" not in answer:
        return False
    return isinstance(result.get("content", []), list)


def error_result(words: str) -> dict[str, Any]:
    """An error result of the tool with this text. Models read such results."""
    return {"content": [{"type": "text", "text": words}], "isError": True}


def refusal(request: Message, words: str, sender_meta: dict[str, Any]) -> bytes:
    """The line that answers a request with an error result of the tool. `sender_meta` is as for `result_line`."""
    return result_line(request, error_result(words), sender_meta)


def result_line(request: Message, result: dict[str, Any], sender_meta: dict[str, Any]) -> bytes:
    """The answer to a request. `sender_meta`: the sender's data in `_meta`, if the client uses protocol 2026-07-28."""
    if sender_meta:  # protocol 2026-07-28 has types of results
        result = {"resultType": "complete", **result}
    return to_line({"jsonrpc": "2.0", "id": request["id"], "result": result})

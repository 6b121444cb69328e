"""The messages that the MCP proxy shows to a model, following the rules in `calls.advice`.

Most are returned as tool errors. A *notice* is appended to a tool's result instead. The `format_*_outcome` functions
return sentence fragments that complete "The earlier call ...".
"""

import json
from typing import Any

from epochfence.calls.advice.rules import AbortedState, Advice, AdviceInputs
from epochfence.calls.advice.texts import ADVICE, NO_FOLLOW_UP, describe_advice, describe_failure
from epochfence.mcp_proxy.fence.server_errors import EXCERPT_CHARACTERS
from epochfence.mcp_proxy.json_paths import text_of
from epochfence.mcp_proxy.transport.messages import Message, to_line

_DO_NOT_REPEAT = ADVICE[Advice.DO_NOT_REPEAT]
_REPEAT_UNCHANGED = ADVICE[Advice.REPEAT_UNCHANGED]
_CHECK_FIRST = f"{ADVICE[Advice.CHECK_FIRST]} after the request has ended."
IS_RUNNING = "has not answered yet."

_ARGUMENT_CHARACTERS = 300


def nothing_done(tool: str, why: str) -> str:
    return f"{tool} was not started: {why}. Nothing was done."


def perhaps_by_another(tool: str, why: str) -> str:
    earlier = "An earlier call with the same key may still be running"
    return f"{tool} was not started by this call: {why}. {earlier}. {_REPEAT_UNCHANGED}"


def perhaps_another_account(tool: str, why: str) -> str:
    return (
        f"{tool} was not started: {why}. It is not known whether both have one account; `account` in the fence's "
        f"config can say it for later calls. {_DO_NOT_REPEAT}"
    )


def given_up(tool: str, state: AbortedState, facts: AdviceInputs, cause: str | None = None) -> str:
    return f"{describe_failure(tool, state, facts, cause)} {describe_advice(state, facts)}"


def not_recorded(tool: str) -> str:
    """Describe a call whose tool ran, but which the log has not decided."""
    return f"It is not known yet whether {tool} counts as done: the fence does not answer. {_DO_NOT_REPEAT}"


def forgotten(tool: str) -> str:
    return f"It is not known whether {tool} counts as done: the fence has forgotten the call. {_DO_NOT_REPEAT}"


def under_way(tool: str) -> str:
    return f"{tool} is still under way, and its outcome is not known yet. {_REPEAT_UNCHANGED} {NO_FOLLOW_UP}"


def not_repeated(tool: str, *, has_key: bool) -> str:
    """Reject a repeat of a call with an unknown effect. A key stays in use until that call is resolved."""
    facts = f"{tool} was not run again: the server has not said whether an equal, earlier call took effect."
    if has_key:
        return f"{facts} {_DO_NOT_REPEAT}"
    return (
        f"{facts} "
        "Check for its effect now, even if you have before, because it may come late. Only if it is still missing, "
        "or if the service rejects duplicates, call the tool again, and that call will run."
    )


def repeated_answer_note(tool: str, *, is_of_this_client: bool) -> str:
    where = "" if is_of_this_client else ", in another session, so state that a server keeps in memory may be gone"
    return (
        f"[epochfence] This is the answer of an equal, earlier call of {tool}, whose answer seemed lost. The tool has "
        f"run once{where}. Call it again only if you want it to run a second time."
    )


def not_a_retry(tool: str, age_s: float, outcome: str | None) -> str:
    """Reject a repeat that may be meant as a new call. `outcome` is None if the accounts may differ."""
    if outcome is None:
        earlier = "by a client with another environment, which may be yours. It has left without the answer."
    else:
        earlier = f"and another write has followed it. That call {outcome}"
    return (
        f"{tool} was not run again: an equal call was made {age_s:.0f} s ago, {earlier}\n"
        "Another equal call will run, and could duplicate it. Make one only if you want a second run."
    )


def note(tool: str, arguments: object, outcome: str) -> str:
    shown = "" if arguments is None else json.dumps(arguments, ensure_ascii=False)
    if len(shown) > _ARGUMENT_CHARACTERS:
        shown = shown[:_ARGUMENT_CHARACTERS] + "…"
    return f"[epochfence] The earlier call {tool} {shown} {outcome}"


def has_succeeded(result: dict[str, Any]) -> str:
    answer = text_of(result) or json.dumps(result.get("structuredContent", "no text"))
    return f"has succeeded, and its effect is kept, so it needs no retry. Its answer was: {answer[:EXCERPT_CHARACTERS]}"


def is_in_doubt(*, is_idempotent: bool) -> str:
    advice = _REPEAT_UNCHANGED if is_idempotent else _CHECK_FIRST
    return f"is in doubt: the server has not said whether it took effect, and it may still do so. {advice}"


def has_failed(error: bytes | None) -> str:
    reason = f": {error.decode(errors='replace')}" if error else "."
    return f"has failed without an effect, so it may be made again{reason}"


def error_result(words: str) -> dict[str, Any]:
    """Build a tool-level error, which clients show to the model."""
    return {"content": [{"type": "text", "text": words}], "isError": True}


def refusal(request: Message, words: str, sender_meta: dict[str, Any]) -> bytes:
    return result_line(request, error_result(words), sender_meta)


def result_line(request: Message, result: dict[str, Any], sender_meta: dict[str, Any]) -> bytes:
    """Encode a JSON-RPC response. `sender_meta` is non-empty only for clients of MCP 2026-07-28."""
    if sender_meta:
        result = {"resultType": "complete", **result}
    return to_line({"jsonrpc": "2.0", "id": request["id"], "result": result})

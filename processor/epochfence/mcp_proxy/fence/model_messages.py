"""The messages that the MCP proxy shows to a model, following the rules in `calls.advice`.

Most are returned as tool errors. A *notice* is appended to a tool's result instead. The `format_*_outcome` functions
return sentence fragments that complete "The earlier call ...".
"""

import json
import math
from typing import Any

from epochfence.calls.advice.rules import AbortedState, Advice, AdviceInputs
from epochfence.calls.advice.texts import ADVICE, NO_FOLLOW_UP, describe_advice, describe_failure
from epochfence.clients.tool_errors.returned_errors import is_error_result
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence.server_errors import MAX_EXCERPT_CHARS, advise_failed
from epochfence.mcp_proxy.fence.undo_plan import AFTER_KEY
from epochfence.mcp_proxy.json_paths import get_result_text
from epochfence.mcp_proxy.transport.messages import RpcMessage, ServerResponse, build_response, to_line
from epochfence.text.formatting import ellipsize

_DO_NOT_REPEAT = ADVICE[Advice.DO_NOT_REPEAT]
_REPEAT_UNCHANGED = ADVICE[Advice.REPEAT_UNCHANGED]
_CHECK_EFFECT_BEFORE_REPEATING = f"{ADVICE[Advice.CHECK_FIRST]} after the request has ended."
_NEXT_CALL_RUNS = "Another equal call will run, and could duplicate it. Make one only if you want a second run."
RUNNING_OUTCOME = "has not answered yet."
PLAIN_ERROR_NOTICE = "[epochfence] Despite this error, the call may have had an effect."

_MAX_ARGUMENT_CHARS = 300


def format_not_started(tool: str, reason: str) -> str:
    return f"{tool} was not started: {reason}. Nothing was done."


def format_not_started_with_key(tool: str, reason: str) -> str:
    detail = "An earlier call with the same key may still be running"
    return f"{tool} was not started by this call: {reason}. {detail}. {_REPEAT_UNCHANGED}"


def format_ambiguous_account(tool: str, reason: str, *, may_run_next: bool) -> str:
    """Reject a call whose key another client has used, when the two clients may or may not be the same user."""
    return (
        f"{tool} was not started: {reason}. It is not known whether both have one account; `account` in the fence's "
        f"config can say it for later calls. {_NEXT_CALL_RUNS if may_run_next else _DO_NOT_REPEAT}"
    )


def format_aborted(tool: str, state: AbortedState, advice_inputs: AdviceInputs, cause: str | None = None) -> str:
    return f"{describe_failure(tool, state, advice_inputs, cause)} {describe_advice(state, advice_inputs)}"


def format_undecided(tool: str) -> str:
    """Describe a call whose tool ran, but which the log has not decided."""
    return f"It is not known yet whether {tool} counts as done: the fence does not answer. {_DO_NOT_REPEAT}"


def format_expired(tool: str) -> str:
    return f"It is not known whether {tool} counts as done: the fence has forgotten the call. {_DO_NOT_REPEAT}"


def format_still_running(tool: str) -> str:
    return f"{tool} is still under way, and its outcome is not known yet. {_REPEAT_UNCHANGED} {NO_FOLLOW_UP}"


def format_duplicate_in_doubt(tool: str, *, has_key: bool, lands_within_s: float) -> str:
    """Reject a repeat of a call with an unknown effect. A key stays in use until that call is resolved."""
    summary = f"{tool} was not run again: the server has not said whether an equal, earlier call took effect."
    if has_key:
        return f"{summary} {_DO_NOT_REPEAT}"
    if lands_within_s > 0:
        return (
            f"{summary} It may still do so for another {math.ceil(lands_within_s)} s, so an earlier check can miss it. "
            "Check for its effect after that. Only if it is still missing, or if the service rejects duplicates, "
            "call the tool again, and that call will run."
        )
    return (
        f"{summary} "
        "Check for its effect now, even if you have before, because it may come late. Only if it is still missing, "
        "or if the service rejects duplicates, call the tool again, and that call will run."
    )


def format_resend_offer(tool: str, *, is_ready: bool) -> str:
    summary = f"{tool} was not run again: it is not known whether an equal, earlier call took effect."
    if is_ready:
        return f"{summary} {ADVICE[Advice.CHECK_NOW]}"
    return f"{summary} It is too early for a check. {_REPEAT_UNCHANGED} It waits on, and tells you when to check."


def format_replay_notice(tool: str, *, is_same_client: bool) -> str:
    caveat = "" if is_same_client else ", in another session, so state that a server keeps in memory may be gone"
    return (
        f"[epochfence] This is the answer of an equal, earlier call of {tool}, whose answer seemed lost. The tool has "
        f"run once{caveat}. Call it again only if you want it to run a second time."
    )


def format_repeat_notice(tool: str) -> str:
    return (
        f"[epochfence] {tool} did not run again, so nothing new was done. This is the answer of an earlier call with "
        "the same key. Do not report it as a second one."
    )


def format_retry_after_error(tool: str, error: str | None) -> str:
    """Reject the first equal call after a plain error."""
    return f"{tool} was not run again: an equal, earlier call {format_plain_error_outcome(error)}\n{_NEXT_CALL_RUNS}"


def format_plain_error_outcome(error: str | None) -> str:
    detail = f" The error was: {error}" if error else ""
    return f"has ended with an error, and may still have had an effect. Check for that effect first.{detail}"


def format_ambiguous_duplicate(tool: str, age_s: float, outcome: str | None, *, has_write_between: bool = False) -> str:
    """Reject a repeat that may be meant as a new call. The caller withholds `outcome` from other accounts."""
    if outcome is None:
        detail = "by a client with another environment, which may be yours. It has left without the answer."
    elif has_write_between:
        detail = f"and another write has followed it. That call {outcome}"
    else:
        detail = f"and this one may be its retry. That call {outcome}"
    return f"{tool} was not run again: an equal call was made {age_s:.0f} s ago, {detail}\n{_NEXT_CALL_RUNS}"


def format_forgotten_duplicate(tool: str) -> str:
    detail = "an equal, earlier call never got its answer, and the fence no longer has it. Check for its effect."
    return f"{tool} was not run again: {detail}\n{_NEXT_CALL_RUNS}"


def format_outcome_notice(tool: str, arguments: object, outcome: str) -> str:
    arguments_text = "" if arguments is None else json.dumps(arguments, ensure_ascii=False)
    arguments_text = ellipsize(arguments_text, _MAX_ARGUMENT_CHARS)
    return f"[epochfence] The earlier call {tool} {arguments_text} {outcome}"


def format_missing_declaration(tool: str, error: ServerResponse) -> str:
    """Name the line with which the config's author keeps such an error from being escalated."""
    if error.is_suspected_error:
        return f"[epochfence] For the config's author: this answer has no isError, so {advise_failed(error)}."
    fix = f"add a `harmless` pattern to [tools.{tool}] if this error means that nothing was done"
    return f"[epochfence] For the config's author: {fix}."


def format_success_outcome(result: dict[str, Any]) -> str:
    text = get_result_text(result) or json.dumps(result.get("structuredContent", "no text"))
    if is_error_result(text):  # without isError, so the model must judge it as it would have without the proxy
        return f"has ended. Its answer was: {text[:MAX_EXCERPT_CHARS]}"
    return f"has succeeded, and its effect is kept, so it needs no retry. Its answer was: {text[:MAX_EXCERPT_CHARS]}"


def format_in_doubt_outcome(config: ToolConfig | None, *, is_idempotent: bool) -> str:
    advice = _REPEAT_UNCHANGED if is_idempotent else _CHECK_EFFECT_BEFORE_REPEATING
    if config is not None and config.key is not None:  # the key stays in use, whatever a check shows
        advice = ADVICE[Advice.REPEAT_BEFORE_CHECK] if config.allow_resend else _DO_NOT_REPEAT
    return f"is in doubt: the server has not said whether it took effect, and it may still do so. {advice}"


def format_failure_outcome(error: bytes | None) -> str:
    reason = f": {error.decode(errors='replace')}" if error else "."
    return f"has failed without an effect, so it may be made again{reason}"


def build_error_result(message: str) -> dict[str, Any]:
    """Build a tool-level error, which clients show to the model."""
    return {"content": [{"type": "text", "text": message}], "isError": True}


def encode_error_response(request: RpcMessage, message: str, sender_meta: dict[str, Any]) -> bytes:
    return encode_result_response(request, build_error_result(message), sender_meta)


def encode_result_response(request: RpcMessage, result: dict[str, Any], sender_meta: dict[str, Any]) -> bytes:
    """Encode a JSON-RPC response. `sender_meta` is non-empty only for clients of MCP 2026-07-28."""
    result = {name: value for name, value in result.items() if name != AFTER_KEY}
    if sender_meta:
        result = {"resultType": "complete", **result}
    return to_line(build_response(request["id"], result=result))

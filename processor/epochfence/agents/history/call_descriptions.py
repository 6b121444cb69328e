"""Describe a logged call to a model whose chat history has lost it.

An agent books a seat, and crashes before its messages are saved. So that the model does not book again:

1. `to_missed_call` rebuilds the tool result, and a *note*: `book(seat=12, name=…) was done. … (call 1a2b3c4d)`.
   A note may be appended to a user message, so it omits untrusted strings.
2. To see those, the model passes the tag in parentheses to a tool that runs `find_by_tag` and `format_recalled_call`.

Throughout, `tool` is None if the agent no longer has a tool of that name. `request.path` lists the model's tool calls
that led to a call: [plan_trip, book] if the sub-agent behind `plan_trip` called `book`.
"""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from epochfence.agents.history.missed_calls import ListedCall, MissedCall
from epochfence.agents.history.model_messages import NotDone, build_aborted_error
from epochfence.agents.result_conversion import deserialize_result_for_model
from epochfence.agents.scope.call_numbering import short_hash
from epochfence.agents.tool_options import FencedTool
from epochfence.calls import TAKEN_BACK as ROLLED_BACK_REASON
from epochfence.calls.advice.texts import describe_rollback
from epochfence.calls.call_log import parse_json_object
from epochfence.calls.call_states import has_no_effect
from epochfence.calls.conversation.logged_calls import LoggedCall
from epochfence.clients.outcomes import Committed, Compensated, Compensating, Escalated
from epochfence.text.formatting import ellipsize

_MAX_ARGUMENT_CHARS = 2_000
_STEP_ADVICE = " That was earlier in this conversation. Do not repeat it for the same request."
"""For a call that application code made in `fence.step`. It is not known whether the user is now retrying it."""


def to_listed_call(logged: LoggedCall, tools: Mapping[str, FencedTool], *, stands: bool) -> ListedCall:
    """Describe the call for the application. `stands` says whether its effect may exist."""
    model_calls = logged.request.path
    tool = tools.get(logged.call.tool)
    return ListedCall(
        call_id=logged.call.call_id,
        tool=_get_tool_name(logged, tool),
        name=model_calls[0].name if model_calls else "",
        tool_call_id=model_calls[0].tool_call_id if model_calls else "",
        arguments=_decode_arguments(logged, tool),
        stands=stands,
        outer=logged.request.parent_id,
    )


def find_by_tag(calls: Sequence[LoggedCall], tag: str) -> LoggedCall | None:
    return next((logged for logged in calls if _short_id(logged) in tag), None)


def format_recalled_call(logged: LoggedCall, tools: Mapping[str, FencedTool]) -> str:
    tool = tools.get(logged.call.tool)
    call = format_unredacted(logged, tool)
    if has_no_effect(logged.state):
        return f"{call} was called, and has no answer. No effect of it stands."
    if not isinstance(logged.state, Committed):
        return f"{call} was called, and has no answer."
    if logged.undo is not None:
        return describe_rollback(call, logged.undo)
    return f"{call} was done. {format_result(logged.state)}"


def format_result(success: Committed) -> str:
    return f"Its answer was: {json.dumps(parse_json_object(success.payload).get('returned'), ensure_ascii=False)}"


def to_missed_call(logged: LoggedCall, depth: int, tool: FencedTool | None) -> MissedCall:
    """Describe the call for the agent at `depth`: 0 for the main agent, 1 for its sub-agent, and so on."""
    result = error = None
    if isinstance(logged.state, Committed) and logged.undo is None:  # a success that was not rolled back
        result = _decode_result(logged.state, tool)
        advice = _STEP_ADVICE if logged.request.is_step_call else DO_NOT_REPEAT
        outcome = f"was done.{advice}"
    else:
        error = _build_error(logged, tool)
        outcome = f"was called. {error}"
    model_calls = logged.request.path
    if len(model_calls) > depth:
        _call_hash, tool_call_id, name_used_by_model = model_calls[depth]
    else:  # application code made the call
        tool_call_id, name_used_by_model = logged.request.step_tool_call
    return MissedCall(
        call_id=logged.state.call_id,
        tool=_get_tool_name(logged, tool),
        name=name_used_by_model,
        tool_call_id=tool_call_id,
        arguments=_decode_arguments(logged, tool),
        answer=result,
        error=error,
        is_direct=len(model_calls) == depth + 1 and logged.request.is_direct,  # not by a deeper sub-agent or a tool
        note=f"{format_redacted(logged, tool)} {outcome} {format_tag(logged)}",
    )


def _decode_result(state: Committed, tool: FencedTool | None) -> Any:
    payload = parse_json_object(state.payload)
    if tool is None:
        return payload.get("returned")
    return deserialize_result_for_model(tool, payload, for_framework=True)


def _build_error(logged: LoggedCall, tool: FencedTool | None) -> NotDone:
    outcome = _to_aborted_outcome(logged)
    advice_inputs = replace(logged.facts, is_restored=True)  # time has passed, so advise a retry only if still wanted
    # This leaves out the tool's exception text, which is untrusted and would bypass the framework's output filters.
    return build_aborted_error(_get_tool_name(logged, tool), outcome, advice_inputs)


def _to_aborted_outcome(logged: LoggedCall) -> Escalated | Compensated | Compensating:
    """Classify an aborted or rolled-back call: left to an operator, undone, or being undone.

    Only calls whose effect may exist are reported as missed, so an undo that is not escalated is still in progress.
    """
    state, undo = logged.state, logged.undo
    if isinstance(undo, Escalated):  # preserve the subclass `Kept`: the operator chose to leave the effect in place
        return type(undo)(state.call_id, state.incarnation, state.epoch, reason=ROLLED_BACK_REASON)
    if undo is not None:
        return Compensating(state.call_id, state.incarnation, state.epoch, reason=ROLLED_BACK_REASON)
    if isinstance(state, Escalated | Compensated | Compensating):
        return state
    # A fallback: running calls and those without an effect are not reported, and the caller handles successes.
    return Compensating(state.call_id, state.incarnation, state.epoch, reason="unknown")


def _short_id(logged: LoggedCall) -> str:
    """An expired call_id can be used again. The incarnation tells such calls apart."""
    return short_hash(f"{logged.state.call_id}@{logged.state.incarnation}")[:8]


def format_tag(logged: LoggedCall) -> str:
    return f"(call {_short_id(logged)})"


def _get_tool_name(logged: LoggedCall, tool: FencedTool | None) -> str:
    return logged.call.tool if tool is None else tool.name


def _decode_arguments(logged: LoggedCall, tool: FencedTool | None) -> dict[str, Any]:
    arguments = parse_json_object(logged.call.arguments)
    if tool is not None:
        return tool.by_name(arguments)
    return {name: value for name, value in arguments.items() if not name.startswith("@")}  # "@" keys are metadata


def format_redacted(logged: LoggedCall, tool: FencedTool | None) -> str:
    return format_redacted_call(_get_tool_name(logged, tool), _decode_arguments(logged, tool))


def format_unredacted(logged: LoggedCall, tool: FencedTool | None) -> str:
    arguments = json.dumps(_decode_arguments(logged, tool), ensure_ascii=False)
    return f"{_get_tool_name(logged, tool)}({ellipsize(arguments, _MAX_ARGUMENT_CHARS)})"


# ---- the lines of a note ---------------------------------------------------------------------------------------------
# Format the lines of a *note*, text that tells the model about a call: "book(seat=12, name=…) was done."
#
# A note may be appended to a user message. So it never includes strings from a tool's arguments or result, which could
# carry a prompt injection.

DO_NOT_REPEAT = " Do not repeat it."
_SAFE_ID = re.compile(r"[\w.:-]{1,64}", re.ASCII)
_SAFE_NAME = re.compile(r"[A-Za-z_]\w{0,29}", re.ASCII)
_MAX_ARGUMENTS = 12


def format_redacted_call(tool: str, arguments: Mapping[str, Any]) -> str:
    """Format a call as `book(seat=12, name=…)`, showing only numbers, booleans and null."""
    parts = [f"{name}={_redact(value)}" for name, value in arguments.items() if _SAFE_NAME.fullmatch(name)]
    parts = parts[:_MAX_ARGUMENTS]
    if len(parts) < len(arguments):
        parts.append("…")
    return f"{tool}({', '.join(parts)})"


def _redact(value: Any) -> str:
    if value is None or isinstance(value, int | float):
        return json.dumps(value)
    return "…"


def prefix_call_reference(
    tool_call_id: str | None, sentence: str, calls: Sequence[tuple[str, str]] = (), logged_tools: Sequence[str] = ()
) -> str:
    """Prefix a note line with the id and position of the call it refers to, where known.

    Many models never see tool_call_ids, hence the position ("your 2nd-to-last call of book"). It counts from the end
    because trimming drops the oldest calls. `calls` has the (id, tool) of each call before the note.
    `logged_tools` has the tool of each call with this id in the log, including those that the history lacks.
    """
    if tool_call_id is None or not _SAFE_ID.fullmatch(tool_call_id):
        return sentence
    tools = [tool for other_id, tool in calls if other_id == tool_call_id]
    if len(logged_tools) > 1 or len({*logged_tools, *tools}) > 1:
        return f"One of several tool calls with the id {tool_call_id}, possibly one that is not shown: {sentence}"
    if len(tools) != 1 or not _SAFE_ID.fullmatch(tools[0]):
        return f"Tool call {tool_call_id}: {sentence}"
    newest_first = [other_id for other_id, tool in reversed(calls) if tool == tools[0]]
    position = _format_position(newest_first.index(tool_call_id) + 1)
    return f"Tool call {tool_call_id}, your {position} call of {tools[0]} before this note: {sentence}"


def _format_position(from_end: int) -> str:
    if from_end == 1:
        return "last"
    suffix = "th" if from_end % 100 in (11, 12, 13) else {1: "st", 2: "nd", 3: "rd"}.get(from_end % 10, "th")
    return f"{from_end}{suffix}-to-last"


def format_earlier_turn_line(sentence: str) -> str:
    """Reword a line for a call from an earlier turn. Repeating is allowed, as the user may now want a second call."""
    return f"Of an earlier turn, before the user's newest message: {sentence.replace(DO_NOT_REPEAT, '')}"


def format_earlier_attempt_line(tool_call_id: str | None, sentence: str) -> str:
    """Reword a line for a call that was made before the user's latest message was resent."""
    line = f"This message was sent before, and has led to this one call: {sentence}"
    return prefix_call_reference(tool_call_id, line)

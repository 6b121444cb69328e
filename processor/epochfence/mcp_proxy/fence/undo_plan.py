"""Builds the request that undoes a call, or raises `NeedsPersonError` to escalate it to an operator.

For `write_file`, the config's `before` tool might be `read_file`, which captures the old state. If its response matches
`before_absent`, the file is new and `undo_new` deletes it. Otherwise `undo` writes `$.before.text` back.

The daemon and `mcp probe` share this module, so a probe tests exactly the undo that the daemon would send.
"""

import json
from contextlib import suppress
from typing import Any, NamedTuple

from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence.server_errors import EXCERPT_CHARACTERS, error_of, never_ran
from epochfence.mcp_proxy.fence.server_wording import NOTICE_CHARACTERS
from epochfence.mcp_proxy.fence.server_wording import says_nothing_is_there as says_nothing_is_there
from epochfence.mcp_proxy.json_paths import MISSING, fill, paths_in, steps_of, text_of, uses
from epochfence.mcp_proxy.patterns import matches
from epochfence.mcp_proxy.transport.messages import ServerAnswer
from epochfence.mcp_proxy.transport.session import ServerGoneError, Session, SignInNeededError
from epochfence.mcp_proxy.transport.tasks import call_to_the_end

Values = dict[str, Any]
"""The data that JSON paths can refer to: `arguments`, `meta`, `result`, and `before` (or `before_error`)."""

_FAILED = r"(?i)\A\s*(error|failed|cannot|could not)\b"
"""Many servers report errors as successful results."""


class ToolRequest(NamedTuple):
    tool: str
    arguments: dict[str, Any]


class NeedsPersonError(Exception):
    """No safe undo is known for the call. The message gives the reason."""


def values_of_request(tool: ToolConfig, arguments: dict[str, Any], meta: dict[str, Any]) -> Values:
    """Select the request data to log. `_meta` may hold secrets, so only keys that the config uses are kept."""
    values: Values = {"arguments": arguments}
    paths = paths_in([template for key, (_, template) in tool.calls.items() if key != "before"])
    # `$.meta.user` yields ("user",). A bare `$.meta` yields (), and selects every key.
    used_names = [steps[1:2] for steps in map(steps_of, paths) if steps[0] == "meta"]
    if used_names:
        values["meta"] = {name: value for name, value in meta.items() if (name,) in used_names or () in used_names}
    return values


async def old_state(session: Session, tool: ToolConfig, arguments: dict[str, Any], meta: dict[str, Any]) -> Values:
    """Call the `before` tool to read what the call will overwrite. Return `{}` if it cannot be called."""
    before_arguments = fill(tool.before_arguments, {"arguments": arguments, "meta": meta})
    if tool.before is not None and before_arguments is not MISSING:
        # The call itself will hit the same error, and report it to the client.
        with suppress(ServerGoneError, SignInNeededError):
            return read_values(await call_to_the_end(session, tool.before, before_arguments))
    return {}


async def values_before(session: Session, tool: ToolConfig, arguments: dict[str, Any]) -> Values:
    """Return the arguments and the old state for a call without `_meta`."""
    return values_of_request(tool, arguments, {}) | await old_state(session, tool, arguments, {})


def read_values(answer: ServerAnswer) -> Values:
    """Return `{"before": ...}`, `{"before_error": ...}`, or `{}` if the tool produced neither."""
    error = error_of(answer)
    if never_ran(answer) or answer.is_lost or answer.result.get("resultType") == "input_required":
        return {}
    if error is None:
        return {"before": answer.result}
    return {"before_error": error}


def was_absent(tool: ToolConfig, values: Values) -> bool:
    """Whether the `before` tool reported that the object did not exist."""
    if "before" in values:
        return matches(tool.before_absent, text_of(values["before"]), whole=True)
    return "before_error" in values and matches(tool.before_absent, values["before_error"])


def undo_request(tool: ToolConfig, values: Values) -> ToolRequest | None:
    """Return the undo request, or None if the result shows that nothing was created. Raises NeedsPersonError."""
    name, template = undo_for(tool, values)
    is_answered = "result" in values and matches(tool.needs_answer, text_of(values["result"]))
    if tool.needs_answer is not None and not is_answered:
        raise NeedsPersonError(f"{name} may run only after a successful answer, and there is none")
    is_from_arguments_alone = tool.before is None and not tool.needs_result
    if is_from_arguments_alone and matches(f"{_FAILED}|already exists", text_of(values.get("result", {}))):
        raise NeedsPersonError(f"the answer reads like a refusal, so {name} could remove what was there before")
    arguments = fill(template, values)
    if arguments is MISSING:
        raise NeedsPersonError(f"{name} needs a value that the call did not return")
    from_answer = [fill(path, values) for path in paths_in(template) if steps_of(path)[0] == "result"]
    if from_answer and all(value == [] for value in from_answer):
        return None  # some tools take an empty list for "all"
    return ToolRequest(name, arguments)


def undo_for(tool: ToolConfig, values: Values) -> tuple[str, dict[str, Any]]:
    """Choose `undo` or `undo_new`, and return its tool name and argument template. Raises NeedsPersonError."""
    _require_known_switches(tool, values.get("arguments", {}))
    is_new = was_absent(tool, values)
    if is_new and tool.undo_new is not None:
        return tool.undo_new, tool.undo_new_arguments
    if tool.undo is None:
        if tool.undo_new:
            raise NeedsPersonError(f"{tool.undo_new} could remove what was there before the call")
        raise NeedsPersonError("no tool undoes it: a person must look")
    given = [name for name, value in values.get("arguments", {}).items() if value is not None and value is not False]
    if tool.undo_covers is not None and (uncovered := [name for name in given if name not in tool.undo_covers]):
        raise NeedsPersonError(f"{tool.undo} is not known to undo a call with {uncovered[0]!r}")
    if uses(tool.undo_arguments, "before"):
        if is_new:
            raise NeedsPersonError("there was nothing to write back, and the config has no `undo_new`")
        if tool.before_absent is None and "before" in values and says_nothing_is_there(text_of(values["before"])):
            raise NeedsPersonError(f"{tool.before} seems to have found nothing, and the config has no `before_absent`")
        old_text = text_of(values.get("before", {}))
        # U+FFFD indicates lossy decoding, so writing the text back would corrupt the data.
        if "\ufffd" in old_text or (len(old_text) <= NOTICE_CHARACTERS and matches(_FAILED, old_text)):
            raise NeedsPersonError(f"{tool.before} could not read the old content")
    return tool.undo, tool.undo_arguments


def _require_known_switches(tool: ToolConfig, arguments: dict[str, Any]) -> None:
    for key, wanted in tool.undo_only_if.items():
        name = key.removesuffix("?")
        given = arguments.get(name)
        may_be_left_out = key != name
        if given != wanted and not (given is None and may_be_left_out):
            raise NeedsPersonError(f"its undo is only known for calls with {name} = {json.dumps(wanted)}")


def failure_of_undo(tool: ToolConfig, answer: ServerAnswer) -> str | None:
    """Return the undo's error message, or None if the effect was removed or was already absent."""
    error = error_of(answer)
    # "404 Not Found" and "Tool x not found" must not be mistaken for the tool's own "not found".
    if never_ran(answer) or answer.is_lost:
        return error
    if answer.result.get("resultType") == "input_required":
        return "it asks for input, and no client is there to give it"
    if error is None and matches(tool.undo_failed or _FAILED, text_of(answer.result), if_slow=True):
        error = text_of(answer.result)[:EXCERPT_CHARACTERS]
    if error is not None and matches(tool.absent, error):
        return None
    return error


def reading_after_undo(tool: ToolConfig, values: Values) -> ToolRequest | None:
    """Return the `before` request that verifies an undo, or None. Interpreting it requires `before_absent`."""
    before_arguments = fill(tool.before_arguments, values)
    if tool.before is None or tool.before_absent is None or before_arguments is MISSING:
        return None
    return ToolRequest(tool.before, before_arguments)


def may_be_a_notice(tool: ToolConfig, values: Values) -> bool:
    """Whether the old value that the undo would write back could really be the server's not-found message."""
    is_unguarded = tool.before_absent is None and uses(tool.undo_arguments, "before") and "before" in values
    return is_unguarded and len(text_of(values["before"])) <= NOTICE_CHARACTERS


def is_restored(tool: ToolConfig, values: Values, reading: ServerAnswer) -> bool | None:
    """Whether the `before` response read after an undo shows the old state. None if it is inconclusive."""
    values_now = read_values(reading)
    if "before" not in values_now and not was_absent(tool, values_now):
        return None
    if was_absent(tool, values):
        return was_absent(tool, values_now)
    if not uses(tool.undo_arguments, "before"):
        return None
    # Compare only the parts of the state that the undo writes back.
    of_the_call = {name: value for name, value in values.items() if name != "before"}
    return bool(fill(tool.undo_arguments, of_the_call | values_now) == fill(tool.undo_arguments, values))

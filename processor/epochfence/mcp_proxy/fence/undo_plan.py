"""Builds the MCP request that undoes a tool call, from the tool's table in the user's config (`ToolConfig`).

    [tools.write_file]
    before = "read_file"            # reads the old state
    before_absent = "not found"     # if its response matches this pattern, the file is new
    undo_new = "delete_file"        # undoes the call if the file is new
    undo = "write_file"             # otherwise writes `$.before.text` back

A wrong undo destroys data, so every doubtful case raises `NeedsPersonError`, which escalates to an operator.

The proxy calls these in order. `mcp probe` shares them, so that it tests exactly the undo that the proxy would send.

1. Before the call, `build_request_values` and `fetch_old_state` collect what an undo will need.
   After it, `digest_state` records what the call has written, so that `has_later_edit` can spare another's change.
2. `build_undo_request` chooses the undo tool and fills in its arguments.
3. `get_undo_error` interprets the undo's response.
4. `build_verification_request` and `is_restored` check the state afterwards.
"""

import hashlib
import json
from contextlib import suppress
from typing import Any, NamedTuple

from epochfence.clients.tool_errors import error_texts
from epochfence.clients.tool_errors.returned_errors import is_transient_error_result
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence.not_found_patterns import MAX_STATUS_MESSAGE_CHARS, looks_like_not_found
from epochfence.mcp_proxy.fence.server_errors import (
    MAX_EXCERPT_CHARS,
    apply_failed,
    get_answer_text,
    get_error_text,
    is_protocol_error,
    is_round,
    is_transport_error,
    is_unanswered,
)
from epochfence.mcp_proxy.json_paths import (
    MISSING,
    fill_template,
    get_result_text,
    is_optional,
    iter_paths,
    parse_path,
    uses_root,
)
from epochfence.mcp_proxy.patterns import matches
from epochfence.mcp_proxy.transport.messages import ServerResponse
from epochfence.mcp_proxy.transport.session import ServerGoneError, Session, SignInNeededError
from epochfence.mcp_proxy.transport.tasks import call_tool_and_wait

CallValues = dict[str, Any]
"""The data that JSON paths can refer to: `arguments`, `meta`, `result`, and `before` (or `before_error`)."""
AFTER_KEY = "epochfence/after"
"""In a logged result: the `digest_state` right after the call. Clients never get it."""


class ToolRequest(NamedTuple):
    tool: str
    arguments: dict[str, Any]


class NeedsPersonError(Exception):
    """No safe undo is known for the call. The message gives the reason."""


def build_request_values(tool: ToolConfig, arguments: dict[str, Any], meta: dict[str, Any]) -> CallValues:
    """Select the request data to log. `_meta` may hold secrets, so only keys that the config uses are kept."""
    values: CallValues = {"arguments": arguments}
    paths = iter_paths([template for role, (_name, template) in tool.helper_calls.items() if role != "before"])
    meta_paths = [segments for segments in map(parse_path, paths) if segments[0] == "meta"]
    if ("meta",) in meta_paths:  # a bare `$.meta` selects every key
        values["meta"] = dict(meta)
    elif meta_paths:
        used_keys = {segments[1] for segments in meta_paths}
        values["meta"] = {name: value for name, value in meta.items() if name in used_keys}
    return values


async def fetch_old_state(
    session: Session, tool: ToolConfig, arguments: dict[str, Any], meta: dict[str, Any]
) -> CallValues:
    """Call the `before` tool to read what the call will overwrite. Return `{}` if it cannot be called."""
    before_arguments = fill_template(tool.before_arguments, {"arguments": arguments, "meta": meta})
    if tool.before is not None and before_arguments is not MISSING:
        # The call itself will hit the same error, and report it to the client.
        with suppress(ServerGoneError, SignInNeededError):
            return parse_before_response(tool, await call_tool_and_wait(session, tool.before, before_arguments))
    return {}


async def fetch_pre_call_values(session: Session, tool: ToolConfig, arguments: dict[str, Any]) -> CallValues:
    """Do all of step 1, for `mcp probe`."""
    return build_request_values(tool, arguments, meta={}) | await fetch_old_state(session, tool, arguments, meta={})


def parse_before_response(tool: ToolConfig, response: ServerResponse) -> CallValues:
    error = get_error_text(response)
    if is_protocol_error(response) or response.is_lost or is_round(response):
        return {}
    checked = apply_failed(response, tool, tool.before)
    if error_texts.reports_gateway_error(get_error_text(checked) or ""):
        return {}
    if error is not None:
        return {"before_error": error}
    values = {"before": response.result}
    if checked.is_declared_error and not was_absent(tool, values):
        return {}  # not `before_error`, of which a part may match: a stored text can contain "Error: not found"
    return values


def was_absent(tool: ToolConfig, values: CallValues) -> bool:
    if "before" in values:
        return matches(tool.before_absent, get_result_text(values["before"]), fullmatch=True)
    return "before_error" in values and matches(tool.before_absent, values["before_error"])


def build_undo_request(tool: ToolConfig, values: CallValues) -> ToolRequest | None:
    """Return the undo request, or None if the result shows that nothing was created. Raises NeedsPersonError."""
    undo_tool, template = select_undo(tool, values)
    if tool.needs_deferred and "result" in values:
        raise NeedsPersonError("`settle_s` needs deferred = true if an effect can follow the answer, or else false")
    if tool.needs_answer is not None:
        has_succeeded = "result" in values and matches(tool.needs_answer, get_result_text(values["result"]))
        if not has_succeeded:
            raise NeedsPersonError(f"{undo_tool} may run only after a successful answer, and there is none")
    if _is_undone_by_arguments(tool) and _reads_like_refusal(get_result_text(values.get("result", {}))):
        raise NeedsPersonError(f"the answer reads like a refusal, so {undo_tool} could remove an older object")
    arguments = fill_template(template, values)
    if arguments is MISSING:
        raise NeedsPersonError(f"{undo_tool} needs a value that the call did not return")
    result_values = [fill_template(path, values) for path in iter_paths(template) if parse_path(path)[0] == "result"]
    if result_values and all(value == [] for value in result_values):
        return None  # some tools treat an empty list as "all"
    return ToolRequest(undo_tool, arguments)


def _is_undone_by_arguments(tool: ToolConfig) -> bool:
    return tool.before is None and not tool.needs_result


def _reads_like_refusal(text: str) -> bool:
    return error_texts.begins_like_failure(text) or error_texts.reports_conflict(text)


def may_be_refusal(tool: ToolConfig, response: ServerResponse, arguments: dict[str, Any]) -> bool:
    """Whether an error in doubt may mean that the call did nothing, so that an undo or lookup hits an older object.

    That is every error of the tool itself, unless `doubtful` declares it equal to a lost answer.
    """
    error = get_error_text(response)
    if error is None or is_transport_error(response) or is_unanswered(response) or not tool.acts_on_errors:
        return False
    if response.is_suspected_error or not matches(tool.doubtful, error):
        return True
    return tool.before is None and error_texts.reports_conflict(error, arguments)


def select_undo(tool: ToolConfig, values: CallValues) -> tuple[str, dict[str, Any]]:
    """Choose `undo` or `undo_new`, and return its tool name and argument template. Raises NeedsPersonError."""
    arguments = values.get("arguments", {})
    _validate_undo_only_if(tool, arguments)
    is_new = was_absent(tool, values)
    if is_new and tool.undo_new is not None:
        return tool.undo_new, tool.undo_new_arguments
    if tool.undo is None:
        if tool.undo_new:
            raise NeedsPersonError(f"{tool.undo_new} could remove what was there before the call")
        raise NeedsPersonError("no tool undoes it: a person must look")
    # `undo_covers` lists the arguments that the undo can reverse. Another one, such as `overwrite`, may do more.
    passed_names = [name for name, value in arguments.items() if value is not None and value is not False]
    if tool.undo_covers is not None and (uncovered := [name for name in passed_names if name not in tool.undo_covers]):
        raise NeedsPersonError(f"{tool.undo} is not known to undo a call with {uncovered[0]!r}")
    if tool.writes_back:
        if is_new:
            raise NeedsPersonError("there was nothing to write back, and the config has no `undo_new`")
        _require_real_old_content(tool, values)
        for path in iter_paths(tool.undo_arguments):
            if "before" not in values and uses_root(path, "before") and not is_optional(path):
                raise NeedsPersonError(f"{tool.before} has failed, and {path} has no value")
    return tool.undo, tool.undo_arguments


def _require_real_old_content(tool: ToolConfig, values: CallValues) -> None:
    """Never write back an error message as if it were data, nor text that was decoded lossily (U+FFFD)."""
    old_text = get_result_text(values.get("before", {}))
    if tool.before_absent is None and "before" in values and looks_like_not_found(old_text):
        raise NeedsPersonError(f"{tool.before} seems to have found nothing, and the config has no `before_absent`")
    is_short = len(old_text) <= MAX_STATUS_MESSAGE_CHARS
    is_failure = is_short and (error_texts.begins_like_failure(old_text) or is_transient_error_result(old_text))
    if "\ufffd" in old_text or is_failure:
        raise NeedsPersonError(f"{tool.before} could not read the old content")


def _validate_undo_only_if(tool: ToolConfig, arguments: dict[str, Any]) -> None:
    """Require arguments such as `{mode = "create", "dry_run?" = false}`. One with `?` may also be omitted."""
    for key, expected in tool.undo_only_if.items():
        name = key.removesuffix("?")
        actual = arguments.get(name)
        is_optional = key.endswith("?")
        if actual != expected and not (actual is None and is_optional):
            raise NeedsPersonError(f"its undo is only known for calls with {name} = {json.dumps(expected)}")


def get_undo_error(tool: ToolConfig, request: ToolRequest, response: ServerResponse) -> str | None:
    """Return the undo's error message, or None if the effect was removed or was already absent."""
    error = get_error_text(apply_failed(response, tool, request.tool))
    # "404 Not Found" and "Tool x not found" must not be mistaken for the tool's own "not found".
    if is_protocol_error(response) or response.is_lost:
        return error
    if is_round(response):
        return "it asks for input, and no client is there to give it"
    if error is None and _reports_failed_undo(tool, request, response):
        error = get_answer_text(response)[:MAX_EXCERPT_CHARS]
    if error is None or error_texts.reports_gateway_error(error, request.arguments):
        return error
    return None if matches(tool.absent, error) else error  # `absent` matches "nothing to undo"


def _reports_failed_undo(tool: ToolConfig, request: ToolRequest, response: ServerResponse) -> bool:
    """Judge an ordinary answer of the undo."""
    text = get_result_text(response.result)
    if is_transient_error_result(get_answer_text(response), request.arguments):
        return True
    return matches(tool.undo_failed, text, if_slow=True) if tool.undo_failed else error_texts.begins_like_failure(text)


def build_verification_request(tool: ToolConfig, values: CallValues) -> ToolRequest | None:
    """Return the `before` request that verifies an undo, or None. Interpreting it requires `before_absent`."""
    before_arguments = fill_template(tool.before_arguments, values)
    if tool.before is None or tool.before_absent is None or before_arguments is MISSING:
        return None
    return ToolRequest(tool.before, before_arguments)


def may_restore_not_found_text(tool: ToolConfig, values: CallValues) -> bool:
    """Whether the old value that the undo would write back could really be the server's not-found message."""
    is_unguarded = tool.before_absent is None and tool.writes_back and "before" in values
    return is_unguarded and len(get_result_text(values["before"])) <= MAX_STATUS_MESSAGE_CHARS


def is_restored(tool: ToolConfig, values: CallValues, response: ServerResponse) -> bool | None:
    """Whether the `before` response read after an undo shows the old state. None if it is inconclusive."""
    current_values = parse_before_response(tool, response)
    if "before" not in current_values and not was_absent(tool, current_values):
        return None
    if was_absent(tool, values):
        return was_absent(tool, current_values)
    if not tool.writes_back:
        return None
    # Compare only the parts of the state that the undo writes back.
    call_values = {name: value for name, value in values.items() if name != "before"}
    current_arguments = fill_template(tool.undo_arguments, call_values | current_values)
    return bool(current_arguments == fill_template(tool.undo_arguments, values))


def needs_recheck(tool: ToolConfig) -> bool:
    """A deferred tool's write is not yet visible when it answers."""
    return tool.writes_back and tool.recheck and not tool.deferred


def digest_state(tool: ToolConfig, state: CallValues) -> str | None:
    """Hash the parts of an answer of `before` that the undo writes back. None if the read has failed."""
    if was_absent(tool, state):
        return "absent"
    if "before" not in state:
        return None
    parts = [fill_template(path, state) for path in iter_paths(tool.undo_arguments) if uses_root(path, "before")]
    return hashlib.sha256(json.dumps(parts, sort_keys=True, default=repr).encode()).hexdigest()[:32]


def has_later_edit(tool: ToolConfig, values: CallValues, current_digest: str) -> bool:
    """Whether the state is neither what the call found nor what it left."""
    return current_digest not in (digest_state(tool, values), values["result"][AFTER_KEY])

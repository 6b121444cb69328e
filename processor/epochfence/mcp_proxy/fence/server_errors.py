"""Classifies an MCP server's errors: did the call certainly do nothing, or is its effect in doubt?

"Unknown tool" proves that nothing ran. After "Request timed out" the tool may still take effect, so the call must be
undone or checked. These are all the proofs:

    no effect   the proxy never sent the request, or the HTTP server refused it      `ServerResponse.never_ran`
                the server's SDK rejected it before it started this tool             `was_rejected_before_start`
                the config's author says so, with `refused` or `harmless`            `had_no_effect`
    done        the server's final answer is a result that is not marked as an error `get_error_text`

Every other answer leaves the call in doubt. If the tool's key, undo or lookup depends on it, the call is escalated. For
all other tools, that would page an operator for each typo. So their errors are *plain* unless they name a fault such as
a timeout: the call is closed with an unknown effect. Words thus decide who is paged, and prove nothing.

An error is *flagged* if it is a JSON-RPC error or has `isError`. Some servers return errors as *ordinary* answers
instead. `apply_failed` marks those that the config declares, and must see a response before the other functions do.
"""

import json
import re

from epochfence.clients.tool_errors.error_texts import reports_doubt, reports_not_found
from epochfence.clients.tool_errors.returned_errors import ErrorResult, read_error_result
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.json_paths import get_result_text
from epochfence.mcp_proxy.patterns import matches
from epochfence.mcp_proxy.transport.messages import ServerResponse, get_object

MAX_EXCERPT_CHARS = 1_000
_SDK_REJECTION = re.compile(
    # The MCP SDKs' messages for invalid arguments and unknown tools. The error code alone proves nothing, because
    # servers also use it when a tool ran and returned an invalid result. Each group captures a tool name.
    r"(?:MCP error -\d+: )?(?:(?:Input validation error: )?Invalid arguments for tool ([^\s:]+)"
    r"|Input validation error: |Unknown tool: '?([^\s']+)"
    r"|Error executing tool (\S+): \d+ validation errors? for \w*Arguments\b)"
    r"|MCP error -32602: Tool (.+) (?:not found|disabled)$"
)
_TRANSPORT_REJECTION_CODES = (-32020, -32022)
"""Wrong header and unsupported version. A server checks both before it looks for the tool."""
_PROTOCOL_ERROR = re.compile(r"MCP error -(32700|32600|3202[012]|32042): ")
"""Also parse error, invalid request, missing capability and sign-in required. The SDKs raise those in running tools."""
INPUT_REQUIRED = "input_required"
"""The `resultType` of a round (see `rounds.py`), and its text when it is matched like an error."""
_UPSTREAM_TRANSPORT_ERROR = re.compile(
    # A server may itself proxy another MCP server, and pass on these errors from its SDK client.
    r"(MCP error -\d+: )?(Connection closed|Request timed out|Maximum total timeout exceeded|Timed out while waiting"
    r"|Server returned an error response|Error POSTing to endpoint|fetch failed)"
)
_USUAL_FAILED_PATTERNS = (
    r'^\{\s*"status": ?("error"|[45]\d\d)',
    r'^\{\s*"(error": ?("[^"]|\{|true)|(ok|success)": ?false)',
    r"(?i)^\W*((\w+ ){0,2}error|failed|unable to)\b",
)


def apply_failed(response: ServerResponse, tool: ToolConfig, helper: str | None = None) -> ServerResponse:
    """Mark an ordinary answer as an error if `failed` matches. `helper` names its undo, lookup or `before`.

    A helper has also failed if its own table's `refused` matches, unless it has only found nothing. Without `failed`,
    the tool's own answer is marked if it looks like an error, which can only lead to an operator.
    """
    if helper is None and tool.failed is None and tool.acts_on_errors and find_undeclared_error(response):
        return response._replace(is_suspected_error=True)
    table = tool.get_helper_table(helper) if helper else None
    patterns = {tool.failed, table.failed if table else None} - {None}
    if not (patterns or table) or get_error_text(response) is not None:
        return response
    text = get_answer_text(response)
    if table is not None and table.refused and not reports_not_found(text):
        patterns.add(table.refused)
    return response._replace(is_declared_error=any(matches(pattern, text, if_slow=True) for pattern in patterns))


def get_answer_text(response: ServerResponse) -> str:
    """Return the result's texts, or else its structured content as JSON."""
    text = get_result_text(response.result)
    data = response.result.get("structuredContent")
    return text if text or data is None else json.dumps(data, ensure_ascii=False)


def find_undeclared_error(response: ServerResponse) -> ErrorResult | None:
    """Return the error that an answer seems to report, although neither the server nor `failed` says so."""
    return read_error_result(get_answer_text(response)) if get_error_text(response) is None else None


def suggest_failed(response: ServerResponse) -> str:
    """Return a config line that matches errors like this one. It repeats no data of the answer."""
    text = get_answer_text(response)
    pattern = next((pattern for pattern in _USUAL_FAILED_PATTERNS if re.search(pattern, text)), "PATTERN")
    return f"failed = '{pattern}'"


def advise_failed(response: ServerResponse) -> str:
    return f"add {suggest_failed(response)} to [server] if it is an error, and otherwise failed = false"


def get_error_text(response: ServerResponse) -> str | None:
    """Return the truncated error message, or None if the call succeeded."""
    error = _get_full_error_text(response)
    return None if error is None else error[:MAX_EXCERPT_CHARS]


def _get_full_error_text(response: ServerResponse) -> str | None:
    error = response.message.get("error")
    if error is not None:
        return str(error.get("message") if isinstance(error, dict) else error)
    if not isinstance(response.message.get("result"), dict):
        return "the server's answer has no result"
    if (result_type := response.result.get("resultType") or "complete") != "complete":
        return str(result_type)
    is_error = response.result.get("isError") or response.is_declared_error or response.is_suspected_error
    return get_answer_text(response) if is_error else None


def is_backend_fault(response: ServerResponse, arguments: object = None) -> bool:
    """Whether the error names a timeout, a broken connection or a 5xx. Text that echoes `arguments` is ignored."""
    return reports_doubt(_get_full_error_text(response) or "", arguments)


def may_still_take_effect(failure: ServerResponse, tool: ToolConfig, arguments: object) -> bool:
    """Whether the backend may carry out a request even after this error, flagged or not."""
    text = _get_full_error_text(failure) or get_answer_text(failure)
    if "error" in failure.message or failure.is_lost or failure.is_declared_error or failure.is_suspected_error:
        return True
    # `doubtful` is the user's regex for such errors. If it is too slow to evaluate, assume that it matches.
    return matches(tool.doubtful, get_error_text(failure) or text, if_slow=True) or reports_doubt(text, arguments)


def is_round(response: ServerResponse) -> bool:
    """Whether the server has interrupted the call, and expects the client to send it again."""
    return response.result.get("resultType") == INPUT_REQUIRED


def had_no_effect(response: ServerResponse, tool: ToolConfig, tool_name: str | None = None) -> bool:
    """Whether the response proves that the call did nothing."""
    error = get_error_text(response)
    if error is None:
        return matches(tool.refused, get_result_text(response.result))
    if response.is_suspected_error:  # `harmless` could match the words of a success
        return matches(tool.refused, get_answer_text(response))
    if response.is_declared_error and matches(tool.refused, get_answer_text(response)):
        return True
    if response.never_ran or was_rejected_before_start(response, tool_name):
        return True
    if response.is_lost or matches(tool.doubtful, error, if_slow=True):  # a regex that times out counts as a match
        return False
    return matches(tool.harmless, error)


def is_plain_error(response: ServerResponse, tool: ToolConfig, arguments: object = None) -> bool:
    """Whether an error that proves nothing is still no reason to page an operator."""
    error = get_error_text(response)
    if error is None or tool.acts_on_errors:
        return False
    if is_round(response):
        return True
    if tool.harmless is not None or response.is_declared_error or matches(tool.doubtful, error, if_slow=True):
        return False
    return not (is_transport_error(response) or is_unanswered(response) or is_backend_fault(response, arguments))


def was_rejected_before_start(response: ServerResponse, tool_name: str | None = None) -> bool:
    """Whether the server's SDK rejected the request before the tool started.

    If `tool_name` is given, SDK errors about other tools are ignored: this tool may have run and passed one on.
    """
    if get_object(response.message, "error").get("code") in _TRANSPORT_REJECTION_CODES:
        return True
    rejection = _SDK_REJECTION.match(_get_error_with_code(response))
    return rejection is not None and (tool_name is None or set(rejection.groups()) <= {None, tool_name})


def is_protocol_error(response: ServerResponse) -> bool:
    """Whether the error is about the request, so that a "not found" in it says nothing of the backend's objects."""
    has_protocol_code = _PROTOCOL_ERROR.match(_get_error_with_code(response)) is not None
    return response.never_ran or has_protocol_code or was_rejected_before_start(response)


def _get_error_with_code(response: ServerResponse) -> str:
    """Some SDKs put the code into the text, as in "MCP error -32602: …". Do that for the others too."""
    text = get_error_text(response) or ""
    error = get_object(response.message, "error")
    return f"MCP error {error.get('code')}: {text}" if error and not text.startswith("MCP error ") else text


def is_transport_error(response: ServerResponse) -> bool:
    """Whether the request or response was lost in transit, so that the tool may still be running."""
    is_passed_on = "error" in response.message and _UPSTREAM_TRANSPORT_ERROR.match(get_error_text(response) or "")
    return response.is_lost or bool(is_passed_on)


def is_unanswered(response: ServerResponse) -> bool:
    """Whether the error comes from a timeout or a cancellation on the way, so that the tool may still be running.

    A server may have timed out waiting for another MCP server. Python SDK 1.x acknowledges every cancellation at once.
    """
    error = get_object(response.message, "error")
    is_cancellation_ack = error.get("code") == 0 and error.get("message") == "Request cancelled"
    return is_cancellation_ack or "MCP error -32001: Request timed out" in (get_error_text(response) or "")

"""Classifies an MCP server's errors: did the call certainly do nothing, or is its effect in doubt?

"Unknown tool" proves that nothing ran. After "Request timed out" the tool may still take effect, so the call must be
undone or checked.
"""

import re

from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence.server_timeouts import reports_timeout
from epochfence.mcp_proxy.json_paths import text_of
from epochfence.mcp_proxy.patterns import matches
from epochfence.mcp_proxy.transport.messages import ServerAnswer

EXCERPT_CHARACTERS = 1_000
_NEVER_RAN = re.compile(
    # The MCP SDKs' messages for invalid arguments and unknown tools. The error code alone proves nothing, because
    # servers also use it when a tool ran and returned an invalid result.
    r"(?:MCP error -\d+: )?(?:Input validation error: |Invalid arguments for tool ([^\s:]+)|Unknown tool: '?([^\s']+)"
    r"|Error executing tool (\S+): \d+ validation errors? for \w*Arguments\b)"
    r"|MCP error -32602: Tool (.+) (?:not found|disabled)$"
    r"|MCP error -320(?:2[012]|42): "
)
_REFUSALS = (-32700, -32600, -32020, -32021, -32022, -32042)
"""Parse error, invalid request, wrong header, missing capability, unsupported version, and sign-in required."""
_LOST = re.compile(
    # A server may itself proxy another MCP server, and pass on these errors from its SDK client.
    r"(MCP error -\d+: )?(Connection closed|Request timed out|Maximum total timeout exceeded|Timed out while waiting"
    r"|Server returned an error response|Error POSTing to endpoint|fetch failed)"
)


def error_of(answer: ServerAnswer) -> str | None:
    """Return the truncated error message, or None if the call succeeded."""
    error = _read_error(answer)
    return None if error is None else error[:EXCERPT_CHARACTERS]


def _read_error(answer: ServerAnswer) -> str | None:
    error = answer.message.get("error")
    if error is not None:
        return str(error.get("message") if isinstance(error, dict) else error)
    return text_of(answer.result) if answer.result.get("isError") else None


def is_timeout(answer: ServerAnswer, arguments: object = None) -> bool:
    """Whether the server reports its own timeout. Text that merely echoes `arguments` is ignored."""
    return reports_timeout(_read_error(answer) or "", arguments)


def had_no_effect(answer: ServerAnswer, tool: ToolConfig, name: str | None = None, arguments: object = None) -> bool:
    """Whether the response shows that the call did nothing.

    By default, every error does except transport errors and timeouts. The tool's `doubtful` and `harmless` patterns
    override this, and `refused` recognizes failures that are reported as successes.
    """
    if answer.result.get("resultType") == "input_required":
        return True
    error = error_of(answer)
    if error is None:
        return matches(tool.refused, text_of(answer.result))
    if never_ran(answer, name):
        return True
    if answer.is_lost or matches(tool.doubtful, error, if_slow=True):
        return False
    if tool.harmless is None:
        return not is_lost(answer) and not is_timeout(answer, arguments)
    return matches(tool.harmless, error)


def never_ran(answer: ServerAnswer, name: str | None = None) -> bool:
    """Whether the transport, the protocol or the server's SDK rejected the request before the tool started.

    If `tool_name` is given, SDK errors about other tools are ignored: this tool may have run and passed one on.
    """
    text = error_of(answer) or ""
    error = answer.message.get("error")
    if isinstance(error, dict):
        if answer.never_ran or error.get("code") in _REFUSALS:
            return True
        if not text.startswith("MCP error "):  # some SDKs put the code into the text too
            text = f"MCP error {error.get('code')}: {text}"
    refused = _NEVER_RAN.match(text)
    return refused is not None and (name is None or set(refused.groups()) <= {None, name})


def is_lost(answer: ServerAnswer) -> bool:
    """Whether the request or response was lost in transit, so that the tool may still be running."""
    return answer.is_lost or ("error" in answer.message and _LOST.match(error_of(answer) or "") is not None)


def is_timeout_of_a_bridge(answer: ServerAnswer) -> bool:
    """Whether the server timed out waiting for another MCP server, whose tool may still be running."""
    return "MCP error -32001: Request timed out" in (error_of(answer) or "")

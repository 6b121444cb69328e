"""Translates a tool's config into the call runtime's timeouts and targets.

A *target* is a digest of what a call's undo would change. The runtime uses it to keep conflicting calls apart. It is
computed from the call's *body*, the JSON object that the proxy stores as the call's arguments:

- `arguments`, `meta`: from the MCP request. `meta` has only the keys that the config uses.
- `by`: the daemon that made the call.
- `request`: a unique name for the request.
- `account`, `environment`: digests of the client's account. Version 0.2.0 wrote neither.
- `before`, `before_error`: the state before the call. Stored here only if the log does not support ledgers.
"""

import hashlib
import json
from dataclasses import dataclass
from typing import Any

from epochfence.calls import Tool
from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.fence.undo_plan import CallValues
from epochfence.mcp_proxy.json_paths import MISSING, fill_template, uses_root
from epochfence.mcp_proxy.transport.session import USER_INPUT_TIMEOUT_S

_MAX_PAUSE_MS = USER_INPUT_TIMEOUT_S * 1000
FINISH_TIMEOUT_S = 24 * 3600
"""How long the runtime waits for a call with `in_doubt = "finish"` before fencing it. A later result is still kept."""


@dataclass(frozen=True, slots=True)
class PausingTool(Tool):
    """A tool whose timeout can be suspended for up to `pause_ms`, for example while the server waits for user input.

    `max_timeout_ms` includes the pause. Long pauses are rare, so it does not extend an aborted call's resource locks.
    """

    pause_ms: int = _MAX_PAUSE_MS

    @property
    def quiet_ms(self) -> int:
        """How long after its start an aborted call without an undo keeps its resources."""
        if self.finishes and self.undo is None:  # `finishes` means `in_doubt = "finish"`
            # The proxy has already waited for such a call before aborting it.
            return self.settle_ms
        return self.longest_ms - self.pause_ms + self.settle_ms  # `longest_ms` is `max_timeout_ms`

    @property
    def timeout_in_log_ms(self) -> int:
        """The timeout for the processor's watchdog. It covers the pause and the wait for a late result."""
        return max(self.longest_ms, self.quiet_ms + self.linger_ms)

    def timeouts_of(self, timeout_in_log_ms: int) -> tuple[int, int]:
        """Return a call's timeout without and with the pause, even if the config has changed since it opened."""
        if timeout_in_log_ms == self.timeout_in_log_ms:
            return self.timeout_ms, self.longest_ms
        pause_ms = FINISH_TIMEOUT_S * 1000 if timeout_in_log_ms > FINISH_TIMEOUT_S * 1000 else _MAX_PAUSE_MS
        return max(timeout_in_log_ms - pause_ms, 1), timeout_in_log_ms


def build_tool_options(server: ServerConfig, tool: ToolConfig) -> dict[str, Any]:
    """Return the timing and `in_doubt` keyword arguments for a `PausingTool`."""
    pause_ms = FINISH_TIMEOUT_S * 1000 if tool.in_doubt == "finish" else _MAX_PAUSE_MS
    return {
        "timeout_ms": max(int(tool.timeout_s * 1000), 1),
        "max_timeout_ms": int((tool.max_timeout_s or tool.timeout_s) * 1000) + pause_ms,
        "settle_ms": int(get_settle_s(server, tool) * 1000),
        "linger_ms": int(server.linger_s * 1000),  # how long an undo waits for a tool that is still running
        "pause_ms": pause_ms,
        "in_doubt": tool.in_doubt,
    }


def strip_server_name(runtime_tool_name: str) -> str:
    """Return "create_issue" for "github/create_issue"."""
    return runtime_tool_name.partition("/")[2]


def get_settle_s(server: ServerConfig, tool: ToolConfig) -> float:
    """Return how long a call without a response may still take effect."""
    return server.settle_s if tool.settle_s is None else tool.settle_s


def compute_undo_target(tool: ToolConfig, body: CallValues) -> bytes | None:
    """Hash the undo request. Return None if there is no undo, or if it depends on the tool's result.

    Calls with the same target must not run concurrently, because undoing one would remove the other's effect.
    """
    undo_tool, template = tool.calls.get("undo") or tool.calls.get("undo_new") or (None, {})
    if undo_tool is None or uses_root(template, "result"):
        return None
    request_template = {name: value for name, value in template.items() if not uses_root(value, "before")}
    return hash_normalized([undo_tool, fill_template(request_template, body), body.get("account")])


def compute_target(name: str, tool: ToolConfig, body: CallValues) -> bytes:
    """Return the undo's digest, or else the call's own. A new call waits for aborted calls with the same target."""
    return compute_undo_target(tool, body) or hash_normalized([name, body.get("arguments"), body.get("account")])


def hash_call(tool: str, arguments: dict[str, Any]) -> str:
    """Return a digest that matches only for identical calls. Python's `==` would treat `true` and 1 as equal."""
    return hashlib.sha256(json.dumps([tool, arguments], sort_keys=True).encode()).hexdigest()[:32]


def hash_normalized(value: Any) -> bytes:
    """Hash a JSON value, treating 7, 7.0 and "7" as equal because many servers accept all three."""
    return hashlib.sha256(json.dumps(_normalize(value), sort_keys=True).encode()).digest()


def _normalize(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _normalize(item) for name, item in value.items()}
    if isinstance(value, list):
        return [_normalize(item) for item in value]
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    return None if value is None or value is MISSING else str(value)

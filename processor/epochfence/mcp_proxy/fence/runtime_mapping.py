"""Translates a tool's config into what the call runtime needs: its timeouts, and which calls conflict.

Suppose two `write_file` calls are both undone by `delete_file("a.txt")`. Undoing one would remove the other's effect,
so they must not overlap. The runtime detects this by their equal *target*, a digest of the undo request.

That request is a template in the config, filled from the call's logged JSON `body`, such as its `arguments`.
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

_INPUT_PAUSE_MS = USER_INPUT_TIMEOUT_S * 1000
FINISH_TIMEOUT_S = 24 * 3600
"""How long to wait for a call that should complete, not be undone (`in_doubt = "finish"`). A later result is kept."""
_FINISH_PAUSE_MS = FINISH_TIMEOUT_S * 1000


@dataclass(frozen=True, slots=True)
class PausingTool(Tool):
    """A tool whose timeout can be suspended, for example while the server waits for user input.

    A timeline from the call's start, with a 30 s timeout that progress notifications can extend to 60 s:

          30 s  timeout_ms         the first deadline
          70 s  quiet_ms           60 s + `settle_ms` (say 10 s), for which a timed-out request may still take effect
          75 s                     `quiet_ms` + `linger_ms` (say 5 s), for which an undo waits for a late result
        1860 s  longest_ms         the latest deadline, 60 s + `pause_ms`; this property returns `max_timeout_ms`
        1860 s  timeout_in_log_ms  the later of the previous two
    """

    pause_ms: int = _INPUT_PAUSE_MS

    @property
    def quiet_ms(self) -> int:
        """How long after its start a call may still take effect.

        A call locks the resources (named data) that it writes. If aborted without an undo, it keeps them this long.
        """
        if self.in_doubt == "finish" and self.undo is None:
            return self.settle_ms  # the proxy has already waited for the call before aborting it
        unpaused_timeout_ms = self.longest_ms - self.pause_ms  # pauses are too rare to hold every lock for one
        return unpaused_timeout_ms + self.settle_ms

    @property
    def timeout_in_log_ms(self) -> int:
        """When the log's processor times the call out by itself, in case the proxy has died."""
        return max(self.longest_ms, self.quiet_ms + self.linger_ms)

    def timeouts_of(self, timeout_in_log_ms: int) -> tuple[int, int]:
        """Return a logged call's timeout without and with the pause."""
        if timeout_in_log_ms == self.timeout_in_log_ms:
            return self.timeout_ms, self.longest_ms
        # The config has changed since the call opened. Guess from the total which pause it included.
        pause_ms = _FINISH_PAUSE_MS if timeout_in_log_ms > _FINISH_PAUSE_MS else _INPUT_PAUSE_MS
        return max(timeout_in_log_ms - pause_ms, 1), timeout_in_log_ms


def build_tool_options(server: ServerConfig, tool: ToolConfig) -> dict[str, Any]:
    pause_ms = _FINISH_PAUSE_MS if tool.in_doubt == "finish" else _INPUT_PAUSE_MS
    return {
        "timeout_ms": max(int(tool.timeout_s * 1000), 1),
        "max_timeout_ms": int((tool.max_timeout_s or tool.timeout_s) * 1000) + pause_ms,
        "settle_ms": int(get_settle_s(server, tool) * 1000),
        "linger_ms": int(server.linger_s * 1000),
        "pause_ms": pause_ms,
        "in_doubt": tool.in_doubt,
    }


def strip_server_name(runtime_tool_name: str) -> str:
    """Return "create_issue" for "github/create_issue"."""
    return runtime_tool_name.partition("/")[2]


def get_settle_s(server: ServerConfig, tool: ToolConfig) -> float:
    return server.settle_s if tool.settle_s is None else tool.settle_s


def compute_undo_target(tool: ToolConfig, body: CallValues) -> bytes | None:
    """Hash the undo request. Return None if there is no undo, or if it depends on the tool's result."""
    # `undo_new` is the undo for a call that created its object.
    undo_tool, template = tool.calls.get("undo") or tool.calls.get("undo_new") or (None, {})
    if undo_tool is None or uses_root(template, "result"):
        return None
    # Skip arguments that carry the old state (`$.before`): they say what to restore, not where.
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

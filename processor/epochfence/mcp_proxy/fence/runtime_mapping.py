"""Translates a tool's config into what the call runtime needs: its timeouts, and which calls conflict.

Timeouts: a `write_file` call may run for 30 s. Suppose its server needs 5 s to settle, and the proxy lingers for 60 s:

    30 s   the call times out and is aborted
    35 s   the server has settled and gone quiet: the write can no longer land (`quiet_ms`)
    90 s   the proxy stops lingering for a late result

The 30 s are extended while the server waits for user input, or if the tool is configured to finish instead of being
undone. The log's own timeout is fixed when the call starts, so it must allow for the longest extension (`longest_ms`).

Conflicts: two `write_file` calls are both undone by `delete_file("a.txt")`. Undoing one would remove the other's
effect, so they must not overlap. The runtime detects this by comparing digests of their undo requests.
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

FINISH_TIMEOUT_S = 24 * 3600
"""The extension for a tool with `in_doubt = "finish"` rather than "undo". Even a later result is kept."""
_EXTENSION_TO_FINISH_MS = FINISH_TIMEOUT_S * 1000
_EXTENSION_FOR_INPUT_MS = USER_INPUT_TIMEOUT_S * 1000


def build_tool_options(server: ServerConfig, tool: ToolConfig) -> dict[str, Any]:
    max_extension_ms = _EXTENSION_TO_FINISH_MS if tool.in_doubt == "finish" else _EXTENSION_FOR_INPUT_MS
    max_running_ms = int((tool.max_timeout_s or tool.timeout_s) * 1000)  # progress reports renew `timeout_s` up to this
    settle_ms = int(get_max_effect_delay_s(server, tool) * 1000)
    return {
        "timeout_ms": max(int(tool.timeout_s * 1000), 1),
        "max_timeout_ms": max_running_ms + max_extension_ms,
        "max_extension_ms": max_extension_ms,
        "settle_ms": settle_ms,
        "settles_after_answer": bool(tool.deferred) and settle_ms > 0,
        "linger_ms": int(server.linger_s * 1000),
        "in_doubt": tool.in_doubt,
        "allows_resend": tool.resends_key,
    }


@dataclass(frozen=True, slots=True)
class ExtendableTimeoutTool(Tool):
    """Overrides what `Tool` derives from `longest_ms` (its `max_timeout_ms`), to allow for extensions."""

    max_extension_ms: int = _EXTENSION_FOR_INPUT_MS

    @property
    def quiet_ms(self) -> int:
        """How long after its start a call may take effect. If aborted without an undo, it keeps its locks this long."""
        if self.in_doubt == "finish" and self.undo is None:
            return self.settle_ms  # no running time: the proxy has already waited for the call before aborting it
        max_running_ms = self.longest_ms - self.max_extension_ms  # extensions are too rare to hold every lock for one
        return max_running_ms + self.settle_ms

    @property
    def timeout_in_log_ms(self) -> int:
        """When the log times the call out by itself, in case the proxy has died. A live proxy must get there first."""
        return max(self.longest_ms, self.quiet_ms + self.linger_ms)

    def timeouts_of(self, timeout_in_log_ms: int) -> tuple[int, int]:
        """Return (initial timeout, longest timeout) for a call that is recovered from the log."""
        if timeout_in_log_ms == self.timeout_in_log_ms:
            return self.timeout_ms, self.longest_ms
        # The config has changed since the call started. Guess from the total which extension it included.
        was_in_finish_mode = timeout_in_log_ms > _EXTENSION_TO_FINISH_MS
        extension_ms = _EXTENSION_TO_FINISH_MS if was_in_finish_mode else _EXTENSION_FOR_INPUT_MS
        return max(timeout_in_log_ms - extension_ms, 1), timeout_in_log_ms


def strip_server_name(runtime_tool_name: str) -> str:
    """Return "create_issue" for "github/create_issue"."""
    return runtime_tool_name.partition("/")[2]


def get_max_effect_delay_s(server: ServerConfig, tool: ToolConfig) -> float:
    """How long after its timeout a request may still take effect."""
    return server.settle_s if tool.settle_s is None else tool.settle_s


def compute_undo_digest(tool: ToolConfig, call_values: CallValues) -> bytes | None:
    """Hash the undo request for a call's arguments and account. None if there is no undo, or it needs the result."""
    # For example ("delete_file", {"path": "$.arguments.path"}). `undo_new` undoes a call that created its object.
    undo_tool, template = tool.helper_calls.get("undo") or tool.helper_calls.get("undo_new") or (None, {})
    if undo_tool is None or uses_root(template, "result"):
        return None
    # Skip arguments that carry the old state (`$.before`): they say what to restore, not where.
    request_template = {name: value for name, value in template.items() if not uses_root(value, "before")}
    return hash_normalized([undo_tool, fill_template(request_template, call_values), call_values.get("account")])


def compute_conflict_key(name: str, tool: ToolConfig, call_values: CallValues) -> bytes:
    """Return the undo's digest, or else the call's own. A new call waits for aborted calls with the same one."""
    return compute_undo_digest(tool, call_values) or hash_normalized(
        [name, call_values.get("arguments"), call_values.get("account")]
    )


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

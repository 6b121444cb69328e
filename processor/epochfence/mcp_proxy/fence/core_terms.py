"""Translates a fenced tool and its calls into the terms of the core: a Tool, and a target.

The arguments of a call in the log are a JSON object:

| field | meaning |
|---|---|
| `arguments`, `meta` | those of the request. `meta` has only the names that the config uses |
| `by` | the daemon that has made the call |
| `request` | a name for the request, unique to it |
| `account`, `environment` | digests of the client's account. Version 0.2.0 wrote neither |
| `before`, `before_error` | the old state, if the log has no ledgers. Otherwise it is in the call's ledger |
"""

import hashlib
import json
from dataclasses import dataclass
from typing import Any

from epochfence.calls import Tool
from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.fence.undo_plan import Values
from epochfence.mcp_proxy.json_paths import MISSING, fill, uses
from epochfence.mcp_proxy.transport.session import PERSON_S

_PAUSE_MS = PERSON_S * 1000
FINISH_S = 24 * 3600
"""The core waits this long for a finishing call. Then the call is fenced, and its answer is still kept."""


@dataclass(frozen=True, slots=True)
class PausingTool(Tool):
    """A tool whose clock may stop for `pause_ms`. Its `max_timeout_ms` includes that time.

    Few calls use much of the pause. So it does not count for the time in which a given-up call holds its resources.
    """

    pause_ms: int = _PAUSE_MS

    @property
    def quiet_ms(self) -> int:
        """The time from a call's start for which it holds its resources, if it is given up and has no undo.

        A call that is finished is only given up after the proxy has waited for it.
        """
        if self.finishes and self.undo is None:
            return self.settle_ms
        return self.longest_ms - self.pause_ms + self.settle_ms

    @property
    def timeout_in_log_ms(self) -> int:
        """The time of an epoch for the watchdog. It covers the pause, and the wait for a late answer."""
        return max(self.longest_ms, self.quiet_ms + self.linger_ms)

    def timeouts_of(self, timeout_in_log_ms: int) -> tuple[int, int]:
        """A call's timeout without its pause, and with it. The config may have changed since the call has opened."""
        if timeout_in_log_ms == self.timeout_in_log_ms:
            return self.timeout_ms, self.longest_ms
        pause_ms = FINISH_S * 1000 if timeout_in_log_ms > FINISH_S * 1000 else _PAUSE_MS
        return max(timeout_in_log_ms - pause_ms, 1), timeout_in_log_ms


def times_of(server: ServerConfig, tool: ToolConfig) -> dict[str, Any]:
    """The keyword arguments of a PausingTool that follow from the config's times and its `in_doubt`."""
    pause_ms = FINISH_S * 1000 if tool.in_doubt == "finish" else _PAUSE_MS
    return {
        "timeout_ms": max(int(tool.timeout_s * 1000), 1),
        "max_timeout_ms": int((tool.max_timeout_s or tool.timeout_s) * 1000) + pause_ms,
        "settle_ms": int(settle_s_of(server, tool) * 1000),
        "linger_ms": int(server.linger_s * 1000),
        "pause_ms": pause_ms,
        "in_doubt": tool.in_doubt,
    }


def settle_s_of(server: ServerConfig, tool: ToolConfig) -> float:
    """The time in which a call without an answer may still take effect."""
    return server.settle_s if tool.settle_s is None else tool.settle_s


def undo_target(tool: ToolConfig, body: Values) -> bytes | None:
    """A digest of the undo and its arguments. None if there is no undo, or if it is made from the tool's answer.

    Two calls with the same target do not run at the same time, because the undo of one would remove the effect of the
    other.
    """
    undo, template = tool.calls.get("undo") or tool.calls.get("undo_new") or (None, {})
    if undo is None or uses(template, "result"):
        return None
    known = {name: value for name, value in template.items() if not uses(value, "before")}
    return digest_of([undo, fill(known, body), body.get("account")])


def target_of(name: str, tool: ToolConfig, body: Values) -> bytes:
    """The digest by which a call waits for a given-up call: the digest of its undo, or else of its arguments."""
    return undo_target(tool, body) or digest_of([name, body.get("arguments"), body.get("account")])


def call_digest(tool: str, arguments: dict[str, Any]) -> str:
    """A text that is equal only for equal calls. Python's own comparison would take `true` for 1."""
    return hashlib.sha256(json.dumps([tool, arguments], sort_keys=True).encode()).hexdigest()[:32]


def digest_of(value: Any) -> bytes:
    """The digest of a JSON value. Numbers and their texts are equal here, because many servers take both."""
    return hashlib.sha256(json.dumps(_plain(value), sort_keys=True).encode()).digest()


def _plain(value: Any) -> Any:
    """A JSON value with each number and switch as a text, so that 7, 7.0 and "7" are equal. MISSING becomes None."""
    if isinstance(value, dict):
        return {name: _plain(part) for name, part in value.items()}
    if isinstance(value, list):
        return [_plain(part) for part in value]
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    if value is None or value is MISSING:
        return None
    return str(value)

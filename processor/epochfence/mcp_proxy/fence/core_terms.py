"""Translates a fenced tool and its calls into the terms of the core: a Tool, a target and resources.

The arguments of a call in the log are a JSON object:

| field | meaning |
|---|---|
| `arguments`, `meta` | those of the request. `meta` has only the names that the config uses |
| `by` | the keeper that has made the call |
| `request` | a name for the request, unique to it |
| `account`, `environment` | see `Account`. Version 0.2.0 wrote neither |
| `before`, `before_error` | the old state, if the log has no ledgers. Otherwise it is in the call's ledger |
"""

import hashlib
import json
from dataclasses import dataclass
from typing import Any

from epochfence.calls import Tool
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence.undo_plan import Values
from epochfence.mcp_proxy.paths import MISSING, fill, uses
from epochfence.mcp_proxy.transport.session import PERSON_S

PAUSE_MS = PERSON_S * 1000


@dataclass(frozen=True, slots=True)
class PausingTool(Tool):
    """A tool whose clock may stop for PAUSE_MS. Its `max_timeout_ms` includes that time.

    Few calls are paused. So other calls on a resource do not wait that long for a call without an undo.
    """

    @property
    def quiet_ms(self) -> int:
        """See Tool."""
        return self.longest_ms - PAUSE_MS + self.settle_ms

    @property
    def timeout_in_log_ms(self) -> int:
        """See Tool."""
        return max(self.longest_ms, self.quiet_ms + self.linger_ms)

    def timeouts_of(self, timeout_in_log_ms: int) -> tuple[int, int]:
        """See Tool."""
        if timeout_in_log_ms == self.timeout_in_log_ms:
            return self.timeout_ms, self.longest_ms
        return max(timeout_in_log_ms - PAUSE_MS, 1), timeout_in_log_ms


def undo_target(tool: ToolConfig, body: Values) -> bytes | None:
    """A digest of the undo and its arguments. None if there is no undo, or if it is made from the tool's answer.

    Two calls with the same target do not run at the same time, because the undo of one would remove the effect of the
    other.
    """
    undo, template = tool.calls.get("undo") or tool.calls.get("undo_new") or (None, {})
    if undo is None or uses(template, "result"):
        return None
    known = {name: value for name, value in template.items() if not uses(value, "before")}
    return _digest([undo, fill(known, body), body.get("account")])


def target_of(name: str, tool: ToolConfig, body: Values) -> bytes:
    """See `Tool.target`. Without a target of the undo, a call waits for a given-up call with equal arguments."""
    return undo_target(tool, body) or _digest([name, body.get("arguments"), body.get("account")])


def resources_of(server: str, tool: ToolConfig, body: Values, meta: dict[str, Any]) -> list[str]:
    """The names of a call's resources in the log. Without `resource`, the thing that `before` reads is one."""
    world = {"arguments": body["arguments"], "meta": meta}
    named = []
    for template in tool.resource:
        value = fill(template, world)
        named += value if isinstance(value, list) else [value]
    if not named and tool.before is not None:
        named = [fill(tool.before_arguments, world)]
    return sorted({f"{server}/{_digest([body['account'], one]).hex()[:32]}" for one in named})


def _digest(value: Any) -> bytes:
    """Numbers and their texts are equal here, because many servers take both."""
    return hashlib.sha256(json.dumps(_plain(value), sort_keys=True).encode()).digest()


def _plain(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _plain(one) for name, one in value.items()}
    if isinstance(value, list):
        return [_plain(one) for one in value]
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    return None if value is None or value is MISSING else str(value)

"""Records which MCP tasks belong to *fenced* calls, those that the proxy guards against late results.

An MCP server may respond to a long-running call with a *task*, a handle that the client polls with `tasks/get`. For a
fenced call the proxy answers those polls itself, because it may have aborted a call that the server goes on to
complete. Requests about any other task pass through to the server.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Protocol

from epochfence.mcp_proxy.transport.messages import RpcMessage, get_object

_MAX_PASSTHROUGH_TASKS = 1_000


class FencedTask(Protocol):
    @property
    def abort(self) -> Callable[[], None]:
        """The callback that handles the client's `tasks/cancel`."""

    async def fetch_client_state(self) -> RpcMessage:
        """Return the result for the client's `tasks/get`."""


class TrackedTask(FencedTask, Protocol):
    """A fenced task that this process polls. `finished` is set when polling stops."""

    finished: asyncio.Event

    def intercept_notification(self, notification: RpcMessage) -> bool:
        """Handle a server notification about the task. Return True to withhold it from the client."""


class TaskRegistry:
    def __init__(self) -> None:
        self.fenced_by_id: dict[str, TrackedTask] = {}
        """A client may poll after reconnecting, so the proxy shares this dict among the sessions of one account."""
        self.running: set[TrackedTask] = set()  # the fenced tasks still running on this session's server
        self.passthrough_ids: deque[str] = deque(maxlen=_MAX_PASSTHROUGH_TASKS)
        """Takes precedence over `fenced_by_id`, because a restarted server may reuse the id of a fenced task."""

    def set_routing(self, task_id: str, *, is_passthrough: bool) -> None:
        if is_passthrough:
            self.passthrough_ids.append(task_id)
        elif task_id in self.passthrough_ids:
            self.passthrough_ids.remove(task_id)


def with_task_state(notification: RpcMessage, state: RpcMessage) -> RpcMessage:
    meta = get_object(get_object(notification, "params"), "_meta")
    params = {name: value for name, value in state.items() if name != "resultType"}
    if meta:
        params["_meta"] = meta
    return notification | {"params": params}

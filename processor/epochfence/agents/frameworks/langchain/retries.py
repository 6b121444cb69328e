"""Detect when LangChain middleware retries a tool, so that the retry does not repeat the tool's effects.

Suppose a tool calls the fenced function `book`, then raises, and is retried. The second `book` must count as the same
call. But retry middleware inside `FenceMiddleware` loops without returning to it. Only LangChain's `on_tool_start`
callback reveals the retry, so `track_retries` listens to that while the tool runs.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from epochfence.agents.scope.call_sites import CallScope, get_current_scope
from epochfence.errors import extra

with extra("langchain"):
    from langchain_core.callbacks import BaseCallbackHandler
    from langchain_core.tracers.context import register_configure_hook
    from langgraph.prebuilt.tool_node import ToolCallRequest


class _ToolRetryHandler(BaseCallbackHandler):
    """Gives a retry's calls the ids of the first attempt, and lets its sub-agents restore that attempt's calls."""

    run_inline = True

    def __init__(self, tool_call_id: str | None, scope: CallScope) -> None:
        self._tool_call_id = tool_call_id
        self._scope = scope
        self._has_started = False

    def on_tool_start(self, *args: Any, tool_call_id: str | None = None, **kwargs: Any) -> None:
        if tool_call_id is None or tool_call_id != self._tool_call_id:
            return
        if self._has_started:
            self._scope.numbering.reset_for_retry()
            self._scope.model_tool_calls[-1].sub_agent_call_hashes.clear()
        self._has_started = True

    def on_chat_model_start(self, *args: Any, **kwargs: Any) -> None:
        """Do nothing. Without this override, LangChain would stringify a sub-agent's messages for this handler."""


_RETRY_HANDLER: ContextVar[BaseCallbackHandler | None] = ContextVar("epochfence_tries", default=None)
register_configure_hook(_RETRY_HANDLER, inheritable=False)


@contextmanager
def track_retries(request: ToolCallRequest) -> Iterator[None]:
    scope = get_current_scope()
    assert scope is not None, "the fence is around this block"
    token = _RETRY_HANDLER.set(_ToolRetryHandler(request.tool_call["id"], scope))
    try:
        yield
    finally:
        _RETRY_HANDLER.reset(token)

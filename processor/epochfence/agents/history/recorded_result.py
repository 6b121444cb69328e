"""Make a fenced tool return a recorded result without running.

Adapters use this to send a result restored from the log through the framework's normal tool hooks.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from epochfence.agents.tool_options import FencedTool


@dataclass(frozen=True)
class RecordedResult:
    """A stub that the `@fenced` wrapper calls instead of the Fence, for one tool."""

    tool_name: str
    result: Any

    def has(self, tool: FencedTool) -> bool:
        return tool.name == self.tool_name

    async def call_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        return self.result

    def call_plain_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        return self.result


RECORDED_RESULT: ContextVar[RecordedResult | None] = ContextVar("epochfence_recorded", default=None)


@contextmanager
def replay_result(tool_name: str, result: Any) -> Iterator[None]:
    token = RECORDED_RESULT.set(RecordedResult(tool_name, result))
    try:
        yield
    finally:
        RECORDED_RESULT.reset(token)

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
class Recorded:
    """A stub that the `@fenced` wrapper calls instead of the Fence, for one tool."""

    tool: str
    answer: Any

    def has(self, tool: FencedTool) -> bool:
        return tool.name == self.tool

    async def call_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        return self.answer

    def call_plain_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        return self.answer


RECORDED: ContextVar[Recorded | None] = ContextVar("epochfence_recorded", default=None)


@contextmanager
def answering(tool: str, answer: Any) -> Iterator[None]:
    token = RECORDED.set(Recorded(tool, answer))
    try:
        yield
    finally:
        RECORDED.reset(token)

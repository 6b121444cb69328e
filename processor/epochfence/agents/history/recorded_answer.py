"""Lets a framework run a tool's hooks on a recorded answer. The fenced function returns it, and has no effect."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from epochfence.agents.tool_options import FencedTool


@dataclass(frozen=True)
class Recorded:
    """Takes the place of the fence for one tool."""

    tool: str
    answer: Any

    def has(self, tool: FencedTool) -> bool:
        """Whether the answer is this tool's."""
        return tool.name == self.tool

    async def call_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Return the answer in place of a coroutine function."""
        return self.answer

    def call_plain_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Return the answer in place of a plain function."""
        return self.answer


RECORDED: ContextVar[Recorded | None] = ContextVar("epochfence_recorded", default=None)


@contextmanager
def answering(tool: str, answer: Any) -> Iterator[None]:
    """In this block, the fenced tool with this name returns `answer` and does not run."""
    token = RECORDED.set(Recorded(tool, answer))
    try:
        yield
    finally:
        RECORDED.reset(token)

"""What an arm gives to one conversation."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence

from bench.agent_tasks.backend import Backend
from bench.agent_tasks.task import Function, Json, Tool

RETURNED_REFUSAL = "^Error: (409|422) "
"""Matches the returned errors that prove that nothing was written."""


class Session(ABC):
    """Runs the model's calls. Only `ToolLoop` needs the hooks for turns."""

    def list_own_functions(self, tools: Sequence[Tool]) -> list[Function]:
        """What the arm gives the model besides the functions of a task with these tools."""
        return []

    @abstractmethod
    async def call(self, function: Function, arguments: Json, call_id: str) -> str:
        """Return the text that the model reads. A Stop cancels this."""

    def begin_turn(self, messages: list[Json], number: int) -> None:
        return

    async def restore(self) -> None:
        return

    async def end_turn(self) -> None:
        return


OpenSession = Callable[[str, Backend], Awaitable[Session]]
"""An arm. It takes the name of a conversation, and its backend."""


def describe_error(error: Exception) -> str:
    return f"Error: {error}"


def describe_timeout(timeout_s: float) -> str:
    return f"Error: the request timed out after {timeout_s:g} s"

"""What the conversations have in common: a scripted model, and seats that a tool books."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, ClassVar, Literal
from uuid import uuid4

from epochfence.agents import Fence, Undo, this_call
from epochfence.testing import MemoryCluster, run
from epochfence.testing.adapter_scenes import Ask, Driver
from tests.support.tool_defaults import fenced_with_defaults

Reply = str | list[tuple[str, dict[str, Any]]]
"""What the model says next: a text, or calls of the tool, each with a tool_call_id and arguments."""

Retries = Literal["outside", "inside"]
"""Where the framework's own retries stand, seen from the fence."""


class Seats:
    """Who holds which seat, by the key of the call that took it. It outlives the agent."""

    def __init__(self) -> None:
        self.held: dict[str, int] = {}
        self.starts: list[int] = []
        self.undone: list[Undo] = []

    async def take(self, seat: int, wait: float, fails: bool) -> str:
        """The effect of every tool here."""
        self.starts.append(seat)
        self.held[this_call().idempotency_key] = seat
        await asyncio.sleep(wait)
        if fails:
            raise ConnectionError("reset by peer")
        return f"seat {seat} is yours"

    async def free(self, undo: Undo) -> None:
        """The undo of every tool here."""
        self.undone.append(undo)
        self.held.pop(undo.key, None)

    @property
    def taken(self) -> list[int]:
        """The seats that are held."""
        return sorted(self.held.values())

    def booking(self, **options: Any) -> Any:
        """A fenced tool without a framework's parameters. `options`: for `fenced`."""

        @fenced_with_defaults(**{"undo": self.free, "timeout": 5, **options})
        async def book(seat: int, wait: float = 0) -> str:
            """Book a seat."""
            return await self.take(seat, wait, fails=False)

        return book


def books(seat: int, tool: str = "book", **more: Any) -> Ask:
    """The model asks for a seat."""
    return Ask(tool, {"seat": seat, **more}, f"call_{seat}")


def new_turn() -> dict[str, Any]:
    """The ids of a new user message, in an application that does not say which turns it has stored."""
    return {"turn": uuid4().hex}


def on_thread(thread_id: str = "trip-7", **ids: Any) -> Any:
    """LangChain's config for a run. By default it has a new turn."""
    return {"configurable": {"thread_id": thread_id, **new_turn(), **ids}}


def in_a_fence(*tools: Any) -> Callable[[Callable[[Fence], Awaitable[None]]], None]:
    """A decorator that runs its scene at once, in virtual time and with a fence around the tools."""

    def play(scene: Callable[[Fence], Awaitable[None]]) -> None:
        async def played() -> None:
            cluster = MemoryCluster()
            async with Fence.open(tools, connection=cluster.connect(), tenant=None) as fence:
                await scene(fence)
            assert cluster.prove().holds

        run(played())

    return play


class StreamingDriver(Driver):
    """A driver whose user `says` any text. If it `streams`, `streamed` has the texts shown as the model's words."""

    def __init__(self, conversation: str) -> None:
        super().__init__(conversation)
        self.says = "please"
        self.streams = False
        self.trims_each_turn = False
        self.streamed: list[str] = []
        self.ids_of_turn: dict[str, Any] = {"turn": None}
        self.resends_next = False
        self._last_turn_by_saved: list[tuple[Any, str | None]] = []

    def begin_turn(self) -> dict[str, Any]:
        """Return the ids of a new user message, which follows the history's last."""
        if not self.resends_next:
            self.ids_of_turn = {**new_turn(), "after": self.ids_of_turn["turn"]}
        self.resends_next = False
        return self.ids_of_turn

    def remember(self, saved: Any) -> Any:
        """Note the last turn of a saved history, as an application stores it with the messages."""
        self._last_turn_by_saved.append((saved, self.ids_of_turn["turn"]))
        return saved

    def go_back_to(self, saved: Any) -> None:
        """A history that a test has edited ends in the present turn."""
        for known, last_turn in self._last_turn_by_saved:
            if known is saved:
                self.ids_of_turn = {"turn": last_turn}

    async def rewind(self, fence: Fence, saved: Any) -> None:
        await self.load(saved)
        await fence.rollback(self.conversation, after_turn=self.ids_of_turn["turn"])


class Conversation(ABC):
    """A conversation and all that its framework keeps of it, which outlives the agent's process.

    The tool is `book(seat, wait=0, fails=False, ask=False)`, where `ask` has a person asked first.
    """

    resumes_runs: ClassVar[bool] = True
    """Whether a run that was cancelled can go on where it was."""
    asks: ClassVar[bool] = True
    """Whether a person can be asked in the middle of a run."""
    retries: ClassVar[bool] = True
    """Whether the framework retries tools itself."""
    one_id_for_two: ClassVar[tuple[str, ...]] = ("message", "run")
    """Where the framework runs two calls with the same tool_call_id."""
    refusal: ClassVar[str] = "valid integer"
    """Of what the model is told when its arguments are refused."""

    def __init__(self, seats: Seats, name: str = "trip-7", folder: Path | None = None, timeout: float = 5) -> None:
        """`folder`: keep it there, for another process."""
        self.seats = seats
        self.name = name
        self.folder = folder
        self.options: dict[str, Any] = {"undo": seats.free, "timeout": timeout}
        """Of the tool, for `fenced`."""
        if folder is not None and not self.resumes_runs:
            self.options["key"] = lambda arguments: f"{name} {arguments['seat']}"
            self.options["share_result"] = True
        self.book = self.tool()
        self.turn_count = 0

    @property
    def ids(self) -> dict[str, Any]:
        """The ids of the newest turn. Another process resumes the first."""
        number = max(self.turn_count, 1)
        return {"turn": number, "after": number - 1 or None}

    @abstractmethod
    def tool(self) -> Any:
        """The function, under `fenced`, as this framework wants it."""

    @abstractmethod
    async def turn(self, fence: Fence, *replies: Reply, retries: Retries | None = None) -> list[str]:
        """The user says something, and the model these replies. Returns what the tool's calls have told the model."""

    async def resume(self, fence: Fence, *replies: Reply) -> list[str]:
        """Go on with a run that was cancelled or killed, or in which a person has said yes. The model says only what it
        has not said before."""
        raise NotImplementedError

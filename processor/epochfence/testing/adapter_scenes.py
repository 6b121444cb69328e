"""The conformance suite for agent framework adapters (docs/guides/adapters.md).

    @pytest.mark.parametrize("scenario", SCENES)
    def test_my_adapter(scenario):
        play(scenario, MyDriver)

Each scenario runs the real framework with a scripted model, an in-memory log and virtual time. It then checks which
seats are booked in a fake backend, and which messages the model received. An adapter's author implements `Driver`.

The public names use "scene" for a scenario, `Ask` for a tool call, "answer" for a tool result, "note" for a notice to
the model, and "take back" for roll back.
"""

import asyncio
import re
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from email.message import Message
from itertools import count
from typing import Any, ClassVar
from unittest import SkipTest
from urllib.error import HTTPError

from epochfence.agents import Fence, Undo, fenced, is_refusal, this_call
from epochfence.agents.recall import recall_tool
from epochfence.agents.take_back import take_back_tool
from epochfence.testing.memory import MemoryCluster
from epochfence.testing.virtual_time import run

__all__ = ["SCENES", "Ask", "Driver", "Script", "play"]


@dataclass(frozen=True)
class Ask:
    """A tool call of the scripted model."""

    tool: str
    arguments: dict[str, Any]
    tool_call_id: str


class Script:
    """A fake model that makes the given tool calls, one per reply, and then replies "done"."""

    def __init__(self, *asks: Ask) -> None:
        self._left = iter(asks)
        self.answers: list[str] = []
        """The tool results in the latest model request."""
        self.texts: list[str] = []
        """The other messages in that request."""

    def reply(self, answers: Sequence[str], texts: Sequence[str]) -> Ask | str:
        """Record a model request's tool results (`answers`) and other messages (`texts`); return the next reply."""
        self.answers = list(answers)
        self.texts = list(texts)
        return next(self._left, "done")

    def times_read(self, words: str) -> int:
        """Count the occurrences of a substring in the latest model request."""
        return sum(text.count(words) for text in (*self.answers, *self.texts))


class Driver(ABC):
    """Runs one conversation through the adapter under test, using the framework's default settings."""

    has_history: ClassVar[bool] = True
    """False for a tool server, which never sees the message history. Such a driver only implements `turn`."""

    def __init__(self, conversation: str) -> None:
        self.conversation = conversation
        """The conversation id passed to the fence. A driver may change it."""

    @abstractmethod
    async def turn(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> None:
        """Send a user message and run the agent until the model replies with text.

        `tools` maps the names that the model uses to functions.
        """

    def sub_agent(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> Any:
        """Build a tool for `turn` that runs another agent. Its signature must be `helper(request)`."""
        raise NotImplementedError

    async def save(self) -> Any:
        """Return a copy of the message history."""
        raise NotImplementedError

    async def load(self, saved: Any) -> None:
        """Resume from a saved history, as after a crash or a fork."""
        raise NotImplementedError

    async def trim(self) -> None:
        """Trim the history with the framework's own mechanism, so that the model sees no earlier tool call."""
        raise NotImplementedError

    async def rewind(self, fence: Fence, saved: Any) -> None:
        """Resume from a saved history and roll back the calls made since."""
        raise NotImplementedError


class SoldOutError(Exception):
    """The seat is taken."""


@dataclass
class _SceneSetup:
    """The fixture of a scenario: a fake seat backend, its fenced `book` tool, and a driver."""

    driver_of: Callable[[str], Driver]
    cluster: MemoryCluster = field(default_factory=MemoryCluster)
    held: dict[str, int] = field(default_factory=dict)
    starts: list[int] = field(default_factory=list)

    def __post_init__(self) -> None:
        async def free(undo: Undo) -> None:
            self.held.pop(undo.key, None)

        @fenced(undo=free, timeout=5, no_effect=(SoldOutError, is_refusal))
        async def book(seat: int) -> str:
            """Book a seat."""
            self.starts.append(seat)
            if seat == _SOLD_OUT:
                raise SoldOutError(f"seat {seat} is sold out")
            if seat == _INVALID:
                raise HTTPError("/seats", 422, "no such seat", Message(), None)
            await asyncio.sleep(8 if seat == _SLOW else 0)
            self.held[this_call().idempotency_key] = seat
            if seat == _BROKEN:
                raise ConnectionError
            if seat == _STOPS_THE_LOG:
                self.cluster.stop_processor()
            return f"seat {seat} is yours"

        self.book, self.driver, self._numbers = book, self.driver_of("trip-7"), count()

    @property
    def seats(self) -> list[int]:
        return sorted(self.held.values())

    def need_history(self) -> None:
        if not self.driver.has_history:
            raise SkipTest("this adapter sees no history")

    @asynccontextmanager
    async def process(self) -> AsyncIterator[Fence]:
        """Open a new fence on the same log. Each block simulates one process lifetime."""
        async with Fence.open([self.book], connection=self.cluster.connect(), answer_timeout_ms=20_000) as fence:
            yield fence

    def ask(self, tool: str = "book", **arguments: Any) -> Ask:
        return Ask(tool, arguments, f"call_{next(self._numbers)}")

    async def turn(self, fence: Fence, *asks: Ask, **tools: Any) -> Script:
        script = Script(*asks)
        await self.driver.turn(fence, {"book": self.book, **tools}, script)
        return script


# Seat numbers that make `book` misbehave.
_SLOW = 91
_BROKEN = 92
_SOLD_OUT = 93
_STOPS_THE_LOG = 94
_INVALID = 99
# Fragments of the notices that the fence sends to the model.
_BEING_UNDONE = "is being undone"
_TAKEN_BACK = "taken back"

SCENES: dict[str, Callable[[_SceneSetup], Awaitable[None]]] = {}
"""All scenarios by name."""


def play(scene: str, driver_of: Callable[[str], Driver]) -> None:
    """Run the scenario named `scene`. `driver_of` creates a driver for a conversation id.

    Raises AssertionError if the adapter fails, and `unittest.SkipTest` if the scenario needs a message history and the
    driver has none.
    """

    async def played() -> None:
        stage = _SceneSetup(driver_of)
        await SCENES[scene](stage)
        _expect(stage.cluster.prove().holds, True, "the proof of the log")

    run(played())


def _scene(function: Callable[[_SceneSetup], Awaitable[None]]) -> Callable[[_SceneSetup], Awaitable[None]]:
    """Register a scenario. Its function name becomes a public key of `SCENES`, so it must not change."""
    SCENES[function.__name__.strip("_").replace("_", " ")] = function
    return function


def _expect(seen: object, wanted: object, what: str) -> None:
    if seen != wanted:
        raise AssertionError(f"{what}: expected {wanted!r}, and found {seen!r}")


def _expect_read(script: Script, words: str, times: int = 1) -> None:
    _expect(script.times_read(words), times, f"times that {words!r} stands in {script.answers + script.texts}")


# ---- Single calls ----------------------------------------------------------------------------------------------------


@_scene
async def _an_answer_in_time(stage: _SceneSetup) -> None:
    async with stage.process() as fence:
        script = await stage.turn(fence, stage.ask(seat=1), stage.ask(seat=2))
    _expect_read(script, "is yours", 2)
    _expect(stage.seats, [1, 2], "seats")


@_scene
async def _a_late_effect_is_undone(stage: _SceneSetup) -> None:
    async with stage.process() as fence:
        script = await stage.turn(fence, stage.ask(seat=_SLOW))
        _expect_read(script, _BEING_UNDONE)
        await asyncio.sleep(30)
        _expect_read(await stage.turn(fence), "is yours", 0)
    _expect((stage.starts, stage.seats), ([_SLOW], []), "starts and seats")


@_scene
async def _a_failure_after_the_effect_is_undone(stage: _SceneSetup) -> None:
    async with stage.process() as fence:
        _expect_read(await stage.turn(fence, stage.ask(seat=_BROKEN)), _BEING_UNDONE)
    _expect((stage.starts, stage.seats), ([_BROKEN], []), "starts and seats")


@_scene
async def _a_failure_without_an_effect_is_explained(stage: _SceneSetup) -> None:
    async with stage.process() as fence:
        script = await stage.turn(fence, stage.ask(seat=_SOLD_OUT), stage.ask(seat=_INVALID), stage.ask(seat=1))
    _expect_read(script, "had no effect: HTTP Error 422: no such seat")
    _expect_read(script, "had no effect: seat 93 is sold out")
    _expect(stage.seats, [1], "seats")


@_scene
async def _the_model_corrects_refused_arguments(stage: _SceneSetup) -> None:
    async with stage.process() as fence:
        script = await stage.turn(fence, stage.ask(), stage.ask(seat=1))
    _expect_read(script, _BEING_UNDONE, 0)
    _expect((stage.starts, stage.seats), ([1], [1]), "starts and seats")


@_scene
async def _a_reused_tool_call_id_is_another_call(stage: _SceneSetup) -> None:
    async with stage.process() as fence:
        for _ in range(2):
            await stage.turn(fence, Ask("book", {"seat": 1}, "call_0"))
    _expect(stage.seats, [1, 1], "seats")


@_scene
async def _a_renamed_tool_is_fenced_alike(stage: _SceneSetup) -> None:
    async with stage.process() as fence:
        asks = [stage.ask("reserve", seat=seat) for seat in (1, _SLOW, _SOLD_OUT)]
        script = await stage.turn(fence, *asks, reserve=stage.book)
    for words in ("is yours", _BEING_UNDONE, "had no effect: seat 93 is sold out"):
        _expect_read(script, words)
    _expect(stage.seats, [1], "seats")


@_scene
async def _another_tool_makes_two_equal_calls(stage: _SceneSetup) -> None:
    async def twice(seat: int) -> str:
        """Book a seat twice."""
        return f"{await stage.book(seat)}, and {await stage.book(seat)}"

    async with stage.process() as fence:
        script = await stage.turn(fence, stage.ask("twice", seat=1), twice=twice)
    _expect_read(script, "is yours", 2)
    _expect(stage.seats, [1, 1], "seats")


# ---- The log is unavailable ------------------------------------------------------------------------------------------


async def _expect_the_run_to_end(stage: _SceneSetup, fence: Fence, ask: Ask, **tools: Any) -> None:
    script = Script(ask, stage.ask(seat=1))
    ended = False
    try:
        await stage.driver.turn(fence, {"book": stage.book, **tools}, script)
    except Exception:  # noqa: BLE001 - each framework has its own class
        ended = True
    stage.cluster.start_processor()
    _expect((ended, script.answers, stage.starts), (True, [], [_STOPS_THE_LOG]), "end, answers and starts")


@_scene
async def _the_run_ends_if_the_log_is_away(stage: _SceneSetup) -> None:
    async with stage.process() as fence:
        await _expect_the_run_to_end(stage, fence, stage.ask(seat=_STOPS_THE_LOG))


@_scene
async def _the_run_ends_if_a_tool_hides_that_the_log_is_away(stage: _SceneSetup) -> None:
    async def hide(seat: int) -> str:
        """Book a seat, and never fail."""
        with suppress(Exception):
            return str(await stage.book(seat))
        return "please try again"

    async with stage.process() as fence:
        await _expect_the_run_to_end(stage, fence, stage.ask("hide", seat=_STOPS_THE_LOG), hide=hide)


@_scene
async def _the_run_ends_if_the_log_is_away_in_a_sub_agent(stage: _SceneSetup) -> None:
    stage.need_history()
    async with stage.process() as fence:
        helper = stage.driver.sub_agent(fence, {"book": stage.book}, Script(stage.ask(seat=_STOPS_THE_LOG)))
        await _expect_the_run_to_end(stage, fence, stage.ask("helper", request="a seat"), helper=helper)


# ---- Restoring calls that are in the log but missing from the history ------------------------------------------------


async def _lose(stage: _SceneSetup, *asks: Ask, **tools: Any) -> None:
    """Run a turn and then discard its messages, as if the process crashed before saving them."""
    async with stage.process() as fence:
        saved = await stage.driver.save()
        await stage.turn(fence, *asks, **tools)
        await stage.driver.load(saved)


@_scene
async def _a_lost_call_is_restored_once(stage: _SceneSetup) -> None:
    stage.need_history()
    async with stage.process() as fence:
        await stage.turn(fence, stage.ask(seat=1))
    await _lose(stage, *(stage.ask(seat=seat) for seat in (2, _BROKEN, _SOLD_OUT)))
    for seat in (3, 4):
        async with stage.process() as fence:
            script = await stage.turn(fence, stage.ask(seat=seat))
        _expect([f"seat {at} is" in text for at, text in enumerate(script.answers, 1)], [True] * seat, "answers")
    _expect(stage.seats, [1, 2, 3, 4], "seats")


@_scene
async def _a_lost_call_with_a_reused_tool_call_id_is_restored(stage: _SceneSetup) -> None:
    stage.need_history()
    async with stage.process() as fence:
        await stage.turn(fence, Ask("book", {"seat": 1}, "call_0"))
    await _lose(stage, Ask("book", {"seat": 2}, "call_0"))
    for _ in range(2):
        async with stage.process() as fence:
            script = await stage.turn(fence)
        _expect_read(script, "seat 1 is yours")
        _expect_read(script, "seat 2 is yours")


@_scene
async def _the_lost_call_of_a_tool_that_the_agent_lacks_is_restored_as_a_note(stage: _SceneSetup) -> None:
    stage.need_history()
    async with stage.process() as fence:
        await stage.turn(fence)
    await _lose(stage, stage.ask("reserve", seat=1), reserve=stage.book)
    async with stage.process() as fence:
        script = await stage.turn(fence)
    _expect(script.answers, [], "answers")
    _expect_read(script, "book(seat=1) was done")
    _expect_read(script, "is yours", 0)


@_scene
async def _the_model_fetches_the_answer_that_a_note_leaves_out(stage: _SceneSetup) -> None:
    stage.need_history()
    async with stage.process() as fence:
        await stage.turn(fence)
    await _lose(stage, stage.ask("reserve", seat=1), reserve=stage.book)
    async with stage.process() as fence:
        script = await stage.turn(fence, recall_call=recall_tool(fence))
        (mark,) = re.findall(r"\(call (\w+)\)", "".join(script.texts))
        script = await stage.turn(fence, stage.ask("recall_call", mark=mark), recall_call=recall_tool(fence))
    _expect(["seat 1 is yours" in answer for answer in script.answers], [True], f"the answer in {script.answers}")


@_scene
async def _a_trimmed_history_lacks_nothing(stage: _SceneSetup) -> None:
    stage.need_history()
    async with stage.process() as fence:
        await stage.turn(fence, stage.ask(seat=1))
    await stage.driver.trim()
    async with stage.process() as fence:
        _expect_read(await stage.turn(fence), "is yours", 0)


@_scene
async def _a_sub_agent_and_its_caller_keep_their_own_histories(stage: _SceneSetup) -> None:
    stage.need_history()
    async with stage.process() as fence:
        inner = Script(stage.ask(seat=2))
        helper = stage.driver.sub_agent(fence, {"book": stage.book}, inner)
        outer = await stage.turn(fence, stage.ask(seat=1), stage.ask("helper", request="a seat"), helper=helper)
        _expect([script.times_read("is yours") for script in (outer, inner)], [1, 1], "answers outside and inside")
        _expect(stage.seats, [1, 2], "seats")
        await fence.rollback(stage.driver.conversation)
        _expect(stage.seats, [], "seats after the rollback")


@_scene
async def _the_lost_call_of_a_sub_agent_is_restored_as_a_note(stage: _SceneSetup) -> None:
    stage.need_history()
    async with stage.process() as fence:
        await stage.turn(fence)
        saved = await stage.driver.save()
        helper = stage.driver.sub_agent(fence, {"book": stage.book}, Script(stage.ask(seat=2)))
        await stage.turn(fence, stage.ask("helper", request="a seat"), helper=helper)
        await stage.driver.load(saved)
    async with stage.process() as fence:
        script = await stage.turn(fence)
    _expect(script.answers, [], "answers")
    _expect_read(script, "book(seat=2) was done")
    _expect_read(script, "is yours", 0)


# ---- Rollback --------------------------------------------------------------------------------------------------------


@_scene
async def _the_model_is_told_once_what_was_taken_back(stage: _SceneSetup) -> None:
    async with stage.process() as fence:
        await stage.turn(fence, stage.ask(seat=1))
        await fence.rollback(stage.driver.conversation)
        for seat in (2, 3):
            _expect_read(await stage.turn(fence, stage.ask(seat=seat)), _TAKEN_BACK)
    _expect(stage.seats, [2, 3], "seats")


@_scene
async def _a_sub_agent_is_told_that_its_call_was_taken_back(stage: _SceneSetup) -> None:
    stage.need_history()

    async def cancel() -> str:
        """Let the program roll back the newest call."""
        calls = await fence.calls_of(stage.driver.conversation)
        await fence.undo(calls[-1].call_id)
        return "cancelled"

    async with stage.process() as fence:
        inner = Script(stage.ask(seat=2), stage.ask("cancel"), stage.ask(seat=3))
        helper = stage.driver.sub_agent(fence, {"book": stage.book, "cancel": cancel}, inner)
        await stage.turn(fence, stage.ask("helper", request="a seat"), helper=helper)
        _expect_read(inner, f"book(seat=2) was done and then {_TAKEN_BACK}")
        later = Script()
        helper = stage.driver.sub_agent(fence, {"book": stage.book}, later)
        await stage.turn(fence, stage.ask("helper", request="another seat"), helper=helper)
        _expect_read(later, _TAKEN_BACK, 0)
    _expect(stage.seats, [3], "seats")


@_scene
async def _a_rewind_takes_back_the_later_calls(stage: _SceneSetup) -> None:
    stage.need_history()
    async with stage.process() as fence:
        await stage.turn(fence, stage.ask(seat=1))
        saved = await stage.driver.save()
        await stage.turn(fence, stage.ask(seat=2), stage.ask(seat=3))
        await stage.driver.rewind(fence, saved)
        _expect(stage.seats, [1], "seats after the rewind")
        script = await stage.turn(fence, stage.ask(seat=2))
    _expect(len(script.answers), 2, f"the number of answers in {script.answers}")
    _expect(stage.seats, [1, 2], "seats")


@_scene
async def _a_rewind_needs_no_call_and_may_take_back_the_first(stage: _SceneSetup) -> None:
    stage.need_history()
    async with stage.process() as fence:
        await stage.turn(fence)
        for asks in ([], [stage.ask(seat=1)]):
            saved = await stage.driver.save()
            await stage.turn(fence, *asks)
            await stage.driver.rewind(fence, saved)
            _expect((await stage.turn(fence)).answers, [], "answers after the rewind")
    _expect((stage.starts, stage.seats), ([1], []), "starts and seats")


@_scene
async def _a_model_takes_back_its_own_call_and_no_other(stage: _SceneSetup) -> None:
    async with stage.process() as fence:
        other = Script(stage.ask(seat=8), stage.ask(seat=9), stage.ask(seat=10))
        await stage.driver_of("trip-8").turn(fence, {"book": stage.book}, other)
        asks = [stage.ask(seat=1), stage.ask(seat=2), *(stage.ask("take_back", number=n) for n in (0, 3, -1, 1, 1))]
        script = await stage.turn(fence, *asks, take_back=take_back_tool(fence))
    _expect(["1: book" in script.answers[2], "3: book" in script.answers[2]], [True, False], "calls in the list")
    _expect(stage.seats, [2, 8, 9, 10], "seats")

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
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from contextvars import ContextVar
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

# Seat numbers that make `book` misbehave.
_SLOW = 91
_FAILS_AFTER_WRITE = 92
_SOLD_OUT = 93
_STOPS_PROCESSOR = 94
_INVALID = 99
# Fragments of the notices that the fence sends to the model.
_BEING_UNDONE = "is being undone"
_ROLLED_BACK = "taken back"
_NOTHING_NEW = "nothing new was done"


@dataclass(frozen=True)
class Ask:
    """A tool call of the scripted model."""

    tool: str
    arguments: dict[str, Any]
    tool_call_id: str


class Script:
    """A fake model that makes the given tool calls, one per reply, and then replies "done"."""

    def __init__(self, *asks: Ask) -> None:
        self._remaining_calls = iter(asks)
        self.answers: list[str] = []
        """The tool results in the latest model request."""
        self.texts: list[str] = []
        """The other messages in that request."""

    def reply(self, answers: Sequence[str], texts: Sequence[str]) -> Ask | str:
        """Record a model request's tool results (`answers`) and other messages (`texts`); return the next reply."""
        self.answers = list(answers)
        self.texts = list(texts)
        return next(self._remaining_calls, "done")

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

        Give each message a new `turn` id, and name the history's last turn as `after`.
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
        """Resume from a saved history, and pass its last turn to `fence.rollback` as `after_turn`."""
        raise NotImplementedError


class SoldOutError(Exception):
    """The seat is taken."""


@dataclass
class _Harness:
    """The fixture of a scenario: a fake seat backend, its fenced `book` tool, and a driver."""

    create_driver: Callable[[str], Driver]
    cluster: MemoryCluster = field(default_factory=MemoryCluster)
    seat_by_key: dict[str, int] = field(default_factory=dict)
    attempted_seats: list[int] = field(default_factory=list)

    def __post_init__(self) -> None:
        async def free(undo: Undo) -> None:
            self.seat_by_key.pop(undo.key, None)

        @fenced(undo=free, timeout=5, no_effect=(SoldOutError, is_refusal))
        async def book(seat: int) -> str:
            """Book a seat."""
            self.attempted_seats.append(seat)
            if seat == _SOLD_OUT:
                raise SoldOutError(f"seat {seat} is sold out")
            if seat == _INVALID:
                raise HTTPError("/seats", 422, "no such seat", Message(), None)
            await asyncio.sleep(8 if seat == _SLOW else 0)
            self.seat_by_key[this_call().idempotency_key] = seat
            if seat == _FAILS_AFTER_WRITE:
                raise ConnectionError
            if seat == _STOPS_PROCESSOR:
                self.cluster.stop_processor()
            return f"seat {seat} is yours"

        self.book = book
        self.driver = self.create_driver("trip-7")
        self._call_counter = count()

    @property
    def seats(self) -> list[int]:
        return sorted(self.seat_by_key.values())

    def skip_without_history(self) -> None:
        if not self.driver.has_history:
            raise SkipTest("this adapter sees no history")

    def open_fence(self) -> AbstractAsyncContextManager[Fence]:
        """Open a new fence on the same log. Each block simulates one process lifetime."""
        return Fence.open([self.book], connection=self.cluster.connect(), answer_timeout_ms=20_000)

    def tool_call(self, tool: str = "book", **arguments: Any) -> Ask:
        return Ask(tool, arguments, f"call_{next(self._call_counter)}")

    def bookings(self, *seats: int) -> list[Ask]:
        return [self.tool_call(seat=seat) for seat in seats]

    async def turn(self, fence: Fence, *tool_calls: Ask, **tools: Any) -> Script:
        script = Script(*tool_calls)
        await self.driver.turn(fence, {"book": self.book, **tools}, script)
        return script

    async def turn_in_new_fence(self, *tool_calls: Ask, **tools: Any) -> Script:
        async with self.open_fence() as fence:
            return await self.turn(fence, *tool_calls, **tools)


_Scenario = Callable[[_Harness], Awaitable[None]]
SCENES: dict[str, _Scenario] = {}
"""All scenarios by name."""


def play(scene: str, driver_of: Callable[[str], Driver]) -> None:
    """Run the scenario named `scene`. `driver_of` creates a driver for a conversation id.

    Raises AssertionError if the adapter fails, and `unittest.SkipTest` if the scenario needs a message history and the
    driver has none.
    """

    async def run_scenario() -> None:
        harness = _Harness(driver_of)
        await SCENES[scene](harness)
        _assert_equal(harness.cluster.prove().holds, True, "the proof of the log")

    run(run_scenario())


def _scenario(name: str) -> Callable[[_Scenario], _Scenario]:
    """Register a scenario in `SCENES`. `name` is public, so it must not change."""
    return lambda scenario: SCENES.setdefault(name, scenario)


def _assert_equal(actual: object, expected: object, label: str) -> None:
    if actual != expected:
        raise AssertionError(f"{label}: expected {expected!r}, and found {actual!r}")


def _assert_model_saw(script: Script, text: str, times: int = 1) -> None:
    _assert_equal(script.times_read(text), times, f"times that {text!r} stands in {script.answers + script.texts}")


# ---- Single calls ----------------------------------------------------------------------------------------------------


@_scenario("an answer in time")
async def _check_timely_result(harness: _Harness) -> None:
    script = await harness.turn_in_new_fence(harness.tool_call(seat=1), harness.tool_call(seat=2))
    _assert_model_saw(script, "is yours", times=2)
    _assert_equal(harness.seats, [1, 2], "seats")


@_scenario("a late effect is undone")
async def _check_late_effect(harness: _Harness) -> None:
    async with harness.open_fence() as fence:
        script = await harness.turn(fence, harness.tool_call(seat=_SLOW))
        _assert_model_saw(script, _BEING_UNDONE)
        await asyncio.sleep(30)
        _assert_model_saw(await harness.turn(fence), "is yours", times=0)
    _assert_equal((harness.attempted_seats, harness.seats), ([_SLOW], []), "starts and seats")


@_scenario("a failure after the effect is undone")
async def _check_failure_after_effect(harness: _Harness) -> None:
    async with harness.open_fence() as fence:
        _assert_model_saw(await harness.turn(fence, harness.tool_call(seat=_FAILS_AFTER_WRITE)), _BEING_UNDONE)
    _assert_equal((harness.attempted_seats, harness.seats), ([_FAILS_AFTER_WRITE], []), "starts and seats")


@_scenario("a failure without an effect is explained")
async def _check_failure_without_effect(harness: _Harness) -> None:
    script = await harness.turn_in_new_fence(*harness.bookings(_SOLD_OUT, _INVALID, 1))
    _assert_model_saw(script, "had no effect: HTTP Error 422: no such seat")
    _assert_model_saw(script, "had no effect: seat 93 is sold out")
    _assert_equal(harness.seats, [1], "seats")


@_scenario("the model corrects refused arguments")
async def _check_invalid_arguments(harness: _Harness) -> None:
    script = await harness.turn_in_new_fence(harness.tool_call(), harness.tool_call(seat=1))
    _assert_model_saw(script, _BEING_UNDONE, times=0)
    _assert_equal((harness.attempted_seats, harness.seats), ([1], [1]), "starts and seats")


@_scenario("a reused tool call id is another call")
async def _check_reused_tool_call_id(harness: _Harness) -> None:
    async with harness.open_fence() as fence:
        for _ in range(2):
            await harness.turn(fence, Ask("book", {"seat": 1}, "call_0"))
    _assert_equal(harness.seats, [1, 1], "seats")


@_scenario("a renamed tool is fenced alike")
async def _check_renamed_tool(harness: _Harness) -> None:
    tool_calls = [harness.tool_call("reserve", seat=seat) for seat in (1, _SLOW, _SOLD_OUT)]
    script = await harness.turn_in_new_fence(*tool_calls, reserve=harness.book)
    for text in ("is yours", _BEING_UNDONE, "had no effect: seat 93 is sold out"):
        _assert_model_saw(script, text)
    _assert_equal(harness.seats, [1], "seats")


@_scenario("another tool makes two equal calls")
async def _check_equal_calls_from_one_tool(harness: _Harness) -> None:
    async def twice(seat: int) -> str:
        """Book a seat twice."""
        return f"{await harness.book(seat)}, and {await harness.book(seat)}"

    script = await harness.turn_in_new_fence(harness.tool_call("twice", seat=1), twice=twice)
    _assert_model_saw(script, "is yours", times=2)
    _assert_equal(harness.seats, [1, 1], "seats")


# ---- The log is unavailable ------------------------------------------------------------------------------------------


async def _assert_run_aborts(harness: _Harness, fence: Fence, tool_call: Ask, **tools: Any) -> None:
    script = Script(tool_call, harness.tool_call(seat=1))
    has_aborted = False
    try:
        await harness.driver.turn(fence, {"book": harness.book, **tools}, script)
    except Exception:  # noqa: BLE001 - each framework has its own class
        has_aborted = True
    harness.cluster.start_processor()
    actual = (has_aborted, script.answers, harness.attempted_seats)
    _assert_equal(actual, (True, [], [_STOPS_PROCESSOR]), "end, answers and starts")


@_scenario("the run ends if the log is away")
async def _check_log_outage(harness: _Harness) -> None:
    async with harness.open_fence() as fence:
        await _assert_run_aborts(harness, fence, harness.tool_call(seat=_STOPS_PROCESSOR))


@_scenario("the run ends if a tool hides that the log is away")
async def _check_log_outage_swallowed_by_tool(harness: _Harness) -> None:
    async def hide(seat: int) -> str:
        """Book a seat, and never fail."""
        with suppress(Exception):
            return str(await harness.book(seat))
        return "please try again"

    async with harness.open_fence() as fence:
        await _assert_run_aborts(harness, fence, harness.tool_call("hide", seat=_STOPS_PROCESSOR), hide=hide)


@_scenario("the run ends if the log is away in a sub agent")
async def _check_log_outage_in_sub_agent(harness: _Harness) -> None:
    harness.skip_without_history()
    async with harness.open_fence() as fence:
        sub_script = Script(harness.tool_call(seat=_STOPS_PROCESSOR))
        helper = harness.driver.sub_agent(fence, {"book": harness.book}, sub_script)
        await _assert_run_aborts(harness, fence, harness.tool_call("helper", request="a seat"), helper=helper)


# ---- Restoring calls that are in the log but missing from the history ------------------------------------------------


async def _run_turn_and_lose_history(harness: _Harness, *tool_calls: Ask, **tools: Any) -> None:
    """Run a turn and then discard its messages, as if the process crashed before saving them."""
    async with harness.open_fence() as fence:
        saved = await harness.driver.save()
        await harness.turn(fence, *tool_calls, **tools)
        await harness.driver.load(saved)


@_scenario("a lost call is restored once")
async def _check_lost_call(harness: _Harness) -> None:
    harness.skip_without_history()
    await harness.turn_in_new_fence(harness.tool_call(seat=1))
    await _run_turn_and_lose_history(harness, *harness.bookings(2, _FAILS_AFTER_WRITE, _SOLD_OUT))
    for seat in (3, 4):
        script = await harness.turn_in_new_fence(harness.tool_call(seat=seat))
        # Expect exactly one answer for each booked seat, in order, and none for the two failed calls.
        is_in_order = [f"seat {n} is" in text for n, text in enumerate(script.answers, 1)]
        _assert_equal(is_in_order, [True] * seat, "answers")
    _assert_equal(harness.seats, [1, 2, 3, 4], "seats")


@_scenario("a lost call with a reused tool call id is restored")
async def _check_lost_call_with_reused_id(harness: _Harness) -> None:
    harness.skip_without_history()
    await harness.turn_in_new_fence(Ask("book", {"seat": 1}, "call_0"))
    await _run_turn_and_lose_history(harness, Ask("book", {"seat": 2}, "call_0"))
    for _ in range(2):
        script = await harness.turn_in_new_fence()
        _assert_model_saw(script, "seat 1 is yours")
        _assert_model_saw(script, "seat 2 is yours")


@_scenario("the lost call of a tool that the agent lacks is restored as a note")
async def _check_lost_call_of_removed_tool(harness: _Harness) -> None:
    harness.skip_without_history()
    await harness.turn_in_new_fence()
    await _run_turn_and_lose_history(harness, harness.tool_call("reserve", seat=1), reserve=harness.book)
    script = await harness.turn_in_new_fence()
    _assert_equal(script.answers, [], "answers")
    _assert_model_saw(script, "book(seat=1) was done")
    _assert_model_saw(script, "is yours", times=0)


@_scenario("the model fetches the answer that a note leaves out")
async def _check_recall_of_omitted_result(harness: _Harness) -> None:
    harness.skip_without_history()
    await harness.turn_in_new_fence()
    await _run_turn_and_lose_history(harness, harness.tool_call("reserve", seat=1), reserve=harness.book)
    async with harness.open_fence() as fence:
        script = await harness.turn(fence, recall_call=recall_tool(fence))
        (mark,) = re.findall(r"\(call (\w+)\)", "".join(script.texts))
        script = await harness.turn(fence, harness.tool_call("recall_call", mark=mark), recall_call=recall_tool(fence))
    _assert_equal(["seat 1 is yours" in answer for answer in script.answers], [True], f"the answer in {script.answers}")


@_scenario("a trimmed history lacks nothing")
async def _check_trimmed_history(harness: _Harness) -> None:
    harness.skip_without_history()
    await harness.turn_in_new_fence(harness.tool_call(seat=1))
    await harness.driver.trim()
    async with harness.open_fence() as fence:
        _assert_model_saw(await harness.turn(fence), "is yours", times=0)


@_scenario("a sub agent and its caller keep their own histories")
async def _check_separate_sub_agent_history(harness: _Harness) -> None:
    harness.skip_without_history()
    async with harness.open_fence() as fence:
        sub_script = Script(harness.tool_call(seat=2))
        helper = harness.driver.sub_agent(fence, {"book": harness.book}, sub_script)
        tool_calls = [harness.tool_call(seat=1), harness.tool_call("helper", request="a seat")]
        parent_script = await harness.turn(fence, *tool_calls, helper=helper)
        result_counts = [script.times_read("is yours") for script in (parent_script, sub_script)]
        _assert_equal(result_counts, [1, 1], "answers outside and inside")
        _assert_equal(harness.seats, [1, 2], "seats")
        await fence.rollback(harness.driver.conversation)
        _assert_equal(harness.seats, [], "seats after the rollback")


@_scenario("the lost call of a sub agent is restored as a note")
async def _check_lost_sub_agent_call(harness: _Harness) -> None:
    harness.skip_without_history()
    async with harness.open_fence() as fence:
        await harness.turn(fence)
        saved = await harness.driver.save()
        helper = harness.driver.sub_agent(fence, {"book": harness.book}, Script(harness.tool_call(seat=2)))
        await harness.turn(fence, harness.tool_call("helper", request="a seat"), helper=helper)
        await harness.driver.load(saved)
    script = await harness.turn_in_new_fence()
    _assert_equal(script.answers, [], "answers")
    _assert_model_saw(script, "book(seat=2) was done")
    _assert_model_saw(script, "is yours", times=0)


# ---- Rollback --------------------------------------------------------------------------------------------------------


@_scenario("the model is told once what was taken back")
async def _check_rollback_notice(harness: _Harness) -> None:
    async with harness.open_fence() as fence:
        await harness.turn(fence, harness.tool_call(seat=1))
        await fence.rollback(harness.driver.conversation)
        for seat in (2, 3):
            _assert_model_saw(await harness.turn(fence, harness.tool_call(seat=seat)), _ROLLED_BACK)
    _assert_equal(harness.seats, [2, 3], "seats")


@_scenario("a sub agent is told that its call was taken back")
async def _check_sub_agent_rollback_notice(harness: _Harness) -> None:
    harness.skip_without_history()

    async def cancel() -> str:
        """Let the program roll back the newest call."""
        calls = await fence.calls_of(harness.driver.conversation)
        await fence.undo(calls[-1].call_id)
        return "cancelled"

    async with harness.open_fence() as fence:
        sub_script = Script(harness.tool_call(seat=2), harness.tool_call("cancel"), harness.tool_call(seat=3))
        helper = harness.driver.sub_agent(fence, {"book": harness.book, "cancel": cancel}, sub_script)
        await harness.turn(fence, harness.tool_call("helper", request="a seat"), helper=helper)
        _assert_model_saw(sub_script, f"book(seat=2) was done and then {_ROLLED_BACK}")
        later_script = Script()
        helper = harness.driver.sub_agent(fence, {"book": harness.book}, later_script)
        await harness.turn(fence, harness.tool_call("helper", request="another seat"), helper=helper)
        _assert_model_saw(later_script, _ROLLED_BACK, times=0)
    _assert_equal(harness.seats, [3], "seats")


@_scenario("a rewind takes back the later calls")
async def _check_rewind(harness: _Harness) -> None:
    harness.skip_without_history()
    async with harness.open_fence() as fence:
        await harness.turn(fence, harness.tool_call(seat=1))
        saved = await harness.driver.save()
        await harness.turn(fence, harness.tool_call(seat=2), harness.tool_call(seat=3))
        await harness.driver.rewind(fence, saved)
        _assert_equal(harness.seats, [1], "seats after the rewind")
        script = await harness.turn(fence, harness.tool_call(seat=2))
    _assert_equal(len(script.answers), 2, f"the number of answers in {script.answers}")
    _assert_equal(harness.seats, [1, 2], "seats")


@_scenario("a rewind needs no call and may take back the first")
async def _check_rewind_to_start(harness: _Harness) -> None:
    harness.skip_without_history()
    async with harness.open_fence() as fence:
        await harness.turn(fence)
        for tool_calls in ([], [harness.tool_call(seat=1)]):
            saved = await harness.driver.save()
            await harness.turn(fence, *tool_calls)
            await harness.driver.rewind(fence, saved)
            _assert_equal((await harness.turn(fence)).answers, [], "answers after the rewind")
    _assert_equal((harness.attempted_seats, harness.seats), ([1], []), "starts and seats")


@_scenario("a model takes back its own call and no other")
async def _check_rollback_by_model(harness: _Harness) -> None:
    async with harness.open_fence() as fence:
        other_script = Script(*harness.bookings(8, 9, 10))
        await harness.create_driver("trip-8").turn(fence, {"book": harness.book}, other_script)
        tool_calls = harness.bookings(1, 2)
        # 0 lists the calls, 3 and -1 are out of range, and the first booking is rolled back twice.
        tool_calls += [harness.tool_call("take_back", number=n) for n in (0, 3, -1, 1, 1)]
        script = await harness.turn(fence, *tool_calls, take_back=take_back_tool(fence))
    _assert_equal(["1: book" in script.answers[2], "3: book" in script.answers[2]], [True, False], "calls in the list")
    _assert_equal(harness.seats, [2, 8, 9, 10], "seats")


@_scenario("a repeat by key does not read as a new effect")
async def _check_repeat_by_key(harness: _Harness) -> None:
    @fenced(undo=None, key="seat", share_result=True)
    async def book(seat: int) -> str:
        """Book a seat."""
        harness.attempted_seats.append(seat)
        return f"seat {seat} is yours"

    async def ask_for_seat(driver: Driver, times: int) -> Script:
        script = Script(*harness.bookings(*[1] * times))
        async with Fence.open([book], connection=harness.cluster.connect(), tenant=None) as fence:
            await driver.turn(fence, {"book": book}, script)
        return script

    _assert_model_saw(await ask_for_seat(harness.driver, times=1), _NOTHING_NEW, times=0)
    _assert_model_saw(await ask_for_seat(harness.driver, times=2), _NOTHING_NEW, times=2)
    in_another_conversation = await ask_for_seat(harness.create_driver("trip-8"), times=1)
    _assert_model_saw(in_another_conversation, "seat 1 is yours")
    _assert_model_saw(in_another_conversation, _NOTHING_NEW)
    _assert_equal(harness.attempted_seats, [1], "starts")


@_scenario("two tenants never meet")
async def _check_tenants(harness: _Harness) -> None:
    customer = ContextVar[str]("customer")
    booked_for = []

    @fenced(undo=None, key="seat")
    async def book(seat: int) -> str:
        """Book a seat."""
        booked_for.append(this_call().tenant)
        return f"seat {seat} is for {this_call().tenant}"

    async def ask_for_seat(tenant: str, conversation: str, script: Script) -> Script:
        customer.set(tenant)
        async with Fence.open([book], connection=harness.cluster.connect(), tenant=customer.get) as fence:
            await harness.create_driver(conversation).turn(fence, {"book": book}, script)
        return script

    await ask_for_seat("acme", "trip-7", Script(*harness.bookings(1)))
    script = await ask_for_seat("birch", "trip-8", Script(*harness.bookings(1)))
    _assert_model_saw(script, "seat 1 is for birch")
    _assert_model_saw(script, _NOTHING_NEW, times=0)
    intruder = Script(*harness.bookings(2))
    with suppress(Exception):  # a framework may wrap the refusal, or show it to the model
        await ask_for_seat("birch", "trip-7", intruder)
    _assert_model_saw(intruder, "acme", times=0)
    _assert_equal(booked_for, ["acme", "birch"], "starts")

"""What the fence keeps for an agent, whatever framework runs its tools: on the cluster in memory, in virtual time."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import date
from functools import partial
from typing import Any

import pytest

from epochfence.agents import (
    CallIdentity,
    Fence,
    FenceAwayError,
    KeyConflictError,
    NotDone,
    ToolChangedError,
    Undo,
    fenced,
    this_call,
)
from epochfence.agents.adapter import ErrorAnswer, ModelCall
from epochfence.agents.decorator import find_fenced_tool
from epochfence.clients import Escalated, MemoryJournal
from epochfence.errors import MisplacedError, UsageError
from epochfence.testing import MemoryCluster, run
from tests.support.waiting import eventually

HERE = CallIdentity("trip-7", "3", "call_0")


class SeatTakenError(Exception):
    """What the tools here declare as "nothing was done"."""


class AsksError(Exception):
    """What a framework raises to ask a person."""


class Hotel:
    """The world in which the tools here have their effects: who holds which room, by the call's key."""

    def __init__(self) -> None:
        self.cluster = MemoryCluster()
        self.journal = MemoryJournal()
        self.starts: list[Any] = []
        self.held: dict[str, Any] = {}
        self.undone: list[Undo] = []

        @fenced(undo=self.free, timeout=5, no_effect=SeatTakenError)
        async def book(room: int, wait: float = 0, fails: str = "") -> dict[str, int]:
            """Book a room."""
            if fails == "taken":
                raise SeatTakenError(f"room {room} is taken")
            self.take(room)
            await asyncio.sleep(wait)
            if fails:
                raise ConnectionError(fails)
            return {"room": room}

        @fenced(undo=self.free, timeout=5, no_effect=SeatTakenError, key=lambda args: args["order"])
        async def buy(order: str, room: int, fails: bool = False, slow: bool = False) -> str:
            if fails:
                raise SeatTakenError("taken")
            self.take(room)
            await asyncio.sleep(20 if slow else 0)
            return f"room {room}"

        self.book, self.buy = book, buy

    def take(self, room: Any) -> None:
        self.starts.append(room)
        self.held[this_call().idempotency_key] = room

    async def free(self, undo: Undo) -> None:
        self.undone.append(undo)
        self.held.pop(undo.key, None)

    @asynccontextmanager
    async def fence(self, *tools: Callable[..., Any], **options: Any) -> AsyncIterator[Fence]:
        given = tools or (self.book, self.buy)
        async with Fence.open(
            given, connection=self.cluster.connect(), journal=self.journal, tenant=None, **options
        ) as fence:
            yield fence
        assert self.cluster.prove().holds

    def decided(self) -> list[str]:
        return [f"{each.decision.event} {each.decision.verdict}" for each in self.cluster.decisions()]


def as_adapter(fence, function, handler, identity=HERE, **options):
    """Run `handler` as a framework's adapter does when the model asks for room 12."""
    tool = find_fenced_tool(function)
    return fence.around(ModelCall(lambda: identity, tool.name, arguments={"room": 12}, tool=tool, **options), handler)


# ---- 1. which call it is ---------------------------------------------------------------------------------------------


def test_the_same_call_has_one_effect_and_one_answer() -> None:
    async def scene() -> None:
        hotel = Hotel()
        async with hotel.fence() as fence:
            for _ in range(2):
                with fence.step("trip-7", step=3, tool_call_id="call_0", repeats="same"):
                    assert await hotel.book(12) == {"room": 12}
                    assert await hotel.book(room=12, wait=0) == {"room": 12}
        async with hotel.fence() as fence:  # another process
            with fence.step("trip-7", step=3, tool_call_id="call_0"):
                assert await hotel.book(12) == {"room": 12}
        assert hotel.starts == [12]

    run(scene())


def test_models_repeat_tool_call_ids_and_each_step_is_another_call() -> None:
    async def scene() -> None:
        hotel = Hotel()
        async with hotel.fence() as fence:
            for scope, step in (("trip-7", 3), ("trip-7", 4), ("trip-8", 3)):
                with fence.step(scope, step=step, tool_call_id="call_0"):
                    await hotel.book(12)
            with fence.step("trip-9", step=1, tool_call_id="call_0"):
                assert await asyncio.gather(hotel.book(1), hotel.book(2)) == [{"room": 1}, {"room": 2}]
        assert hotel.starts == [12, 12, 12, 1, 2]

    run(scene())


def test_a_call_that_nothing_identifies_is_refused() -> None:
    async def scene() -> None:
        hotel = Hotel()
        async with hotel.fence():
            with pytest.raises(UsageError, match=r"fence\.step"):
                await hotel.book(12)
            assert await hotel.buy("order 1", 12) == "room 12"  # by its key
        assert hotel.starts == [12]

    run(scene())


def test_other_arguments_in_a_repeated_step_are_refused_while_the_first_effect_stands() -> None:
    async def scene() -> None:
        hotel = Hotel()
        async with hotel.fence() as fence:

            async def try_step(*rooms: int) -> None:
                with fence.step("trip-7", step=3, tool_call_id="call_0"):
                    await asyncio.gather(*map(hotel.book, rooms))

            await try_step(12)
            with pytest.raises(ToolChangedError, match="other arguments"):
                await try_step(13)
            await try_step(13, 12)  # concurrent calls may come in any order
            await fence.rollback("trip-7")
            await try_step(14)
        assert hotel.starts == [12, 13, 14]

    run(scene())


# ---- 2. one start ----------------------------------------------------------------------------------------------------


def test_a_retry_outside_the_fence_gets_the_standing_answer() -> None:
    async def scene() -> None:
        hotel = Hotel()
        async with hotel.fence() as fence:
            for _ in range(3):
                with fence.step("trip-7", step=3, tool_call_id="call_0"), pytest.raises(NotDone):
                    await hotel.book(12, fails="reset")
        assert (hotel.starts, hotel.held) == ([12], {})

    run(scene())


# ---- 3. cancelled ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("undo_if_cancelled", [False, True])
@pytest.mark.parametrize("steps", [*range(0, 14, 2), 100])
def test_a_cancelled_request_leaves_its_call_to_the_resumed_run_or_has_it_undone(
    steps: int, undo_if_cancelled: bool
) -> None:
    async def scene() -> None:
        hotel = Hotel()

        async def ask(fence: Fence) -> Any:
            async def execute() -> Any:
                return await hotel.book(12, wait=1)

            return await as_adapter(fence, hotel.book, execute, undo_if_cancelled=undo_if_cancelled)

        async with hotel.fence() as fence:
            asked = asyncio.create_task(ask(fence))
            for _ in range(steps):
                await asyncio.sleep(0)
            asked.cancel()
            with pytest.raises(asyncio.CancelledError):
                await asked
            if undo_if_cancelled and steps:
                with pytest.raises(NotDone):
                    await ask(fence)
            else:
                assert await ask(fence) == {"room": 12}
        assert len(hotel.starts) <= 1
        assert list(hotel.held.values()) == ([] if undo_if_cancelled and steps else [12])

    run(scene())


def test_a_call_that_is_cancelled_after_its_answer_is_named_in_the_log(caplog: pytest.LogCaptureFixture) -> None:
    hotel = Hotel()

    async def scene() -> None:
        async def execute() -> Any:
            return await hotel.book(12, wait=1)

        async with hotel.fence() as fence:
            asked = asyncio.create_task(as_adapter(fence, hotel.book, execute, undo_if_cancelled=True))
            await asyncio.sleep(0.5)
            hotel.cluster.stop_processor()
            await asyncio.sleep(1)
            asked.cancel()
            await asyncio.wait([asked])
            hotel.cluster.start_processor()
            await asyncio.sleep(1)
            assert list(hotel.held.values()) == [12]
            assert "cancelled after its tool had answered, so its effect stands" in caplog.text

    run(scene())


def test_a_cancellation_is_repeated_until_the_log_has_it() -> None:
    """The tool ends while the log is away, and its success would be in the log first."""
    hotel = Hotel()

    @fenced(undo=hotel.free, timeout=300)
    async def book(room: int) -> str:
        hotel.take(room)
        await asyncio.sleep(20)
        return "yours"

    async def scene() -> None:
        async def execute() -> Any:
            return await book(12)

        async with hotel.fence(book, answer_timeout_ms=5_000) as fence:
            asked = asyncio.create_task(as_adapter(fence, book, execute, undo_if_cancelled=True))
            await asyncio.sleep(1)
            hotel.cluster.disconnect()
            asked.cancel()
            await asyncio.wait([asked])
            await asyncio.sleep(100)
            assert list(hotel.held.values()) == [12]
            hotel.cluster.reconnect()
            await asyncio.sleep(100)
            assert hotel.held == {}

    run(scene())


@pytest.mark.parametrize("cancelled", [(0,), (1,), (0, 1), (1, 0)])
def test_a_call_that_two_wait_for_is_undone_when_both_are_cancelled(cancelled: tuple[int, ...]) -> None:
    async def scene() -> None:
        hotel = Hotel()

        async def ask(fence: Fence, who: int) -> Any:
            async def execute() -> Any:
                return await hotel.book(12, wait=3)

            identity = CallIdentity("trip-7", str(who), "call_0")
            return await as_adapter(fence, hotel.book, execute, identity, undo_if_cancelled=True)

        tool = find_fenced_tool(hotel.book)
        assert tool is not None
        tool.key = lambda args: args["room"]
        async with hotel.fence() as fence:
            asked = [asyncio.create_task(ask(fence, who)) for who in range(2)]
            await eventually(lambda: hotel.starts)
            for who in cancelled:
                asked[who].cancel()
                await asyncio.sleep(0.5)
            told = await asyncio.gather(*asked, return_exceptions=True)
            await asyncio.sleep(60)
        assert [answer for answer in told if not isinstance(answer, asyncio.CancelledError)] == [{"room": 12}] * (
            2 - len(cancelled)
        )
        assert (hotel.starts, list(hotel.held.values())) == ([12], [12] if len(cancelled) == 1 else [])

    run(scene())


# ---- 4. asking somebody ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("where", ["before the tool", "in the tool"])
def test_a_question_is_no_answer_and_the_resumed_run_starts_the_tool(where: str) -> None:
    async def scene() -> None:
        hotel, answers = Hotel(), list[str]()

        def ask() -> None:
            if len(answers) < 2:
                raise AsksError("are you sure?")

        @fenced(undo=hotel.free)
        async def sell(room: int) -> str:
            if where == "in the tool":
                ask()
            hotel.take(room)
            return "sold"

        async def execute() -> Any:
            if where == "before the tool":
                ask()
            return await sell(12)

        for _ in range(2):
            async with hotel.fence(sell) as fence:
                with pytest.raises(AsksError, match="sure"):
                    await as_adapter(fence, sell, execute, asks=(AsksError,))
            answers.append("yes")
        async with hotel.fence(sell) as fence:
            for _ in range(2):
                told = await as_adapter(fence, sell, execute, asks=(AsksError,))
                assert told == "sold"
        assert (hotel.starts, hotel.undone) == ([12], [])

    run(scene())


# ---- 5. "no effect" --------------------------------------------------------------------------------------------------


def test_a_declared_exception_says_that_there_was_no_effect_also_when_the_run_is_resumed() -> None:
    async def scene() -> None:
        hotel = Hotel()
        for _ in range(2):
            async with hotel.fence() as fence:
                with (
                    fence.step("trip-7", step=3, tool_call_id="call_0"),
                    pytest.raises(SeatTakenError, match="room 12"),
                ):
                    await hotel.book(12, fails="taken")
        assert hotel.undone == []

    run(scene())


def test_an_answer_that_says_that_the_tool_failed_rolls_back_the_function_that_has_run() -> None:
    async def scene() -> None:
        hotel = Hotel()

        async def execute() -> Any:
            await hotel.book(12)
            return ErrorAnswer("its answer does not fit the schema")

        async with hotel.fence() as fence:
            with pytest.raises(NotDone, match="taken back"):
                await as_adapter(fence, hotel.book, execute)
        assert (hotel.starts, hotel.held) == ([12], {})

    run(scene())


# ---- 6. JSON ---------------------------------------------------------------------------------------------------------


def test_arguments_and_answers_are_the_same_on_the_first_run_and_on_a_resumed_one() -> None:
    @dataclass
    class Stay:
        room: int
        nights: tuple[date, ...]

    async def scene() -> None:
        hotel = Hotel()

        @fenced(undo=hotel.free)
        async def stay(first: date, rooms: set[int]) -> Stay:
            hotel.take(12)
            return Stay(12, (first,))

        for _ in range(2):
            async with hotel.fence(stay) as fence:
                with fence.step("trip-7", step=3, tool_call_id="call_0"):
                    told: Any = await stay(date(2026, 12, 24), {3, 1, 2})
                assert told == Stay(12, (date(2026, 12, 24),))
        assert hotel.starts == [12]

    run(scene())


def test_a_tool_whose_answer_can_have_no_json_is_refused_at_the_start() -> None:
    async def scene() -> None:
        @fenced(undo=None, key=None)
        async def lock() -> threading.Event:
            return threading.Event()

        with pytest.raises(UsageError, match="has no JSON"):
            async with Hotel().fence(lock):
                pass

    run(scene())


def test_arguments_that_are_too_large_are_told_to_the_model() -> None:
    async def scene() -> None:
        hotel = Hotel()
        async with hotel.fence() as fence:
            for size in (300_000, 3_000_000):
                with fence.step("trip-7", step=size, tool_call_id="call_0"), pytest.raises(NotDone) as raised:
                    await hotel.book("x" * size)  # type: ignore[arg-type]
                assert "arguments are too large" in str(raised.value)
                assert raised.value.is_without_effect

    run(scene())


# ---- 7. a key --------------------------------------------------------------------------------------------------------


def test_under_a_key_arguments_that_are_worded_anew_are_refused() -> None:
    async def scene() -> None:
        hotel = Hotel()
        async with hotel.fence():
            assert await hotel.buy("order 1", 12) == "room 12"
            with pytest.raises(KeyConflictError):
                await hotel.buy("order 1", 13)
            assert await hotel.buy("order 2", 13) == "room 13"
        assert hotel.starts == [12, 13]

    run(scene())


def test_a_failure_without_an_effect_leaves_the_key_free() -> None:
    async def scene() -> None:
        hotel = Hotel()
        async with hotel.fence():
            for _ in range(2):
                with pytest.raises(SeatTakenError):
                    await hotel.buy("order 1", 12, fails=True)
            assert await hotel.buy("order 1", 13) == "room 13"
            assert await hotel.buy("order 1", 13) == "room 13"
        assert hotel.starts == [13]

    run(scene())


def test_agents_that_share_a_log_and_not_a_name_undo_their_own_calls_only() -> None:
    async def scene() -> None:
        hotels = [Hotel(), Hotel()]
        cluster = hotels[1].cluster = hotels[0].cluster
        async with hotels[0].fence(name="north"), hotels[1].fence(name="south"):
            for hotel in hotels:
                assert await hotel.buy("order 1", 12) == "room 12"
                with pytest.raises(NotDone):
                    await hotel.buy("order 2", 13, slow=True)
            await asyncio.sleep(60)
        assert [list(hotel.held.values()) for hotel in hotels] == [[12], [12]]
        assert [{undo.args["room"] for undo in hotel.undone} for hotel in hotels] == [{13}, {13}]
        assert {found.decision.call_id.split("/")[1] for found in cluster.decisions()} == {"north%2Fbuy", "south%2Fbuy"}

    run(scene())


# ---- 8. what the model is told ---------------------------------------------------------------------------------------


def test_a_slow_tool_is_undone_until_it_has_answered_and_only_then_may_the_model_try_again() -> None:
    async def scene() -> None:
        hotel, told = Hotel(), list[str]()
        async with hotel.fence() as fence:
            with fence.step("trip-7", step=3, tool_call_id="call_0"):
                for _ in range(2):
                    with pytest.raises(NotDone) as raised:
                        await hotel.book(12, wait=20)
                    told.append(str(raised.value))
                    await eventually(lambda: len(hotel.undone) >= 2)
                    await asyncio.sleep(1)
        assert "is being undone" in told[0]
        assert "has been undone" in told[1]
        for text in told:
            assert "did not answer in time" in text
        assert "You may retry it" in told[0]
        assert "You may retry it" in told[1]
        assert (hotel.starts, hotel.held) == ([12], {})
        assert [undo.result for undo in hotel.undone] == [None, None, {"room": 12}]
        assert hotel.undone[0].args == {"room": 12, "wait": 20, "fails": ""}
        assert "RESULT REJECT" in hotel.decided()

    run(scene())


@pytest.mark.parametrize("away", ["the processor", "the cluster"])
def test_where_the_fence_cannot_be_reached_the_run_stops_and_can_be_resumed(away: str) -> None:
    async def scene() -> None:
        hotel = Hotel()
        async with hotel.fence(answer_timeout_ms=10_000) as fence:
            with fence.step("trip-7", step=3, tool_call_id="call_0"):
                hotel.cluster.stop_processor() if away == "the processor" else hotel.cluster.disconnect()
                with pytest.raises(FenceAwayError):
                    await hotel.book(12)
                hotel.cluster.start_processor() if away == "the processor" else hotel.cluster.reconnect()
                assert await hotel.book(12) == {"room": 12}
        assert hotel.starts == [12]

    run(scene())


def test_a_processor_that_is_away_for_fifteen_seconds_costs_nothing() -> None:
    async def scene() -> None:
        hotel = Hotel()
        async with hotel.fence() as fence:
            for step, wait in ((1, 0), (2, 3)):
                with fence.step("trip-7", step=step, tool_call_id="call_0"):
                    asked = asyncio.create_task(hotel.book(step, wait=wait))
                    if wait:
                        await eventually(lambda step=step: step in hotel.starts)
                    hotel.cluster.stop_processor()
                    await asyncio.sleep(15)
                    hotel.cluster.start_processor()
                    assert await asked == {"room": step}
        assert (hotel.starts, hotel.undone) == ([1, 2], [])

    run(scene())


# ---- 9. no undo ------------------------------------------------------------------------------------------------------


def test_a_tool_that_says_nothing_of_an_undo_is_refused_at_the_start() -> None:
    @fenced
    async def pay() -> None: ...

    @fenced(timeout=5)
    async def refund() -> None: ...

    async def unfenced() -> None: ...

    async def scene() -> None:
        for tool, why in ((pay, "pay is fenced and has no undo"), (refund, "no undo"), (unfenced, "not fenced")):
            with pytest.raises(UsageError, match=why):
                async with Hotel().fence(tool):
                    pass

    run(scene())


def test_an_undo_that_cannot_be_called_is_refused_at_once() -> None:
    def free() -> None: ...

    def free_one_of(undo: Undo, room: int) -> None: ...

    for undo in (free, free_one_of):
        with pytest.raises(UsageError, match="one argument"):
            fenced(undo=undo)
    for good in (print, lambda undo, at=None: None, Hotel().free):
        fenced(undo=good)


def test_a_tool_without_an_undo_is_left_to_a_person(caplog: pytest.LogCaptureFixture) -> None:
    async def scene() -> None:
        hotel, told = Hotel(), list[str]()

        @fenced(undo=None, key=None, timeout=5)
        async def mail(to: str) -> None:
            hotel.take(to)
            await asyncio.sleep(10)

        async with hotel.fence(mail) as fence:
            with fence.step("trip-7", step=3, tool_call_id="call_0"):
                for _ in range(2):
                    with pytest.raises(NotDone) as raised:
                        await mail("a guest")
                    told.append(str(raised.value))
                    await asyncio.sleep(60)
            assert isinstance(raised.value.outcome, Escalated)
        assert ["flagged for an operator" in text for text in told] == [False, True]
        assert all("It is not known" in text and "being undone" not in text for text in told)
        assert hotel.starts == ["a guest"]

    run(scene())
    assert "a call needs a person" in caplog.text


# ---- 10. what former processes have left -----------------------------------------------------------------------------


def test_the_next_start_undoes_what_a_process_left_that_died() -> None:
    async def scene() -> None:
        hotel = Hotel()
        async with hotel.cluster.connect() as connection:
            dies = asyncio.create_task(_book_and_die(hotel, connection))
            await eventually(lambda: hotel.starts)
            dies.cancel()
        await asyncio.sleep(600)  # the watchdog has ended the call
        assert len(hotel.held) == 1
        async with hotel.fence(hotel.book):
            await eventually(lambda: not hotel.held)
        assert hotel.undone[0].args["room"] == 12

    run(scene())


@pytest.mark.parametrize("dies", [False, True])
def test_of_two_replicas_the_one_that_has_made_the_call_undoes_it_or_else_the_other(dies: bool) -> None:
    async def scene() -> None:
        hotel, undone = Hotel(), list[str]()
        ours, theirs = hotel.cluster.connect(), hotel.cluster.connect()

        def booking(replica: str) -> Any:
            async def free(undo: Undo) -> None:
                undone.append(replica)
                await asyncio.sleep(1)
                if dies and replica == "ours":
                    await asyncio.Event().wait()

            @fenced(undo=free, timeout=20)
            async def book(room: int) -> None:
                raise ConnectionError

            return book

        book = booking("ours")
        async with Fence.open([booking("theirs")], connection=theirs, tenant=None):
            lives = asyncio.create_task(_book_once(book, ours))
            await asyncio.sleep(25)  # a request of an undo may land for 30 s, so the other replica waits
            assert set(undone) == {"ours"}
            await asyncio.sleep(20)
            assert undone == (["ours", "theirs", "theirs"] if dies else ["ours"] * 3)
            lives.cancel()
            await asyncio.wait([lives])
        assert "COMPENSATION REJECT" not in hotel.decided()

    run(scene())


async def _book_once(book: Any, connection: Any) -> None:
    async with Fence.open([book], connection=connection, tenant=None) as fence:
        with fence.step("trip-7", step=1, tool_call_id="call_0"), pytest.raises(NotDone):
            await book(12)
        await asyncio.Event().wait()


async def _book_and_die(hotel: Hotel, connection: Any) -> None:
    """As a process that ends in the middle: it says nothing more."""
    from epochfence.clients import Planner

    async def book(tool_run: Any) -> None:
        hotel.starts.append(12)
        hotel.held[tool_run.idempotency_key] = 12
        connection.close()
        await asyncio.Event().wait()

    await Planner(connection, "agent").run(book, {"room": 12}, call_id="7", timeout_ms=5_000)


# ---- plain functions, threads and event loops ------------------------------------------------------------------------


def test_plain_functions_without_an_event_loop() -> None:
    held, undone = dict[str, int](), threading.Event()

    def free(undo: Undo) -> None:
        held.pop(undo.key, None)
        undone.set()

    @fenced(undo=free, timeout=60)
    def book(room: int, too_late: threading.Event | None = None) -> str:
        held[this_call().idempotency_key] = room
        return f"room {room}"

    @fenced(undo=free, timeout=0.3)
    def book_late(room: int) -> None:
        held[this_call().idempotency_key] = room
        undone.wait(60)

    with Fence.start([book, book_late], connection=MemoryCluster().connect(), tenant=None) as fence:
        with fence.step("trip-7", step=1, tool_call_id="call_0"):
            assert book(12) == "room 12"
        with fence.step("trip-7", step=2, tool_call_id="call_0"), pytest.raises(NotDone):
            book_late(13)
        assert undone.wait(60)
    assert list(held.values()) == [12]
    with pytest.raises(UsageError, match="no Fence is open"):
        book(12)


def test_an_event_loop_of_its_own_for_each_run() -> None:
    hotel = Hotel()
    loops = set()

    @fenced(undo=hotel.free)
    async def book(room: int) -> int:
        loops.add(asyncio.get_running_loop())
        hotel.take(room)
        return room

    async def turn(fence: Fence, room: int) -> int:
        with fence.step("trip-7", step=room, tool_call_id="call_0"):
            return await book(room)

    with Fence.start([book], connection=hotel.cluster.connect(), tenant=None) as fence:
        assert [asyncio.run(turn(fence, room)) for room in (1, 2, 2)] == [1, 2, 2]
    assert (hotel.starts, len(loops)) == ([1, 2], 2)


def test_a_plain_function_does_not_wait_for_its_own_event_loop() -> None:
    async def scene() -> None:
        hotel = Hotel()

        @fenced(undo=hotel.free)
        def book(room: int) -> int:
            hotel.take(room)
            return room

        async with hotel.fence(book) as fence:
            with fence.step("trip-7", step=1, tool_call_id="call_0"):
                with pytest.raises(MisplacedError, match="async def"):
                    book(12)
                assert await asyncio.to_thread(book, 12) == 12

    run(scene())


def test_a_fence_that_cannot_start_says_why() -> None:
    with pytest.raises(UsageError, match="not fenced"):
        Fence.start([print], tenant=None)


def test_a_fenced_tool_may_call_another() -> None:
    async def scene() -> None:
        hotel = Hotel()

        @fenced(undo=hotel.free)
        async def trip(room: int) -> list[Any]:
            return [await hotel.book(room), await hotel.book(room), await hotel.book(room + 1)]

        async with hotel.fence(trip, hotel.book) as fence:
            for _ in range(2):
                with fence.step("trip-7", step=1, tool_call_id="call_0"):
                    assert await trip(1) == [{"room": 1}, {"room": 1}, {"room": 2}]
        assert hotel.starts == [1, 1, 2]

    run(scene())


def test_a_tool_that_is_not_fenced_may_call_one_that_is() -> None:
    async def scene() -> None:
        hotel = Hotel()

        async def plan():
            return [await hotel.book(1), await hotel.book(2)]

        async with hotel.fence() as fence:
            for _ in range(2):
                assert await fence.around(ModelCall(lambda: HERE, "plan"), plan) == [{"room": 1}, {"room": 2}]
            await fence.around(ModelCall(lambda: CallIdentity("trip-7", "3", "call_1"), "plan"), partial(hotel.book, 1))
            with fence.step(HERE.scope, step=HERE.step, tool_call_id=HERE.tool_call_id):
                await hotel.book(1)
        assert hotel.starts == [1, 2, 1, 1]

    run(scene())

"""Requests that land after their functions have ended: those of undos, and jobs that were accepted with a 202."""

import asyncio
from contextlib import asynccontextmanager, suppress
from functools import wraps

import pytest

from epochfence.agents import Fence, NotDone, this_call
from epochfence.calls import PersonNeeded
from epochfence.calls.recovery import open_calls
from epochfence.clients import NotCompensated
from epochfence.clients.operator import Operator
from epochfence.testing import MemoryCluster, run
from tests.support.replicas.on_call import escalate
from tests.support.tool_defaults import fenced_with_defaults

RESOURCE = {"resource": lambda args: "row"}
either_lock = pytest.mark.parametrize("options", [{}, RESOURCE], ids=["equal call", "resource"])


def now_s():
    return asyncio.get_running_loop().time()


def in_virtual_time(test):
    return wraps(test)(lambda **given: run(test(**given)))


class Hall:
    """The undo frees a seat by its number. `bookings` and `undos` hold functions that replace the next runs."""

    def __init__(self, **options):
        self.cluster = MemoryCluster(1, snapshot_interval=1)
        self.seats = set()
        self.bookings, self.undos, self.undo_times, self.alerts = [], [], [], []
        self.log_delay_s = 0
        self._steps = 0

        async def release(undo):
            self.log_delay_s = 0
            self.undo_times.append(round(now_s()))
            await self.undos.pop(0)(undo.args["seat"]) if self.undos else self.seats.discard(undo.args["seat"])

        @fenced_with_defaults(undo=release, timeout=10, **options)
        async def book(seat: int) -> str:
            await self.bookings.pop(0)(seat) if self.bookings else self.seats.add(seat)
            return this_call().call_id

        self.tool = book

    @asynccontextmanager
    async def open(self, *more_tools, **options):
        async with self.cluster.connect() as connection:
            append = connection.append

            async def append_slowly(event):
                position = await append(event)
                await asyncio.sleep(self.log_delay_s)
                return position

            connection.append = append_slowly
            tools = [self.tool, *more_tools]
            async with Fence.open(
                tools, connection=connection, on_attention=self._alert, tenant=None, **options
            ) as fence:
                yield fence

    async def _alert(self, story):
        self.alerts.append(story.call_id)

    async def book(self, fence, seat):
        self._steps += 1
        with fence.step("chat", step=self._steps, tool_call_id="a"):
            return await self.tool(seat)

    def lose_next_undo(self, raises_s=1, lands_s=19.9):
        async def undo(seat):
            asyncio.get_running_loop().call_later(lands_s, self.seats.discard, seat)
            await asyncio.sleep(raises_s)
            raise TimeoutError

        self.undos.append(undo)

    async def accept(self, seat):
        asyncio.get_running_loop().call_later(19.9, self.seats.add, seat)

    async def final_seats(self):
        await asyncio.sleep(120)
        assert self.cluster.prove().holds
        return self.seats


def raises(error):
    async def function(_):
        raise error

    return function


@either_lock
@pytest.mark.parametrize(("log_delay_s", "raises_s", "lands_s"), [(0, 1, 19.9), (3, 9, 19.9), (0, 15, 24.9)])
@in_virtual_time
async def test_the_next_call_waits_until_a_failed_undo_can_no_longer_land(options, log_delay_s, raises_s, lands_s):
    hall = Hall(**options)
    hall.lose_next_undo(raises_s, lands_s)
    async with hall.open() as fence:
        first = await hall.book(fence, 12)
        hall.log_delay_s = log_delay_s
        await fence.undo(first)
        await hall.book(fence, 12)
        assert now_s() == pytest.approx(hall.undo_times[0] + lands_s, abs=0.7)
        assert await hall.final_seats() == {12}


@in_virtual_time
async def test_only_an_equal_call_waits_even_in_a_process_that_has_skipped_the_undo():
    hall = Hall()
    hall.lose_next_undo()
    async with hall.open() as fence:
        await fence.undo(await hall.book(fence, 12))
        await hall.book(fence, 13)
    async with hall.open() as fence:
        await hall.book(fence, 14)
        assert now_s() < 3
        await hall.book(fence, 12)
        assert await hall.final_seats() == {12, 13, 14}


@in_virtual_time
async def test_the_wait_for_a_failed_undo_is_limited():
    hall = Hall()
    hall.lose_next_undo()
    async with hall.open(wait_timeout_ms=5_000) as fence:
        await fence.undo(await hall.book(fence, 12))
        with pytest.raises(NotDone, match="is not over yet"):
            await hall.book(fence, 12)


@in_virtual_time
async def test_nobody_waits_for_an_undo_that_has_declared_that_it_did_nothing():
    hall = Hall()
    hall.undos = [raises(NotCompensated())]
    async with hall.open() as fence:
        await fence.undo(await hall.book(fence, 12))
        await hall.book(fence, 12)
        assert now_s() < 1


@either_lock
@in_virtual_time
async def test_an_operator_does_not_end_the_wait_for_an_undo(options):
    hall = Hall(**options)
    hall.lose_next_undo(raises_s=5)
    async with hall.open() as fence, hall.cluster.connect() as connection:
        first = await hall.book(fence, 12)
        undoing = asyncio.create_task(fence.undo(first))
        await asyncio.sleep(1)
        await escalate(hall.cluster, connection, f"undo/{first}")
        assert [decision async for decision in Operator(connection, "on call").no_effect(f"undo/{first}")]
        await undoing
        await hall.book(fence, 12)
        assert await hall.final_seats() == {12}


@pytest.mark.parametrize(
    ("options", "pause_s", "times"), [({"settle": 20}, 5, [5, 20]), ({"settle": 20}, 21, [21]), ({}, 0, [0])]
)
@in_virtual_time
async def test_the_last_undo_of_a_success_comes_settle_after_its_result(options, pause_s, times):
    hall = Hall(**options)
    async with hall.open() as fence:
        await hall.book(fence, 12)
        await asyncio.sleep(pause_s)
        report = await fence.rollback("chat")
    assert hall.undo_times == times
    assert ("once more" in str(report)) == (len(times) == 2)


@in_virtual_time
async def test_only_an_equal_call_waits_for_the_last_undo_after_a_202():
    hall = Hall(settle=20)
    hall.bookings = [hall.accept] * 3
    async with hall.open() as fence:
        for seat in (1, 2, 3):
            await hall.book(fence, seat)
        for _ in range(2):
            report = await fence.rollback("chat")
            assert (len(report.undone), report.settling) == (3, report.undone)
        await hall.book(fence, 4)
        assert now_s() < 1
        await hall.book(fence, 2)
        assert await hall.final_seats() == {2, 4}


@in_virtual_time
async def test_an_earlier_undo_on_the_resource_waits_for_the_last_undo_after_a_202():
    hall = Hall(settle=20, **RESOURCE)
    async with hall.open() as fence:
        await hall.book(fence, 1)
        await asyncio.sleep(30)
        hall.bookings = [hall.accept]
        await hall.book(fence, 2)
        await fence.rollback("chat")
        assert (hall.undo_times, await hall.final_seats()) == ([30, 50, 50], set())


@in_virtual_time
async def test_the_next_process_runs_the_last_undo_of_a_failed_transaction():
    hall = Hall(settle=100)
    hall.bookings = [hall.accept]
    async with hall.open() as fence:
        with suppress(KeyError):
            async with fence.transaction("trip", timeout=60):
                await hall.tool(12)
                raise KeyError
    assert now_s() < 1
    async with hall.open():
        assert await hall.final_seats() == set()


@in_virtual_time
async def test_an_outer_tool_on_the_resource_waits_for_the_last_undo_of_its_inner_call():
    hall = Hall(settle=20, **RESOURCE)

    @fenced_with_defaults(undo=None, timeout=60, **RESOURCE)
    async def rebook() -> None:
        await fence.undo(await hall.tool(12))
        hall.seats.add(12)

    async with hall.open(rebook) as fence:
        with fence.step("chat", step=1, tool_call_id="a"):
            await rebook()
        assert await hall.final_seats() == {12}


@in_virtual_time
async def test_an_undo_that_was_refused_once_and_then_fails_is_still_retried():
    hall = Hall(**RESOURCE)
    hall.undos = [raises(PersonNeeded("boarding")), *[raises(ConnectionError())] * 8]
    async with hall.open() as fence:
        await asyncio.wait_for(fence.undo(await hall.book(fence, 12)), 1_000)
        await hall.book(fence, 13)
        assert await hall.final_seats() == {13}


@in_virtual_time
async def test_a_refused_first_undo_is_not_reported_as_undone():
    hall = Hall(settle=20)
    hall.undos = [raises(PersonNeeded("boarded"))] * 20
    async with hall.open() as fence:
        report = await fence.undo(await hall.book(fence, 12))
    assert (report.undone, [call.reason for call in report.not_undone]) == ([], ["boarded"])


@pytest.mark.parametrize("limit", ["_MAX_AT_RISK_TARGETS", "_MAX_DUPLICATES_PER_TARGET"])
@in_virtual_time
async def test_a_late_result_spares_a_booking_that_a_cache_has_forgotten(monkeypatch, limit):
    monkeypatch.setattr(open_calls, limit, 1)
    hall = Hall(no_effect=KeyError)
    hall.bookings = [lambda _: asyncio.sleep(100)] * 2
    other = Hall(no_effect=KeyError)
    other.cluster, other.seats, other._steps = hall.cluster, hall.seats, 10
    async with hall.open() as fence:
        for seat in (12, 13):
            with pytest.raises(NotDone):
                await hall.book(fence, seat)
        await asyncio.sleep(30)
        await hall.book(fence, 14)
        async with other.open() as new_fence:  # it has skipped the hung calls, so it registers under no target
            await other.book(new_fence, 12)
            other.bookings = [raises(KeyError())]
            with pytest.raises(KeyError):
                await other.book(new_fence, 12)
        assert (await hall.final_seats(), len(hall.alerts)) == ({12, 14}, 1)


@in_virtual_time
async def test_an_interrupted_step_is_reported_although_a_cache_has_forgotten_it(monkeypatch):
    monkeypatch.setattr("epochfence.agents.history.step_outcomes._MAX_TRACKED", 1)
    hall = Hall()
    hall.bookings = [lambda _: asyncio.sleep(2)] * 2
    async with hall.open() as fence:
        for seat in (12, 13):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(hall.book(fence, seat), 1)
        await asyncio.sleep(5)
        missed = await fence.missed("chat", is_known=lambda *_: True)
        assert len(missed.calls) == 2


@in_virtual_time
async def test_a_retry_lands_in_time_although_its_lease_was_answered_late():
    hall = Hall(in_doubt="finish", idempotent=True, max_attempts=2, max_timeout=200)

    async def fail(_):
        hall.log_delay_s = 4
        raise TimeoutError

    async def land_late(seat):
        hall.log_delay_s = 0
        timeouts_s.append(this_call().deadline_s - now_s())
        await hall.accept(seat)
        raise TimeoutError

    timeouts_s = []
    hall.bookings = [fail, land_late]
    async with hall.open() as fence:
        with pytest.raises(NotDone):
            await hall.book(fence, 12)
        assert (await hall.final_seats(), timeouts_s) == (set(), [pytest.approx(10)])


@in_virtual_time
async def test_a_call_that_awaits_only_its_last_undo_does_not_stop_the_replay_of_its_step():
    hall = Hall(settle=20, no_effect=KeyError)
    hall.bookings = [raises(KeyError())]
    async with hall.open() as fence:
        with fence.step("chat", step=1, tool_call_id="a"):
            with pytest.raises(KeyError):
                await hall.tool(12)
            await fence.undo(await hall.tool(14))
        with fence.step("chat", step=1, tool_call_id="a"):
            await hall.tool(12)
        assert await hall.final_seats() == {12}

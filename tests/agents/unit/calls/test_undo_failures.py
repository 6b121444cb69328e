"""An undo fails, hangs or dies, or the log fails while it runs."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from epochfence.calls import Key, PersonNeeded
from epochfence.calls.tools import CannotUndoNow
from epochfence.clients.compensator import NotCompensated
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Compensating, Escalated
from epochfence.errors import ClusterError
from epochfence.protocol.events import Compensation
from tests.support.logs.scripted_calls import (
    FAILS,
    HANGS,
    Reply,
    about,
    now,
    of_type,
    scenario,
    to_ledger,
)

NEEDS_OPERATOR = Reply(error=lambda: PersonNeeded("it has shipped"))


async def booked(fleet, resources=(), **options):
    replica = await fleet.replica(**options)
    await replica.book("a", resources=resources)
    return replica


@scenario
async def test_no_undo_runs_without_its_lease(fleet):
    replica = await booked(fleet)
    replica.fail(to_ledger("undos/"), times=3)
    assert (await replica.calls.undo("a")).undone == [("a", "book")]
    assert fleet.undo.times == about([0.7])


@scenario
async def test_a_failed_release_is_retried_before_the_resource_is_reported_free(fleet):
    replica = await booked(fleet, ["row"])
    replica.fail(to_ledger("undos/"), skip=1, times=3)
    await replica.calls.undo("a")
    assert now() == about(0.7)
    await replica.book("b", resources=["row"])
    assert (fleet.undo.times, fleet.tool.times) == (about([0]), about([0, 0.7]))


@scenario
async def test_a_release_whose_acknowledgement_is_lost_is_not_taken_for_a_slow_undo(fleet):
    replica = await booked(fleet, ["row"])
    replica.fail(to_ledger("undos/"), skip=1, is_written=True)
    assert (await replica.calls.undo("a")).undone
    assert fleet.count_lines("took longer than timeout + settle") == 0


@scenario
async def test_a_failed_ok_is_sent_again_without_another_undo(fleet):
    replica = await booked(fleet)
    replica.fail(of_type(Compensation), times=3)
    assert (await replica.calls.undo("a")).undone
    assert (fleet.undo.times, now()) == (about([0]), about(0.7))


@scenario
async def test_a_failure_that_cannot_be_recorded_at_once_still_releases_the_lease(fleet):
    replica = await booked(fleet)
    fleet.undo.replies = [FAILS]
    replica.fail(to_ledger("undos/"), skip=1, times=3)
    await replica.calls.undo("a")
    assert (fleet.undo.times, fleet.seats) == (about([0, 1.2]), [])


@pytest.mark.parametrize(("error", "free_at"), [(ConnectionError, 15), (lambda: NotCompensated("no"), 2.5)])
@scenario
async def test_a_failed_undo_holds_its_resource_while_its_request_can_land(fleet, error, free_at):
    replica = await booked(fleet, ["row"])
    fleet.undo.replies = [Reply(2, error)]
    undoing = asyncio.create_task(replica.calls.undo("a"))
    await asyncio.sleep(1)
    await replica.book("b", resources=["row"])
    assert (await undoing).undone
    assert (fleet.tool.times, fleet.seats) == (about([0, free_at]), ["b"])


@pytest.mark.parametrize(("takes", "runs"), [([119.9], 1), ([120.1], 2)])
@scenario
async def test_an_undo_has_two_minutes(fleet, takes, runs):
    replica = await booked(fleet, max_timeout_ms=600_000)
    fleet.undo.replies = [Reply(seconds) for seconds in takes]
    await replica.calls.undo("a")
    assert (len(fleet.undo.times), fleet.seats) == (runs, [])


@scenario
async def test_a_hanging_undo_gets_its_whole_lease_and_then_twice_that(fleet):
    replica = await booked(fleet, timeout_ms=125_000, max_timeout_ms=600_000)
    fleet.undo.replies = [HANGS, HANGS]
    await replica.calls.undo("a")
    assert fleet.undo.times == about([0, 130.5, 391.5])


@scenario
async def test_another_replica_waits_for_the_lease_of_a_dead_undo(fleet):
    replica = await booked(fleet)
    fleet.undo.replies = [HANGS]
    await replica.calls.undo("a", wait=False)
    await asyncio.sleep(1)
    await replica.crash()
    await fleet.replica()
    await asyncio.sleep(13.9)
    assert fleet.seats == ["a"]
    await asyncio.sleep(5.2)  # it polls
    assert fleet.seats == []


@pytest.mark.parametrize(("seconds", "lines"), [(14.9, 0), (21, 1)])
@scenario
async def test_an_undo_that_another_replica_overtakes_is_reported(fleet, seconds, lines):
    replica = await booked(fleet)
    await fleet.replica()
    fleet.undo.replies = [Reply(seconds), Reply(10)]
    await replica.calls.undo("a")
    await asyncio.sleep(15)
    assert fleet.count_lines("took longer than timeout + settle") == lines
    assert len(fleet.undo.times) == 1 + lines


@pytest.mark.parametrize("is_stalled_twice", [False, True], ids=["at the lease", "at its renewal"])
@scenario
async def test_a_replica_that_stalls_beyond_its_lease_leaves_the_undo_to_the_next(fleet, is_stalled_twice):
    replica = await booked(fleet)
    await fleet.replica()
    fleet.undo.replies = [Reply(12)]
    if is_stalled_twice:
        replica.delay(to_ledger("undos/"), 1, is_written=True)
    replica.delay(to_ledger("undos/"), 22, skip=int(is_stalled_twice), is_written=True)
    await replica.calls.undo("a")
    assert (len(fleet.undo.times), fleet.seats) == (1, [])


@scenario
async def test_an_undo_whose_lease_cannot_be_renewed_waits_and_has_not_failed(fleet):
    replica = await booked(fleet, ["row"])
    replica.delay(to_ledger("undos/"), 0.3, is_written=True)
    replica.fail(to_ledger("undos/"), skip=1, times=3)
    await replica.calls.undo("a")
    assert (fleet.undo.times, now()) == (about([0.6]), about(0.6))


@scenario
async def test_a_refusal_that_cannot_be_recorded_at_once_reaches_the_caller_and_ends_the_retries(fleet):
    replica = await booked(fleet)
    fleet.undo.replies = [NEEDS_OPERATOR] * 7
    replica.fail(lambda event: to_ledger("undos/")(event) and b"shipped" in event.arguments, times=8)
    assert (await replica.calls.undo("a")).not_undone == [("a", "book", "it has shipped")]
    await fleet.replica()
    await asyncio.sleep(400)
    assert fleet.seats == ["a"]


@scenario
async def test_only_the_last_undo_can_refuse(fleet):
    replica = await fleet.replica()
    fleet.tool.replies = [HANGS]
    fleet.undo.replies = [NEEDS_OPERATOR]
    await replica.book("a")
    await asyncio.sleep(10)
    assert (fleet.undo.times, fleet.states, fleet.seats) == (about([10, 15]), {"a": "undone"}, [])


@pytest.mark.parametrize("error", [ConnectionError, lambda: ClusterError("of another log")])
@scenario
async def test_the_seventh_failure_escalates_and_the_retries_go_on(fleet, error):
    replica = await booked(fleet)
    fleet.undo.replies = [Reply(error=error)] * 7
    undoing = asyncio.create_task(replica.calls.undo("a"))
    await asyncio.sleep(25.4)
    assert "needs a person" not in fleet.states.values()
    await asyncio.sleep(0.2)
    assert "needs a person" in fleet.states.values()
    assert (await undoing).undone
    assert (fleet.undo.times, fleet.seats) == (about([0, 0.5, 1.5, 3.5, 7.5, 15.5, 25.5, 51.5]), [])


@scenario
async def test_an_undo_without_credentials_is_asked_each_second_and_never_escalated(fleet):
    replica = await booked(fleet, can_undo=AsyncMock(side_effect=lambda *_: now() >= 3))
    fleet.undo.replies = [Reply(error=CannotUndoNow)] * 8
    await replica.calls.undo("a")
    assert (fleet.undo.times, fleet.seats) == (about(list(range(3, 12))), [])


@scenario
async def test_a_tool_runs_64_undos_at_once(fleet):
    replica = await fleet.replica()
    fleet.undo.replies = [Reply(1)] * 65
    for number in range(65):
        await replica.book(str(number), conversation=None)
        await replica.calls.undo(str(number), wait=False)
    await asyncio.sleep(3)
    assert fleet.undo.times == about([0] * 64 + [1])


@scenario
async def test_an_undone_key_is_reported_only_after_it_has_moved_on_to_its_next_run(fleet):
    replica = await fleet.replica()
    await replica.book("a", identity=Key("a"))
    replica.fail_for(2, to_ledger("key/a"))
    await replica.calls.undo("a")
    assert now() >= 2
    assert len(fleet.undo.times) == 1


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@scenario
async def test_a_refusal_is_no_failure_while_an_inner_call_cannot_be_undone(fleet, in_doubt):
    async def outer(call):
        await replica.book("inner", outer=call.run)
        raise NoEffect(b"sold out")

    async def undo(effect):
        if effect.call_id == "inner":
            raise PersonNeeded("it has shipped")

    replica = await fleet.replica(in_doubt=in_doubt, undo=undo)
    assert isinstance(await replica.book("outer", execute=outer), Compensating | Escalated)
    await asyncio.sleep(30)
    assert (fleet.states["outer"], fleet.seats) == ("needs a person", ["inner"])

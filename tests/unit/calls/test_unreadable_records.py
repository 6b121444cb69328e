"""A record that the log has lost, or does not deliver in time, is never taken for a call without an effect."""

import asyncio
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest

from epochfence.calls import Key
from epochfence.calls.monitoring.monitor import Monitor
from epochfence.calls.open_calls import compute_target
from epochfence.calls.skipped_calls import SkippedCalls
from epochfence.calls.typed_ledger import parse_json_object
from epochfence.clients.outcomes import Committed, Compensated
from epochfence.errors import ClusterError, LogError
from tests.support.logs.scripted_calls import (
    FAILS,
    delete_opening,
    scenario,
)


@pytest.mark.parametrize("method", ["tool_call", "decision", "until_current"])
@pytest.mark.parametrize(("seconds", "fails"), [(59.9, False), (60.1, True)])
@scenario
async def test_a_read_has_the_answer_timeout(fleet, method, seconds, fails):
    async def read_slowly(*place):
        await asyncio.sleep(seconds)
        return await read_now(*place)

    replica = await fleet.replica()
    success = await replica.book("a")
    reader = replica.calls.recovery.compensator if method == "until_current" else replica.connection
    read_now = getattr(reader, method)
    setattr(reader, method, read_slowly)
    actions = {
        "tool_call": partial(replica.book, "a", identity=Key("a")),
        "decision": partial(replica.calls.log.fetch_state_at, "a", success.seq),
        "until_current": partial(replica.book, "b"),
    }
    (end,) = await asyncio.gather(actions[method](), return_exceptions=True)
    assert isinstance(end, ClusterError if fails else Committed)


@scenario
async def test_a_missing_or_foreign_decision_gives_no_state(fleet):
    replica = await fleet.replica()
    success = await replica.book("a")
    assert await replica.calls.log.fetch_state_at("a", 1000) is None
    assert await replica.calls.log.fetch_state_at("b", success.seq) is None


@pytest.mark.parametrize("payload", [None, b"{", b"[1]", b"\xff"])
def test_an_entry_that_is_no_json_object_has_no_fields(payload):
    assert parse_json_object(payload) == {}


@scenario
async def test_a_rollback_names_a_call_whose_opening_is_deleted_and_undoes_the_others(fleet):
    replica = await fleet.replica()
    for seat in "abc":
        await replica.book(seat)
    delete_opening(replica, "b")
    report = await replica.calls.rollback("trip")
    await asyncio.sleep(10)
    assert [left.call_id for left in report.not_undone] == fleet.seats == ["b"]
    assert "needs a person" in fleet.states.values()


@scenario
async def test_an_undo_whose_opening_is_deleted_still_withholds_the_success(fleet):
    first = await fleet.replica()
    await first.book("a")
    await first.calls.undo("a")
    second = await fleet.replica()
    delete_opening(second, "undo/a")
    assert isinstance(await second.book("a"), Compensated)


@pytest.mark.parametrize("deleted", ["a", "undo/a"])
@scenario
async def test_an_undo_that_cannot_read_its_success_is_escalated(fleet, deleted):
    first = await fleet.replica(can_undo=AsyncMock(return_value=False))
    await first.book("a")
    await first.calls.undo("a", wait=False)
    await first.crash()
    delete_opening(await fleet.replica(), deleted)
    await asyncio.sleep(30)
    assert (fleet.states["undo/a"], fleet.undo.times) == ("needs a person", [])


@scenario
async def test_a_key_whose_arguments_are_deleted_keeps_its_answer(fleet):
    replica = await fleet.replica()
    success = await replica.book("a", identity=Key("a"))
    delete_opening(replica, "a")
    assert await replica.book("a", "other", identity=Key("a")) == success
    assert (fleet.seats, fleet.count_lines("cannot be read, or compared")) == (["a"], 1)


@scenario
async def test_a_caller_is_promised_no_undo_whose_records_are_deleted(fleet):
    replica = await fleet.replica(idempotent=True)
    fleet.tool.replies = [FAILS]
    delete_opening(replica, "a")
    started = replica.calls.start(replica.request("a"))
    await replica.calls.wait(started)
    assert (started.call.advice_inputs.can_undo, started.call.advice_inputs.lookup_found_nothing) == (False, False)


@scenario
async def test_a_failed_search_for_equal_calls_raises_and_is_repeated(fleet):
    replica = await fleet.replica()
    await replica.book("a")
    skipped, target = SkippedCalls(replica.connection, {"book": replica.tool}), compute_target(replica.tool, b"a")
    read_log = replica.connection.read
    replica.connection.read = Mock(side_effect=[read_log({}), ClusterError("away")])
    with pytest.raises(ClusterError):
        await skipped.find_duplicates(target, 0)
    replica.connection.read = read_log
    assert await skipped.find_duplicates(target, 0) == ["a"]


@pytest.mark.parametrize(("seconds", "searches_again"), [(3_599, False), (3_601, True)])
@scenario
async def test_a_search_is_kept_current_for_an_hour(fleet, seconds, searches_again):
    replica = await fleet.replica()
    skipped, target = SkippedCalls(replica.connection, {"book": replica.tool}), compute_target(replica.tool, b"a")
    assert await skipped.find_duplicates(target, 0) == []
    await asyncio.sleep(seconds)
    await replica.book("a")
    skipped.apply(fleet.cluster.decisions("a")[0])
    replica.connection.read = Mock(wraps=replica.connection.read)
    assert await skipped.find_duplicates(target, 0) == ["a"]
    assert replica.connection.read.called is searches_again


@scenario
async def test_a_fence_waits_out_an_outage_but_becomes_ready_without_deleted_escalations(fleet):
    replica = await fleet.replica()
    replica.calls.recovery.compensator.has_skipped = True
    replica.connection.open_work = AsyncMock(side_effect=[ClusterError("away"), LogError("deleted")])
    monitor = Monitor(replica.calls, "")
    async with monitor.running(has_journal=True):
        await asyncio.sleep(0.05)
        assert not monitor.health().ready
        await asyncio.sleep(1)
        assert monitor.health().ready
    assert fleet.count_lines("are not counted") == 1

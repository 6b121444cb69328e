"""A record that the log has lost, or does not deliver in time, is never taken for a call without an effect.

`replica.book("a")` books the seat "a" under the call id "a", and its undo has the id "undo/a". `fleet.seats` is the
backend. `delete_opening` makes one replica fail to read a call's ToolCall, as after a retention has deleted it.
"""

import asyncio
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest

from epochfence.agents import KeyConflictError
from epochfence.calls import Key
from epochfence.calls.call_log import parse_json_object
from epochfence.calls.monitoring.monitor import Monitor
from epochfence.calls.recovery.open_calls import compute_target
from epochfence.calls.recovery.skipped_calls import SkippedCalls
from epochfence.clients.outcomes import Committed, Compensated
from epochfence.errors import ClusterError, LogError
from tests.support.logs.scripted_calls import (
    FAILS,
    delete_opening,
    scenario,
)

ANSWER_TIMEOUT_S = 60
HOUR_S = 3_600


@pytest.mark.parametrize("method", ["tool_call", "decision", "until_current"])
@pytest.mark.parametrize(("seconds", "fails"), [(ANSWER_TIMEOUT_S - 0.1, False), (ANSWER_TIMEOUT_S + 0.1, True)])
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
    action_that_reads = {
        "tool_call": partial(replica.book, "a", "other", identity=Key("a", differences=lambda _: [])),
        "decision": partial(replica.calls.log.fetch_state_at, "a", success.seq),
        "until_current": partial(replica.book, "b"),  # a new call waits until the replica knows all open ones
    }[method]
    (outcome,) = await asyncio.gather(action_that_reads(), return_exceptions=True)
    assert isinstance(outcome, ClusterError if fails else Committed)


@scenario
async def test_a_missing_or_foreign_decision_gives_no_state(fleet):
    replica = await fleet.replica()
    success = await replica.book("a")
    beyond_the_log = success.seq + 1_000
    assert await replica.calls.log.fetch_state_at("a", beyond_the_log) is None
    assert await replica.calls.log.fetch_state_at("another call", success.seq) is None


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
    assert fleet.seats == ["b"]
    assert [left.call_id for left in report.not_undone] == ["b"]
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
    assert fleet.states["undo/a"] == "needs a person"
    assert fleet.undo.times == []  # the undo never ran


@scenario
async def test_a_key_whose_arguments_are_deleted_answers_only_an_identical_request(fleet):
    replica = await fleet.replica()
    success = await replica.book("a", identity=Key("a", differences=lambda _: []))
    delete_opening(replica, "a")
    with pytest.raises(KeyConflictError, match="cannot be compared"):
        await replica.book("a", "other", identity=Key("a", differences=lambda _: []))
    assert await replica.book("a", identity=Key("a", differences=lambda _: [])) == success
    assert fleet.seats == ["a"]


@scenario
async def test_a_caller_is_promised_no_undo_whose_records_are_deleted(fleet):
    replica = await fleet.replica(idempotent=True)
    fleet.tool.replies = [FAILS]
    delete_opening(replica, "a")
    started = replica.calls.start(replica.request("a"))
    await replica.calls.wait(started)
    assert not started.call.advice_inputs.can_undo
    assert not started.call.advice_inputs.lookup_found_nothing


@scenario
async def test_a_failed_search_for_equal_calls_raises_and_is_repeated(fleet):
    replica = await fleet.replica()
    await replica.book("a")
    skipped = SkippedCalls(replica.connection, {"book": replica.tool})
    target = compute_target(replica.tool, b"a")
    read_log = replica.connection.read
    replica.connection.read = Mock(side_effect=[read_log({}), ClusterError("away")])
    with pytest.raises(ClusterError):
        await skipped.find_duplicates(target, 0)
    replica.connection.read = read_log
    assert await skipped.find_duplicates(target, 0) == ["a"]


@pytest.mark.parametrize(("seconds", "searches_again"), [(HOUR_S - 1, False), (HOUR_S + 1, True)])
@scenario
async def test_a_search_is_kept_current_for_an_hour(fleet, seconds, searches_again):
    replica = await fleet.replica()
    skipped = SkippedCalls(replica.connection, {"book": replica.tool})
    target = compute_target(replica.tool, b"a")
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
        await asyncio.sleep(0.05)  # the first read meets the outage
        assert not monitor.health().ready
        await asyncio.sleep(1)  # its retry finds the records deleted
        assert monitor.health().ready
    assert fleet.count_lines("are not counted") == 1

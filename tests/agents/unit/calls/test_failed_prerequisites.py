"""A tool starts only if the log has all that its undo would need, and only before its deadline."""

import asyncio

import pytest

from epochfence.calls import Key
from epochfence.clients.outcomes import Committed
from epochfence.errors import ClusterError
from epochfence.protocol.events import ToolCall
from tests.support.logs.raw_ledgers import raw_ledger
from tests.support.logs.scripted_calls import (
    REFUSES,
    about,
    of_type,
    scenario,
    to_ledger,
)

pytestmark = pytest.mark.parametrize("in_doubt", ["undo", "finish"])


@pytest.mark.parametrize("is_written", [False, True])
@pytest.mark.parametrize("ledger", ["conversation/", "key/~used/", "resource/", "start/"])
@scenario
async def test_a_failed_entry_starts_no_tool_and_frees_the_key_and_the_resource(fleet, in_doubt, ledger, is_written):
    replica = await fleet.replica(in_doubt=in_doubt)
    replica.fail(to_ledger(ledger), is_written=is_written)
    with pytest.raises(ClusterError):
        await replica.book("a", identity=Key("a"), resources=["row"])
    assert (fleet.tool.times, fleet.states) == ([], {"a": "failed"})
    assert replica.calls.running() == []
    assert isinstance(await replica.book("a", identity=Key("a"), resources=["row"]), Committed)
    assert (fleet.tool.times, fleet.undo.times) == (about([0]), [])


@scenario
async def test_a_failed_opening_lets_the_next_call_on_the_resource_go_on(fleet, in_doubt):
    replica = await fleet.replica(in_doubt=in_doubt)
    replica.fail(of_type(ToolCall, call_id="a"))
    with pytest.raises(ClusterError):
        await replica.book("a", resources=["row"])
    await replica.book("b", resources=["row"])
    assert (fleet.seats, fleet.tool.times) == (["b"], about([0]))


@pytest.mark.parametrize(("seconds", "starts"), [(1.9, True), (2.1, False), (10.1, False)])
@scenario
async def test_a_run_starts_only_if_its_entries_are_written_soon_after_it_opened(fleet, in_doubt, seconds, starts):
    replica = await fleet.replica(in_doubt=in_doubt)
    replica.delay(to_ledger("conversation/"), seconds)
    outcome = await replica.book("a")
    await asyncio.sleep(20)
    assert (fleet.states["a"] == "done") is starts
    assert (len(fleet.tool.times), type(outcome)) == (1, Committed)
    assert fleet.undo.times == []


@scenario
async def test_an_inner_call_that_its_outer_call_cannot_list_does_not_start(fleet, in_doubt):
    async def outer(call):
        with pytest.raises(ClusterError):
            await replica.book("inner", outer=call.run)
        return b"without it"

    replica = await fleet.replica(in_doubt=in_doubt)
    replica.fail(to_ledger("inner/"))
    assert (await replica.book("outer", execute=outer)).payload == b"without it"
    assert fleet.tool.times == []


@scenario
async def test_a_failed_note_does_not_hide_the_answer_of_an_inner_call(fleet, in_doubt):
    async def outer(call):
        return (await replica.book("inner", outer=call.run)).payload

    replica = await fleet.replica(in_doubt=in_doubt)
    replica.fail(to_ledger("inner/"), skip=1)
    assert (await replica.book("outer", execute=outer)).payload == b"booked"
    await replica.calls.undo("outer")
    assert fleet.released == ["inner"]


@scenario
async def test_a_refusal_reaches_the_caller_although_the_use_of_its_key_stays_on_record(fleet, in_doubt):
    replica = await fleet.replica(in_doubt=in_doubt)
    replica.fail(to_ledger("key/~used/"), skip=1)
    fleet.tool.replies = [REFUSES]
    assert (await replica.book("a", identity=Key("a"))).payload == b"sold out"


@scenario
async def test_a_tool_does_not_start_after_another_replica_has_closed_its_start(fleet, in_doubt):
    replica = await fleet.replica(in_doubt=in_doubt)
    replica.delay(to_ledger("start/"), 2)
    caller = await replica.start("a", resources=["row"])
    await raw_ledger(replica.calls.log, f"start/a@{fleet.cluster.records()[0].incarnation}").close()
    await caller
    assert fleet.states["a"] == "failed"
    assert len(fleet.tool.times) == 1  # of the next run

"""A transaction does not commit if the log has failed to roll back one of its calls."""

import asyncio
from functools import partial

import pytest

from epochfence.calls.transactions.transaction import NestedCall
from epochfence.clients.outcomes import Committed, Compensating
from epochfence.errors import ClusterError
from epochfence.protocol.events import ToolCall
from tests.support.logs.scripted_calls import (
    FAILS,
    about,
    now,
    of_type,
    scenario,
    to_ledger,
)


async def begin_with_abandoned_call(replica):
    transaction = replica.calls.transaction("trip", 60_000)
    await transaction.begin("trip", None)
    started = replica.calls.start(replica.request("a", outer=transaction.outer))
    inner = NestedCall("book", started.task, partial(replica.calls.take_back, started))
    transaction.add(inner)
    await started.task
    transaction.abandon(inner, may_be_repeated=True)
    return transaction


@scenario
async def test_a_failed_rollback_of_an_abandoned_call_undoes_the_whole_transaction(fleet):
    replica = await fleet.replica()
    transaction = await begin_with_abandoned_call(replica)
    await replica.book("b", outer=transaction.outer)
    replica.fail(of_type(ToolCall, call_id="undo/a"))
    with pytest.raises(ClusterError):
        await transaction.end(None)
    await asyncio.sleep(5)
    assert fleet.released == ["b", "a"]


@scenario
async def test_an_abandoned_success_without_an_undo_is_reported(fleet):
    transaction = await begin_with_abandoned_call(await fleet.replica(undo=None))
    ended, _ = await transaction.end(None)
    assert (type(ended.outcome), fleet.count_lines("cannot be undone. Its effect stands")) == (Committed, 1)


@scenario
async def test_a_transaction_that_is_cancelled_while_it_opens_frees_its_name(fleet):
    replica = await fleet.replica()
    replica.delay(to_ledger("conversation/"), 2)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(replica.calls.transaction("trip", 60_000).begin("trip", None), 1)
    await asyncio.sleep(5)
    assert replica.calls.is_idle
    assert (await replica.calls.transaction("trip", 60_000).begin("trip", None), now()) == (None, about(6))


@scenario
async def test_a_transaction_does_not_begin_while_its_earlier_undo_fails(fleet):
    replica = await fleet.replica(wait_timeout_ms=2_000)
    fleet.undo.replies = [FAILS] * 10
    await (await begin_with_abandoned_call(replica)).end(ValueError())
    assert isinstance((await replica.calls.transaction("trip", 60_000).begin("trip", None)).outcome, Compensating)

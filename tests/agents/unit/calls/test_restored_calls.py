"""A fenced call that was open at the recovery point ends only by evidence, or on request."""

import asyncio
from contextlib import suppress

import pytest

from epochfence.agents import NotDone
from epochfence.audit.search import find_calls
from epochfence.audit.summaries import read_summaries
from epochfence.clients.operator import Operator
from epochfence.protocol.events import Result
from epochfence.protocol.vocabulary import Outcome
from tests.support.logs.restored_cluster import restore, take_point
from tests.support.logs.shop import scene

PLAIN = {"resource": None, "before": None, "deferred": False}


def make_plain(shop, **options):
    async def undo(call):
        shop.undone.append(call.args["row"])
        shop.rows[call.args["row"]] = 0

    return shop.tool(**PLAIN | {"undo": undo} | options)


async def lose_the_log(shop, tool, directory, *, is_decided=True):
    """The point comes while `tool` is asked for a seat. Its caller then gets the result. Return the call's id."""
    fence = await shop.open(tool)
    stop = shop.cluster.stop_processor
    append = shop.cluster.append

    def stop_at_the_call(event):
        if getattr(event, "max_epochs", 0):
            stop()
        return append(event)

    shop.cluster.append = append if is_decided else stop_at_the_call
    asked = asyncio.create_task(shop.ask(fence, tool, "seat", 1, 1, step=1))
    await asyncio.sleep(0.5)
    take_point(shop.cluster, directory)
    shop.cluster.append = append
    shop.cluster.start_processor()
    assert await asked == 1
    await shop.stack.aclose()
    shop.cluster, [call_id] = restore(directory, shop.cluster)
    return call_id


async def resolve(shop, action, call_id):
    async with shop.cluster.connect() as connection:
        assert [response async for response in getattr(Operator(connection, "operator"), action)(call_id)]
    await asyncio.sleep(60)


either_point = pytest.mark.parametrize("is_decided", [True, False], ids=["open", "undecided"])


@either_point
@scene
async def test_a_late_result_starts_no_undo_even_after_a_restart(shop, tmp_path, is_decided):
    call_id = await lose_the_log(shop, make_plain(shop), tmp_path, is_decided=is_decided)
    await shop.open(make_plain(shop))
    [record] = shop.cluster.records()

    shop.cluster.append(Result("late", call_id, 1, record.incarnation, "old", Outcome.SUCCESS, b"{}", "old", 0))
    await asyncio.sleep(600)
    await shop.stack.aclose()
    await shop.open(make_plain(shop))
    await asyncio.sleep(600)

    assert (shop.changed, shop.for_a_person()) == ({"seat": 1}, [call_id])
    await resolve(shop, "keep", call_id)
    assert (shop.changed, shop.undone, shop.states()) == ({"seat": 1}, [], {call_id: "kept"})


@either_point
@scene
async def test_the_caller_and_the_operator_are_told_why(shop, tmp_path, is_decided):
    call_id = await lose_the_log(shop, make_plain(shop), tmp_path, is_decided=is_decided)
    add, alerts = make_plain(shop), []

    async def on_attention(story):
        alerts.append(story)

    outcome = await shop.ask(await shop.open(add, on_attention=on_attention), add, "seat", 1, 1, step=1)
    await asyncio.sleep(60)

    assert "It is not known whether add was done: its outcome was lost in an outage" in str(outcome)
    assert shop.started == ["seat"]
    for story in (*read_summaries(shop.cluster, [call_id]), alerts.pop()):
        fields = story.to_json(bodies=True)
        assert (fields["cause_key"], fields["arguments"]["row"], bool(fields["uuid"])) == ("restore", "seat", True)
        assert "--keep" in story.command
    assert not alerts
    assert [found.call_id for found in find_calls(shop.cluster, story.uuid).summaries] == [call_id]


@either_point
@scene
async def test_an_equal_call_waits_so_that_the_undo_cannot_remove_its_effect(shop, tmp_path, is_decided):
    call_id = await lose_the_log(shop, make_plain(shop), tmp_path, is_decided=is_decided)
    add = make_plain(shop)
    fence = await shop.open(add)

    assert isinstance(await shop.ask(fence, add, "seat", 1, 1, conversation="other"), NotDone)
    await resolve(shop, "compensate_again", call_id)

    assert await shop.ask(fence, add, "seat", 1, 1, conversation="other") == 1


@scene
async def test_a_rollback_undoes_it(shop, tmp_path):
    await lose_the_log(shop, make_plain(shop), tmp_path)

    report = await (await shop.open(make_plain(shop))).rollback("trip")

    assert (shop.changed, list(report.not_undone)) == ({}, [])


@scene
async def test_an_overwrite_whose_old_state_is_lost_is_not_reported_as_undone(shop, tmp_path):
    call_id = await lose_the_log(shop, shop.tool(), tmp_path, is_decided=False)
    await shop.replica()

    await resolve(shop, "compensate_again", call_id)

    assert (shop.changed, shop.for_a_person()) == ({"seat": 1}, [call_id])


@either_point
@scene
async def test_a_lookup_waits_for_a_request_of_the_old_world(shop, tmp_path, is_decided):
    async def lookup(call):
        return shop.rows["seat"] or None

    options = {"lookup": lookup, "in_doubt": "finish"}
    await lose_the_log(shop, make_plain(shop, **options), tmp_path, is_decided=is_decided)
    shop.rows.clear()
    await asyncio.sleep(3600)
    asyncio.get_running_loop().call_later(6, shop._add, "seat", 1)  # a process on the old log has only just sent it
    add = make_plain(shop, **options)

    assert await shop.ask(await shop.open(add), add, "seat", 1, 1, step=1) == 1
    await asyncio.sleep(60)
    assert (shop.started, shop.changed, shop.for_a_person()) == (["seat"], {"seat": 1}, [])


@either_point
@scene
async def test_an_idempotent_call_is_sent_again_only_for_a_caller(shop, tmp_path, is_decided):
    options = {"idempotent": True, "in_doubt": "finish"}
    call_id = await lose_the_log(shop, make_plain(shop, **options), tmp_path, is_decided=is_decided)
    add = make_plain(shop, **options)
    fence = await shop.open(add)
    await asyncio.sleep(600)
    assert (shop.started, shop.undone, shop.for_a_person()) == (["seat"], [], [call_id])

    assert not isinstance(await shop.ask(fence, add, "seat", 1, 1, step=1), NotDone)
    assert (shop.ids, shop.undone, shop.for_a_person()) == ([call_id, call_id], [], [])


@pytest.mark.parametrize(("action", "expected"), [("keep", {"seat": 1}), ("compensate_again", {})])
@scene
async def test_an_open_transaction_waits_for_an_operator(shop, tmp_path, action, expected):
    add = make_plain(shop)
    async with (await shop.open(add)).transaction("trip"):
        await add("seat")
        take_point(shop.cluster, tmp_path)
    await shop.stack.aclose()
    shop.cluster, [call_id] = restore(tmp_path, shop.cluster)
    add = make_plain(shop)
    with suppress(NotDone):
        async with (await shop.open(add)).transaction("trip"):
            await add("seat")
    await asyncio.sleep(600)
    assert shop.changed == {"seat": 1}

    await resolve(shop, action, call_id)

    assert (shop.changed, shop.for_a_person()) == (expected, [])

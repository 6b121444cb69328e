"""A fence's health, metrics, log lines and bounded close, on a log in memory."""

import asyncio
import inspect
import logging
import re
import threading
from contextlib import suppress
from functools import partial
from uuid import uuid4

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from epochfence import Fence, NotDone, fenced
from epochfence.agents.decorator import find_fenced_tool
from epochfence.agents.metrics import FenceCollector
from epochfence.clients import MemoryJournal
from epochfence.clients.connections import interface
from epochfence.clients.connections.interface import Batch
from epochfence.clients.operator import Operator
from epochfence.errors import UsageError
from epochfence.testing import MemoryCluster
from tests.support.logs.shop import scene


@pytest.fixture
def lines(caplog):
    """Gives the level and the message of each line that has all these parts."""
    caplog.set_level(logging.INFO, "epochfence")

    def having(*parts):
        found = [record for record in caplog.records if all(part in record.message for part in parts)]
        return [record.levelname + " " + record.message.split('"')[1] for record in found]

    return having


def counts(fence):
    health = fence.health()
    return health.running_calls, health.pending_undos, health.escalated_calls


@scene
async def test_a_late_call_shows_in_the_health_of_each_replica(shop):
    (fence, add), (other, _) = await shop.replica(), await shop.replica()
    asking = asyncio.create_task(shop.ask(fence, add, "a", takes=6))
    await asyncio.sleep(1)
    assert (counts(fence), counts(other)) == ((1, 0, 0), (0, 0, 0))
    assert isinstance(await asking, NotDone)
    await asyncio.sleep(1)
    assert (counts(fence), counts(other)) == ((1, 1, 0), (0, 1, 0))
    await asyncio.sleep(60)
    assert counts(fence) == counts(other) == (0, 0, 0)
    assert fence.health().ready
    await shop.stack.aclose()
    assert (fence.health().ready, fence.health().reason) == (False, "the fence is closed")


@scene
@pytest.mark.parametrize(
    ("options", "takes", "expected"),
    [
        ({}, 1, []),
        (
            {},
            6,
            ["INFO a call is given up", "INFO an attempt of a given-up call has ended", "INFO a call is undone"],
        ),
        ({"undo": None}, 6, ["INFO a call is given up", "ERROR a call needs a person"]),
        ({"in_doubt": "finish"}, 4, ["INFO a call is finished"]),
        ({"in_doubt": "finish", "max_timeout": 3}, 6, ["WARNING a call is in doubt", "INFO a call is finished"]),
    ],
)
async def test_each_change_of_a_call_is_logged_once_and_not_again_at_a_start(shop, lines, options, takes, expected):
    fence, add = await shop.replica(**options)
    await shop.ask(fence, add, "secret", takes=takes)
    await asyncio.sleep(60)
    assert lines("tool=add", f"call_id={shop.ids[0]}") == expected
    await shop.replica(**options)
    await asyncio.sleep(60)
    assert all(line.startswith("ERROR") for line in lines("tool=add")[len(expected) :])
    assert not lines("secret")


@scene
async def test_a_rollback_is_logged_and_counted_by_its_calls(shop, lines):
    fence, add = await shop.replica()
    await shop.ask(fence, add, "a")
    shop.undo_fails = lambda undo: True
    rolling_back = asyncio.create_task(fence.rollback("trip"))
    await asyncio.sleep(1)
    assert counts(fence) == (0, 1, 0)
    shop.undo_fails = lambda undo: False
    await rolling_back
    await asyncio.sleep(15)  # until the last undo has run, and the failed ones can no longer land
    assert lines(f"call_id={shop.ids[0]}") == ["INFO a call is being rolled back", "INFO a call is undone"]


@scene
async def test_the_escalated_calls_are_those_that_an_operator_must_resolve(shop):
    fence, add = await shop.replica(undo=None, resource=None, before=None)
    with suppress(KeyError):
        async with fence.transaction("order"):
            await shop.ask(fence, add, "a")
            raise KeyError
    await asyncio.sleep(600)
    assert any(call_id.startswith("transaction/") for call_id in shop.for_a_person())
    assert fence.health().escalated_calls == len(shop.for_a_person())


@scene
async def test_an_escalated_call_counts_after_a_restart_with_a_journal_until_it_is_resolved(shop, lines):
    journal = MemoryJournal()
    add = shop.tool(undo=None, resource=None, before=None)
    async with Fence.open([add], connection=shop.cluster.connect(), journal=journal, tenant=None) as fence:
        await shop.ask(fence, add, "a", lands=1)
        await asyncio.sleep(60)
        assert counts(fence) == (0, 0, 1)
    fence = await shop.open(add, journal=journal)
    await asyncio.sleep(1)
    assert counts(fence) == (0, 0, 1)
    async with shop.cluster.connect() as connection:
        assert [step async for step in Operator(connection, "operator").keep(shop.ids[0])]
    await asyncio.sleep(1)
    assert counts(fence) == (0, 0, 0)
    assert lines("why=kept") == ["INFO an operator has resolved a call"]


@scene
@pytest.mark.parametrize("has_journal", [False, True])
async def test_a_new_replica_is_ready_once_it_knows_the_earlier_calls(shop, has_journal):
    registry = CollectorRegistry()
    registry.register(FenceCollector())
    options = {"name": uuid4().hex, "journal": MemoryJournal() if has_journal else None}
    add = shop.tool(undo=None, resource=None, before=None)
    async with Fence.open([add], connection=shop.cluster.connect(), tenant=None, **options) as fence:
        await shop.ask(fence, add, "a", lands=1)
        await asyncio.sleep(60)
    connection = await shop.stack.enter_async_context(shop.cluster.connect())
    connection.read = partial(read_slowly, connection.read)

    fence = await shop.stack.enter_async_context(Fence.open([add], connection=connection, tenant=None, **options))

    def value(name, **labels):
        return registry.get_sample_value(f"epochfence_agent_{name}", {"agent": options["name"], **labels})

    assert fence.health().reason == "the fence has not read the log yet"
    while not fence.health().ready:
        assert value("ready") == 0
        assert value("oldest_pending_undo_age_seconds", tool="add") == 0  # the past must not raise an alert
        await asyncio.sleep(0.1)
    assert counts(fence) == (0, 0, 1)
    assert value("ready") == value("escalated_calls", tool="add") == 1


async def read_slowly(read, start):
    """One decision a second."""
    async for batch in read(start):
        for committed in batch.decisions:
            await asyncio.sleep(1)
            yield Batch([committed], {committed.partition: committed.offset + 1}, caught_up=False)
        yield batch._replace(decisions=[])


@scene
async def test_two_fences_of_an_agent_give_each_series_once(shop):
    registry = CollectorRegistry()
    registry.register(FenceCollector())
    agent = uuid4().hex
    add = shop.tool()
    fence = await shop.open(add, name=agent)
    await shop.open(shop.tool(), name=agent)

    def value(name, **labels):
        return registry.get_sample_value(f"epochfence_agent_{name}", {"agent": agent, "tool": "add", **labels})

    assert value("calls_total", outcome="given_up") == value("pending_undos") == 0
    async with fence.transaction("secret"):
        await add("secret")
    await shop.ask(fence, add, "secret", lands=1)
    await asyncio.sleep(4)
    assert value("calls_total", outcome="done") == value("calls_total", outcome="given_up") == 1
    assert value("overhead_seconds_count") == value("pending_undos") == 1
    assert value("oldest_pending_undo_age_seconds") == pytest.approx(4, abs=0.1)
    series = [line.split()[0] for line in generate_latest(registry).decode().splitlines() if agent in line]
    assert len(series) == len(set(series))
    assert not re.search("secret|trip|transaction", str(series))


def test_an_outage_is_logged_at_its_start_at_intervals_and_at_its_end(lines, monkeypatch):
    failures = interface.OutageTracker()
    for second in range(70):
        monkeypatch.setattr(interface.time, "monotonic", lambda second=second: second)
        failures.record_failure("reading", "refused")
        failures.record_failure("writing", "reset")
    failures.record_success("reading")
    assert failures.reason == "reset"
    failures.record_success("writing")
    monkeypatch.undo()
    still = ["ERROR the log is still unavailable"] * 2
    assert lines() == ["WARNING the log is unavailable", *still, "WARNING the log is available again"]


@scene
@pytest.mark.parametrize("seconds", [0, 2])
@pytest.mark.parametrize("trouble", ["hung tool", "failing undo", "disconnect", "stop_processor"])
async def test_a_close_keeps_its_time_and_the_next_replica_does_the_rest(shop, trouble, seconds):
    add = shop.tool()
    loop = asyncio.get_running_loop()
    shop.undo_fails = lambda undo: trouble == "failing undo"
    tasks_before = asyncio.all_tasks()
    with pytest.raises(KeyError):  # noqa: PT012 - the block's own error must get through the close
        async with Fence.open([add], connection=shop.cluster.connect(), close_timeout=seconds, tenant=None) as fence:
            await shop.ask(fence, add, "a", lands=7)
            asking = asyncio.create_task(shop.ask(fence, add, "b", takes=1000 if trouble == "hung tool" else 1))
            await asyncio.sleep(0.5)
            getattr(shop.cluster, trouble, lambda: None)()
            began_s = loop.time()
            raise KeyError
    (answer,) = await asyncio.gather(asking, return_exceptions=True)
    assert loop.time() - began_s < seconds + 0.5
    await asyncio.sleep(10)
    assert asyncio.all_tasks() == tasks_before
    assert shop.rows["a"] == 1
    shop.undo_fails = lambda undo: False
    shop.cluster.reconnect()
    shop.cluster.start_processor()
    await shop.replica()
    await asyncio.sleep(120)
    assert not any(state.is_open for state in shop.states().values())
    assert shop.changed == ({"b": 1} if shop.states()[shop.ids[1]] == "done" else {})
    assert isinstance(answer, Exception) or shop.changed


@scene
async def test_a_close_with_enough_time_leaves_nothing(shop, lines):
    add = shop.tool()
    async with Fence.open([add], connection=shop.cluster.connect(), close_timeout=20, tenant=None) as fence:
        await shop.ask(fence, add, "a", lands=7)
        asking = asyncio.create_task(shop.ask(fence, add, "b", takes=2))
        await asyncio.sleep(1)
    assert await asking == 1
    assert shop.changed == {"b": 1}
    assert 8 <= asyncio.get_running_loop().time() < 10
    assert lines("waits for its open work", "running_calls", "pending_undos", *shop.ids)
    assert not lines("close_timeout")


@pytest.mark.parametrize("hangs", ["tool", "finishing tool", "undo"])
def test_abandoned_work_reports_no_end_while_its_thread_runs(hangs):
    has_begun, may_end = threading.Event(), threading.Event()

    def hang(_=None):
        has_begun.set()
        may_end.wait()

    @fenced(undo=hang, key="order", timeout=600, in_doubt="finish" if hangs == "finishing tool" else "undo")
    def charge(order: int) -> None:
        if hangs != "undo":
            hang()
        raise TimeoutError

    async def main():
        cluster = MemoryCluster()
        async with cluster.connect() as connection:
            async with Fence.open([charge], connection=connection, close_timeout=0.1, tenant=None) as fence:
                with fence.step("chat", step=1, tool_call_id="a"):
                    calling = asyncio.gather(asyncio.to_thread(charge, 1), return_exceptions=True)
                await asyncio.to_thread(has_begun.wait)
                if hangs == "undo":
                    await calling
                written = dict(connection.written)
            assert isinstance((await calling)[0], Exception)
            assert connection.written == written

    try:
        asyncio.run(main())
    finally:
        may_end.set()


@pytest.mark.parametrize("seconds", [-1, float("nan"), float("inf"), "20"])
def test_close_timeout_must_be_seconds(seconds):
    with pytest.raises(UsageError, match="close_timeout"):
        Fence.start([], close_timeout=seconds)


def test_help_shows_the_real_defaults_and_a_stated_default_counts_as_stated():
    assert "settle: float | datetime.timedelta = 10," in str(inspect.signature(fenced))
    assert "object at" not in str(inspect.signature(fenced))
    assert find_fenced_tool(fenced(undo=repr)(lambda: 1)).settle_ms == 10_000
    with pytest.raises(UsageError, match="needs deferred="):
        fenced(undo=repr, settle=10)


@scene
async def test_the_repeat_of_a_kept_call_does_not_count_as_escalated(shop):
    registry = CollectorRegistry()
    registry.register(FenceCollector())
    agent = uuid4().hex
    fence = await shop.open(add := shop.tool(undo=None, resource=None, before=None), name=agent)
    await shop.ask(fence, add, "a", lands=1, step=1)
    await asyncio.sleep(60)
    async with shop.cluster.connect() as connection:
        assert [step async for step in Operator(connection, "operator").keep(shop.ids[0])]
    await shop.ask(fence, add, "a", lands=1, step=1)
    labels = {"agent": agent, "tool": "add", "outcome": "kept"}
    assert registry.get_sample_value("epochfence_agent_calls_total", labels) == 1


@scene
@pytest.mark.parametrize(("takes", "warnings"), [(6, []), (20, ["the fence closes, and waits for its open work"])])
async def test_a_late_call_causes_a_warning_only_if_it_stalls_the_close(shop, lines, takes, warnings):
    fence, add = await shop.replica()
    assert isinstance(await shop.ask(fence, add, "a", takes=takes), NotDone)
    await shop.stack.aclose()
    assert [line.removeprefix("WARNING ") for line in lines() if not line.startswith("INFO")] == warnings


@scene
async def test_only_the_replica_that_made_a_call_warns_that_it_is_in_doubt(shop, lines):
    await shop.replica(in_doubt="finish", max_timeout=3)
    await shop.ask(*await shop.replica(in_doubt="finish", max_timeout=3), "a", takes=6)
    await asyncio.sleep(60)
    assert sorted(lines("is in doubt")) == ["INFO a call is in doubt", "WARNING a call is in doubt"]


@scene
@pytest.mark.parametrize(("options", "count"), [({"name": "other"}, 0), ({}, 1)])
async def test_a_fence_warns_only_of_missing_undos_of_its_own_agent(shop, lines, options, count):
    async with Fence.open([], connection=shop.cluster.connect(), **options):
        await shop.ask(*await shop.replica(), "a", takes=20)
        await asyncio.sleep(60)
    assert len(lines("has no function for the tool")) == count

"""Which replica counts and logs a change of a call, and at which level."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from structlog.testing import capture_logs

from epochfence.calls import PersonNeeded
from epochfence.calls.monitoring.monitor import Monitor
from tests.support.logs.scripted_calls import FAILS, HANGS, Reply, scenario


@asynccontextmanager
async def monitored(replica):
    monitor = Monitor(replica.calls, "")
    with capture_logs() as lines:
        async with monitor.running(has_journal=False):
            yield monitor, lines


@pytest.mark.parametrize(("tool", "levels"), [("book", ["info"]), ("other", [])])
@scenario
async def test_another_replica_counts_only_its_own_tools_and_does_not_warn(fleet, tool, levels):
    fleet.tool.replies = [FAILS]
    async with monitored(await fleet.replica(name=tool)) as (monitor, lines):
        await (await fleet.replica()).start("a")
        assert monitor.health().pending_undos == len(levels)
    assert [line["log_level"] for line in lines if line["event"] == "a call is given up"] == levels


@pytest.mark.parametrize(
    ("reply", "level", "field"), [(HANGS, "warning", "running_calls"), (FAILS, "info", "pending_undos")]
)
@scenario
async def test_a_closing_fence_is_not_ready_and_warns_only_of_running_calls(fleet, reply, level, field):
    fleet.tool.replies = [reply]
    async with monitored(replica := await fleet.replica()) as (monitor, lines):
        await replica.start("a")
    assert (lines[-1]["log_level"], lines[-1][field], lines[-1]["call_ids"]) == (level, {"book": 1}, ["a"])
    assert (monitor.health().ready, monitor.health().reason) == (False, "the fence is closing")


@scenario
async def test_a_retried_undo_is_pending_again(fleet):
    fleet.undo.replies = [Reply(error=lambda: PersonNeeded("it has shipped"))] * 9
    async with monitored(replica := await fleet.replica()) as (monitor, lines):
        await replica.book("a")
        await replica.calls.undo("a")
        await asyncio.sleep(1)
        assert (monitor.health().pending_undos, monitor.health().escalated_calls) == (0, 1)
        fleet.undo.replies = [Reply(5)]
        await replica.calls.undo("a", wait=False)
        await asyncio.sleep(1)
        assert (monitor.health().pending_undos, monitor.health().escalated_calls) == (1, 0)
    assert [line["call_id"] for line in lines if "escalated call is retried" in line["event"]] == ["a"]


@scenario
async def test_an_answer_after_the_last_undo_is_logged_once(fleet):
    fleet.tool.replies = [Reply(30)]
    async with monitored(replica := await fleet.replica()) as (_, lines):
        await replica.book("a")
        await asyncio.sleep(30)
    assert [line["call_id"] for line in lines if "possible late effect" in line["event"]] == ["a"]

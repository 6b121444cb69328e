"""The virtual clock: a test that hangs is told so, and real work is never skipped in silence."""

import asyncio
import inspect
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import anyio
import pytest

from epochfence.agents import Fence, NotDone, fenced
from epochfence.clients import Compensator, MemoryJournal, Planner, ToolGateway
from epochfence.testing import (
    MemoryCluster,
    NothingWillComeError,
    UndoKeepsFailingError,
    VirtualClockWarning,
    endless_undos,
    run,
    virtual_time,
)


def test_an_open_cluster_is_nothing_to_wait_for() -> None:
    async def scene() -> None:
        async with MemoryCluster().connect():
            await asyncio.Event().wait()

    with pytest.raises(NothingWillComeError):
        run(scene())


def test_clients_that_have_nothing_to_do_are_nothing_to_wait_for() -> None:
    async def scene() -> None:
        async with (
            MemoryCluster().connect() as connection,
            ToolGateway(connection, {}, journal=MemoryJournal()),
            Compensator(connection, {}, journal=MemoryJournal()),
            Planner(connection) as planner,
        ):
            # Nobody compensates it: the watchdog asks until the epochs are used up, and then nobody does anything.
            await planner.call("nobody has this tool", timeout_ms=86_400_000)
            await asyncio.Event().wait()

    with pytest.raises(NothingWillComeError):
        run(scene())


@pytest.mark.parametrize("away", ["stop_processor", "disconnect"])
def test_a_processor_that_is_away_does_nothing(away: str) -> None:
    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection, Planner(connection) as planner:
            await planner.open("reserve")
            getattr(cluster, away)()
            await asyncio.Event().wait()

    with pytest.raises(NothingWillComeError):
        run(scene())


# ---- real work ------------------------------------------------------------------------------------------------------


async def call_once(tool, *, rolls_back=False, then_s=0):
    async with Fence.open([tool], connection=MemoryCluster().connect(), tenant=None) as fence:
        with fence.step("trip", step=1, tool_call_id="a"):
            calling = tool() if inspect.iscoroutinefunction(tool) else asyncio.to_thread(tool)
            (answer,) = await asyncio.gather(calling, return_exceptions=True)
        if rolls_back:
            await fence.undo((await fence.calls_of("trip"))[0].call_id)
        await asyncio.sleep(then_s)
    return answer


def test_a_slow_plain_tool_is_late() -> None:
    undone = threading.Event()
    tool = fenced(undo=lambda undo: undone.set(), timeout=0.5, name="slow")(lambda: undone.wait(20))
    assert isinstance(run(call_once(tool)), NotDone)
    assert undone.is_set()


async def in_anyio_thread():
    await anyio.to_thread.run_sync(time.sleep, 0.05)


async def in_own_pool():
    await asyncio.wrap_future(ThreadPoolExecutor().submit(time.sleep, 0.05))


async def in_subprocess():
    process = await asyncio.create_subprocess_exec("sleep", "0.05")
    await process.wait()


async def over_a_socket():
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    with ours, theirs, subprocess.Popen(["sh", "-c", "sleep 0.05; echo"], stdout=theirs.fileno()):
        await asyncio.get_running_loop().sock_recv(ours, 1)


@pytest.mark.cold_start
@pytest.mark.filterwarnings("error:.*has been silent")
@pytest.mark.parametrize("work", [in_anyio_thread, in_own_pool, in_subprocess, over_a_socket])
def test_a_healthy_tool_with_real_work_is_in_time_and_the_clock_then_jumps_again(work) -> None:
    assert run(call_once(fenced(undo=None, key=None)(work), then_s=3600)) is None


def test_a_silent_socket_is_skipped_with_a_warning(monkeypatch) -> None:
    monkeypatch.setattr(virtual_time, "_IDLE_TIMEOUT_S", 0.05)

    async def scene() -> None:
        async with await asyncio.start_server(print, "127.0.0.1", 0):
            await asyncio.sleep(86_400)

    with pytest.warns(VirtualClockWarning, match="socket"):
        run(scene())


def test_a_tool_that_blocks_the_loop_beyond_its_timeout_is_reported() -> None:
    @fenced(undo=None, key=None, timeout=0.2)
    async def block() -> None:
        time.sleep(0.8)

    with pytest.warns(VirtualClockWarning, match="blocked"):
        run(call_once(block))


def test_a_rollback_whose_undo_keeps_failing_ends_with_the_exception() -> None:
    tool = fenced(undo=lambda undo: undo.args["saet"], name="book")(lambda: None)
    with pytest.raises(UndoKeepsFailingError, match="KeyError: 'saet'"):
        run(call_once(tool, rolls_back=True))


def test_a_test_may_sleep_through_a_long_outage(monkeypatch) -> None:
    monkeypatch.setattr(endless_undos, "_MAX_FAILURES", 10)
    outage = [ConnectionError()] * 12

    async def undo(call) -> None:
        if outage:
            raise outage.pop()

    run(call_once(fenced(undo=undo, name="book")(lambda: 1 / 0), then_s=3600))
    assert not outage

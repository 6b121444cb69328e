"""Clients in other threads, event loops and processes than their connection's: they work, or say at once why not."""

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import Coroutine, Iterator
from typing import Any

import pytest

from epochfence.clients import Compensator, MemoryJournal, Planner, ToolGateway, ToolRun, blocking
from epochfence.clients.connections.interface import ConnectionClosedError
from epochfence.clients.outcomes import Committed, Compensating
from epochfence.errors import MisplacedError
from epochfence.system.event_loops import event_loop
from epochfence.testing import MemoryCluster

LONG_MS = 60_000


@pytest.fixture
def cluster() -> MemoryCluster:
    return MemoryCluster()


@pytest.fixture
def connection(cluster: MemoryCluster) -> Iterator[blocking.BlockingConnection]:
    with event_loop() as loop:
        opened = cluster.connect()
        inside = blocking.BlockingConnection(loop, None)  # type: ignore[arg-type]
        yield blocking.BlockingConnection(loop, inside.wait_for(opened.__aenter__()))
        inside.wait_for(opened.__aexit__(None, None, None))


# ---- event loops -----------------------------------------------------------------------------------------------------


def test_a_planner_works_in_every_event_loop_and_its_tools_run_in_the_callers(
    connection: blocking.BlockingConnection,
) -> None:
    planner = Planner(connection.connection, "agent")

    async def scene() -> None:
        here = asyncio.get_running_loop()
        a_lock_of_ours = asyncio.Lock()

        async def book(run: ToolRun) -> str:
            assert asyncio.get_running_loop() is here
            async with a_lock_of_ours:
                return "seat 12"

        def plain(run: ToolRun) -> Coroutine[Any, Any, str]:
            return book(run)

        for function in (book, plain):
            outcome = await planner.run(function, timeout_ms=LONG_MS)
            assert isinstance(outcome, Committed)
            assert await planner.resume(outcome.call_id) == outcome

        async def stops(run: ToolRun) -> str:
            sys.exit(3)

        stopped = await planner.run(stops, timeout_ms=LONG_MS)
        assert isinstance(stopped, Compensating)
        assert stopped.reason == "error: SystemExit"

    asyncio.run(scene())
    asyncio.run(scene())
    connection.wait_for(planner.close())


def test_a_request_whose_event_loop_is_gone_can_be_made_again_from_another(
    connection: blocking.BlockingConnection, cluster: MemoryCluster
) -> None:
    planner = Planner(connection.connection, "agent")
    runs: list[ToolRun] = []

    async def book(run: ToolRun) -> str:
        runs.append(run)
        return "seat 12"

    async def impatient() -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.05):
                await planner.run(book, call_id="7", timeout_ms=LONG_MS)

    cluster.stop_processor()
    asyncio.run(impatient())
    connection.soon(cluster.start_processor)
    assert isinstance(asyncio.run(planner.run(book, call_id="7", timeout_ms=LONG_MS)), Committed)
    assert len(runs) == 1
    connection.wait_for(planner.close())


def test_a_planner_says_that_its_connection_is_closed_in_other_event_loops_too() -> None:
    async def opened() -> Planner:
        async with MemoryCluster().connect() as connection:
            return Planner(connection)

    planner = asyncio.run(opened())
    with pytest.raises(ConnectionClosedError):
        asyncio.run(planner.open("book"))


@pytest.mark.parametrize("kind", [ToolGateway, Compensator])
def test_a_gateway_or_compensator_must_run_in_the_event_loop_of_its_connection(
    connection: blocking.BlockingConnection, kind: Any
) -> None:
    async def scene() -> None:
        async with kind(connection.connection, {}, journal=MemoryJournal()):
            await asyncio.Event().wait()

    with pytest.raises(MisplacedError, match="in the event loop that opened its connection"):
        asyncio.run(scene())


# ---- blocking clients ------------------------------------------------------------------------------------------------


def test_a_blocking_client_in_a_coroutine_of_its_own_thread_says_so(
    connection: blocking.BlockingConnection, caplog: pytest.LogCaptureFixture
) -> None:
    def charge(run: ToolRun) -> str:
        return "charged"

    with blocking.Planner(connection, "agent") as agent:

        async def book(run: ToolRun) -> str:
            return type(agent.run(charge, timeout_ms=LONG_MS)).__name__

        outcome = agent.run(book, timeout_ms=LONG_MS)
        assert isinstance(outcome, Compensating)
        assert outcome.reason == "error: MisplacedError"
        assert "rite a plain function" in caplog.text

        def plain(run: ToolRun) -> str:
            return type(agent.run(charge, timeout_ms=LONG_MS)).__name__

        nested = agent.run(plain, timeout_ms=LONG_MS)
        assert isinstance(nested, Committed)
        assert nested.payload == b"Committed"


def test_a_blocking_client_answers_in_another_event_loop_as_in_a_notebook(
    connection: blocking.BlockingConnection,
) -> None:
    async def cell() -> None:
        with blocking.Planner(connection, "agent") as agent:
            assert isinstance(agent.run(lambda run: b"yours", tool="reserve", timeout_ms=LONG_MS), Committed)

    asyncio.run(cell())


def test_a_task_of_a_tool_that_calls_exit_ends_no_other(connection: blocking.BlockingConnection) -> None:
    async def leaves(run: ToolRun) -> None:
        await asyncio.create_task(exits())

    async def exits() -> None:
        sys.exit(1)

    with blocking.Planner(connection, "agent") as agent:
        assert isinstance(agent.run(leaves, timeout_ms=LONG_MS), Compensating)
        assert isinstance(agent.run(lambda run: b"yours", tool="reserve", timeout_ms=LONG_MS), Committed)


# ---- forks -----------------------------------------------------------------------------------------------------------

FORKED = """
import asyncio, os, sys, threading
from epochfence.clients import MemoryJournal, Planner, ToolGateway, blocking
from epochfence.system.event_loops import event_loop
from epochfence.errors import MisplacedError
from epochfence.testing import MemoryCluster, run

def book(run):
    return "seat 12"

def said(ask):
    try:
        return type(ask()).__name__
    except MisplacedError as error:
        assert "open a connection in each process" in str(error)
        return "refused"

with event_loop() as loop:
    inside = blocking.BlockingConnection(loop, None)
    opened = MemoryCluster().connect()
    connection = blocking.BlockingConnection(loop, inside.wait_for(opened.__aenter__()))
    with blocking.Planner(connection, "agent") as agent, blocking.ToolGateway(connection, {}, journal=MemoryJournal()):
        assert said(lambda: agent.run(book, timeout_ms=60_000)) == "Committed"
        child = os.fork()
        if child == 0:
            asked = [lambda: agent.run(book), lambda: agent.resume("7"), lambda: agent.close()]
            asked += [lambda: asyncio.run(Planner(connection.connection).run(book))]
            asked += [lambda: blocking.ToolGateway(connection, {}, journal=MemoryJournal()).run()]
            print(*map(said, asked), flush=True)

            async def own():
                async with MemoryCluster().connect() as connection, Planner(connection, "agent") as planner:
                    return type(await planner.run(book, timeout_ms=60_000)).__name__

            print(run(own()), flush=True)
        else:
            assert os.waitpid(child, 0)[1] == 0
            assert said(lambda: agent.run(book, timeout_ms=60_000)) == "Committed"
            print("and the parent goes on", flush=True)
"""


def test_a_forked_child_is_told_and_can_open_a_connection_of_its_own() -> None:
    program = subprocess.run([sys.executable, "-c", FORKED], capture_output=True, text=True, timeout=60, check=False)
    assert program.stdout.splitlines() == ["refused " * 4 + "refused", "Committed", "and the parent goes on"], (
        program.stderr
    )
    assert program.returncode == 0, program.stderr

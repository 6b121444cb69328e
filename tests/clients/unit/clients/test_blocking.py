"""The blocking face has every name of the asyncio one, and waits."""

import inspect
import threading
from collections.abc import Iterator
from contextlib import suppress

import pytest

from epochfence.clients import DecisionFilter, MemoryJournal, blocking, planner
from epochfence.clients.function_runner import ToolRun
from epochfence.clients.outcomes import Committed, Compensated, Compensating, Permit
from epochfence.clients.round_trip import NoSuchCallError
from epochfence.protocol.vocabulary import Verdict
from epochfence.system.event_loops import event_loop
from epochfence.testing import MemoryCluster


@pytest.fixture
def connection() -> Iterator[blocking.BlockingConnection]:
    with event_loop() as loop:
        cluster = MemoryCluster()
        opened = cluster.connect()
        inside = blocking.BlockingConnection(loop, None)  # type: ignore[arg-type]
        yield blocking.BlockingConnection(loop, inside.wait_for(opened.__aenter__()))
        inside.wait_for(opened.__aexit__(None, None, None))


def public(face: type) -> dict[str, inspect.Signature]:
    return {
        name: inspect.signature(method)
        for name, method in inspect.getmembers(face, inspect.isfunction)
        if not name.startswith("_")
    }


def test_the_faces_have_the_same_methods_with_the_same_parameters() -> None:
    assert public(blocking.Planner) == public(planner.Planner)


def test_a_plain_program_runs_a_tool(connection: blocking.BlockingConnection) -> None:
    def reserve(run: ToolRun) -> bytes:
        assert threading.current_thread() is not threading.main_thread()
        return b"yours"

    with blocking.Planner(connection, "agent") as agent:
        outcome = agent.run(reserve, b"seat 12", timeout_ms=60_000)
        assert isinstance(outcome, Committed)
        assert agent.resume(outcome.call_id) == outcome


def test_step_by_step(connection: blocking.BlockingConnection) -> None:
    with blocking.Planner(connection, "agent") as agent:
        permit = agent.open("reserve", timeout_ms=60_000)
        assert isinstance(permit, Permit)
        assert isinstance(agent.timeout(permit), Compensating)


def test_an_error_of_the_event_loop_is_raised_in_the_calling_thread(connection: blocking.BlockingConnection) -> None:
    with blocking.Planner(connection, "agent") as agent, pytest.raises(NoSuchCallError):
        agent.resume("nobody")


def test_a_gateway_and_a_compensator_serve_while_they_are_open(connection: blocking.BlockingConnection) -> None:
    def slow(run: ToolRun) -> bytes:
        raise OSError("nobody knows")

    journal = MemoryJournal()
    tools = blocking.ToolGateway(connection, {"reserve": lambda run: b"yours", "slow": slow}, journal=journal)
    undo = blocking.Compensator(connection, lambda run: None, journal=journal, settle_ms=None)
    with blocking.Planner(connection, "agent") as agent, tools, undo:
        assert isinstance(agent.call("reserve", timeout_ms=60_000), Committed)
        unknown = agent.call("slow", timeout_ms=60_000)
        assert isinstance(unknown, Compensating)
        assert isinstance(agent.settled(unknown.call_id, 60_000), Compensated)
    changes = DecisionFilter(call_ids={unknown.call_id}, verdicts=set(Verdict) - {Verdict.REJECT})
    decisions = blocking.Decisions(connection, changes).read(follow=False)
    assert [found.decision.verdict for found in decisions] == [Verdict.OPEN, Verdict.FENCE, Verdict.COMMIT]


def test_a_gateway_runs_until_another_thread_stops_it(connection: blocking.BlockingConnection) -> None:
    served = blocking.ToolGateway(connection, {"reserve": lambda run: b"yours"}, journal=MemoryJournal())
    thread = threading.Thread(target=served.run)
    thread.start()
    with blocking.Planner(connection, "agent") as agent:
        assert isinstance(agent.call("reserve", timeout_ms=60_000), Committed)
    served.stop()
    thread.join(30)
    assert not thread.is_alive()


def test_threads_may_share_it(connection: blocking.BlockingConnection) -> None:
    outcomes: list[object] = []

    def ask(agent: blocking.Planner) -> None:
        outcomes.append(agent.run(lambda run: b"yours", tool="reserve", timeout_ms=60_000))

    with blocking.Planner(connection, "agent") as agent:
        threads = [threading.Thread(target=ask, args=(agent,)) for _ in range(20)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert len(outcomes) == 20
    assert all(isinstance(outcome, Committed) for outcome in outcomes)


def test_an_unfinished_reading_can_be_closed_after_its_connection() -> None:
    with event_loop() as loop:
        opened = MemoryCluster().connect()
        inside = blocking.BlockingConnection(loop, None)  # type: ignore[arg-type]
        connection = blocking.BlockingConnection(loop, inside.wait_for(opened.__aenter__()))
        blocking.Planner(connection).open("reserve")
        decisions = blocking.Decisions(connection).read()
        assert next(decisions).decision.verdict is Verdict.OPEN
        inside.wait_for(opened.__aexit__(None, None, None))
    decisions.close()  # type: ignore[attr-defined]


def test_an_unfinished_reading_can_be_closed_in_the_thread_of_its_connection(connection) -> None:
    """The garbage collector closes an abandoned iterator in whichever thread it runs."""
    blocking.Planner(connection).open("reserve")
    decisions = blocking.Decisions(connection).read()
    next(decisions)

    async def close():
        decisions.close()

    connection.wait_for(close())
    assert list(decisions) == []


def test_a_gateway_that_has_stopped_ends_the_block_that_waits(connection: blocking.BlockingConnection) -> None:
    class BrokenJournal(MemoryJournal):
        def starts(self, *names):
            raise OSError("the disk is gone")

    def serve():
        with blocking.ToolGateway(connection, {}, journal=BrokenJournal()):
            with suppress(Exception):
                threading.Event().wait(60)
            waited_in_vain.append(True)

    waited_in_vain = []
    with pytest.raises(OSError, match="the disk is gone"):
        serve()
    assert not waited_in_vain

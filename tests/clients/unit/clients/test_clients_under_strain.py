"""What users' code, other processes and a cluster do to clients at the wrong moment, and what must not come of it."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine

from epochfence.clients import (
    CompensationRun,
    Compensator,
    Failed,
    FileJournal,
    MemoryJournal,
    NoEffect,
    NotCompensated,
    Permit,
    Planner,
    ToolGateway,
    ToolRun,
    blocking,
)
from epochfence.clients.connections.interface import Appended, ConnectionClosedError
from epochfence.clients.outcomes import Committed, Compensated, Compensating, Unknown
from epochfence.clients.planner import Terms
from epochfence.clients.reading.decision_filter import DecisionFilter
from epochfence.clients.reading.decision_reader import Decisions
from epochfence.clients.round_trip import new_id
from epochfence.errors import FencedError, UsageError
from epochfence.protocol.events import Event, Result, ToolCall
from epochfence.protocol.vocabulary import Orphans, Outcome, Policy, Reason, Verdict
from epochfence.system.event_loops import event_loop
from epochfence.testing import MemoryCluster, MemoryConnection, run
from tests.support.waiting import eventually

LONG_MS = 60_000


# ---- another process with our name -------------------------------------------------------------------------------


def test_a_result_reaches_the_log_though_another_gateway_has_the_same_name() -> None:
    async def scene() -> None:
        cluster, journal, go_on, started = MemoryCluster(), MemoryJournal(), asyncio.Event(), asyncio.Event()

        async def slow(tool_run: ToolRun) -> bytes:
            started.set()
            await go_on.wait()
            return b"done"

        async with cluster.connect() as connection, Planner(connection) as planner:
            old = ToolGateway(connection, {"slow": slow}, journal=journal)
            old_life = asyncio.ensure_future(old.run())
            terms = Terms(orphans=Orphans.COMPENSATE)
            asked = asyncio.ensure_future(planner.call("slow", call_id="7", timeout_ms=LONG_MS, terms=terms))
            await eventually(started.is_set)
            async with ToolGateway(connection, {"slow": slow}, journal=journal):
                assert isinstance(await asked, Compensating)
                go_on.set()
                with pytest.raises(FencedError):
                    await old_life
        (late,) = [f.decision for f in cluster.decisions("7") if f.decision.outcome is Outcome.SUCCESS]
        assert (late.verdict, late.orphaned_effect, late.unsettled) == (Verdict.REJECT, True, True)

    run(scene())


def test_a_plain_function_is_waited_for_and_answered_however_short_the_grace_is() -> None:
    async def scene() -> None:
        cluster, loop = MemoryCluster(), asyncio.get_running_loop()

        def slow(tool_run: ToolRun) -> bytes:
            loop.call_soon_threadsafe(gateway.stop, 0)
            time.sleep(0.2)  # the gateway is being stopped meanwhile
            return b"done"

        async with cluster.connect() as connection, Planner(connection) as planner:
            gateway = ToolGateway(connection, {"slow": slow}, journal=MemoryJournal())
            life = asyncio.ensure_future(gateway.run())
            outcome = await planner.call("slow", timeout_ms=LONG_MS)
            await life
        assert isinstance(outcome, Committed)
        assert outcome.payload == b"done"

    run(scene())


# ---- users' code -------------------------------------------------------------------------------------------------


def test_tools_that_block_every_thread_of_asyncio_hold_up_nothing_else(tmp_path: Path) -> None:
    may_end, applied, undone = threading.Event(), [], []

    async def blocks(tool_run: ToolRun) -> None:
        await asyncio.to_thread(may_end.wait, 20)

    async def quick(tool_run: ToolRun) -> str:
        return "quick"

    async def undo(compensation: CompensationRun) -> None:
        undone.append(compensation.call_id)

    async def scene() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        with FileJournal(tmp_path / "journal") as journal:
            async with (
                MemoryCluster().connect() as connection,
                Planner(connection) as planner,
                Compensator(connection, undo, journal=journal, settle_ms=None),
                ToolGateway(connection, {"blocks": blocks, "quick": quick}, journal=journal),
            ):
                slow = [asyncio.ensure_future(planner.call("blocks", timeout_ms=LONG_MS)) for _ in range(2)]
                assert isinstance(await planner.call("quick", timeout_ms=LONG_MS), Committed)
                permit = await planner.open("given up", call_id="given up")
                assert isinstance(permit, Permit)
                await planner.timeout(permit)
                assert isinstance(await planner.settled("given up", LONG_MS), Compensated)
                engine = create_engine(f"sqlite:///{tmp_path}/view.db")
                commits = Decisions(connection, DecisionFilter(verdicts={Verdict.COMMIT}))
                await commits.apply(engine, lambda _, found: applied.append(found), view="view", follow=False)
                engine.dispose()
                may_end.set()
                await asyncio.gather(*slow)

    asyncio.run(asyncio.wait_for(scene(), 15))
    assert undone == ["given up"]
    assert len(applied) == 2


@pytest.mark.parametrize("kind", [NoEffect, NotCompensated])
@pytest.mark.parametrize("payload", [{"shop": threading.Lock()}, threading.Lock()])
def test_a_wrong_payload_is_refused_where_it_is_given(kind: type[Exception], payload: Any) -> None:
    with pytest.raises(TypeError, match="arguments and answers are bytes, str, None"):
        kind(payload)


def test_a_wrong_payload_is_an_unknown_outcome_and_harms_nobody_else() -> None:
    async def wrong(tool_run: ToolRun) -> bytes:
        raise NoEffect({"why": wrong})

    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection, Planner(connection) as planner:
            assert isinstance(await planner.run(wrong, timeout_ms=LONG_MS), Compensating)

    run(scene())


def test_a_wrong_body_is_named_in_the_log_and_the_error_text_of_a_user_is_not(caplog: pytest.LogCaptureFixture) -> None:
    async def answers_a_lock(tool_run: ToolRun) -> Any:
        return {"seat": threading.Lock()}

    async def raises_a_secret(tool_run: ToolRun) -> None:
        raise TypeError("password=tiger")

    async def scene() -> None:
        async with MemoryCluster().connect() as connection:
            planner = Planner(connection, compensated_elsewhere=True)
            for function in (answers_a_lock, raises_a_secret):
                assert isinstance(await planner.run(function, timeout_ms=LONG_MS), Compensating)

    run(scene())
    ours, theirs = caplog.messages
    assert (
        "arguments and answers are bytes, str, None or a value with a JSON form, not dict: lock in it has no JSON"
        in ours
    )
    assert "error=TypeError" in theirs
    assert "in raises_a_secret" in theirs
    assert "tiger" not in theirs


def test_a_cancellation_of_the_users_own_is_an_unknown_outcome_at_once() -> None:
    async def leaks(tool_run: ToolRun) -> bytes:
        raise asyncio.CancelledError

    undone: list[str] = []

    async def leaks_first(undo: CompensationRun) -> None:
        undone.append(undo.call_id)
        if len(undone) == 1:
            raise asyncio.CancelledError

    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection, Planner(connection) as planner:
            began_s = asyncio.get_running_loop().time()
            async with Compensator(connection, leaks_first, journal=MemoryJournal(), settle_ms=None):
                outcome = await planner.run(leaks, timeout_ms=LONG_MS)
                assert isinstance(outcome, Compensating)
                assert isinstance(await planner.settled(outcome.call_id, LONG_MS), Compensated)
            assert asyncio.get_running_loop().time() - began_s < 10
        assert len(undone) == 2

    run(scene())


def test_a_late_answer_that_is_too_large_ends_no_other_epoch() -> None:
    async def scene() -> None:
        cluster, go_on = MemoryCluster(), asyncio.Event()

        async def slow_and_verbose_once(tool_run: ToolRun) -> bytes:
            if tool_run.attempt == 1:
                await asyncio.sleep(1.5)
                return b"x" * 300_000
            await go_on.wait()
            return b"yours"

        async with cluster.connect() as connection, Planner(connection) as planner:
            terms = Terms(policy=Policy.REPLAY)
            asked = asyncio.ensure_future(
                planner.run(slow_and_verbose_once, call_id="7", idempotency_key="k", timeout_ms=1_000, terms=terms)
            )
            await eventually(lambda: any(f.decision.reason is Reason.OVERSIZED for f in cluster.decisions("7")))
            await asyncio.sleep(0.1)
            go_on.set()
            outcome = await asked
        assert isinstance(outcome, Committed)
        assert (outcome.epoch, outcome.payload) == (2, b"yours")

    run(scene())


# ---- the cluster -------------------------------------------------------------------------------------------------


class Refusing(MemoryConnection):
    """Refuses the first Result, as a cluster whose permissions are being changed."""

    refused = 0

    async def append(self, event: Event) -> Appended:
        if isinstance(event, Result) and not self.refused:
            self.refused += 1
            raise UsageError("the cluster does not allow writing to results")
        return await super().append(event)


def test_an_answer_that_may_not_be_written_stays_what_it_is() -> None:
    async def pay(tool_run: ToolRun) -> bytes:
        return b"paid"

    async def scene() -> None:
        cluster, journal = MemoryCluster(), MemoryJournal()
        async with cluster.connect() as connection, Planner(connection) as planner:
            refusing = Refusing(cluster)
            cluster._connections[refusing] = None
            asked = asyncio.ensure_future(planner.call("pay", call_id="7", timeout_ms=LONG_MS))
            with pytest.raises(UsageError, match="does not allow"):
                await ToolGateway(refusing, {"pay": pay}, journal=journal).run()
            async with ToolGateway(connection, {"pay": pay}, journal=journal):
                outcome = await asked
        assert isinstance(outcome, Committed)
        assert outcome.payload == b"paid"

    run(scene())


def test_a_gateway_that_fails_ends_the_body_that_opened_it() -> None:
    async def pay(tool_run: ToolRun) -> bytes:
        return b"paid"

    async def serve(connection: MemoryConnection, planner: Planner) -> None:
        async with ToolGateway(connection, {"pay": pay}, journal=MemoryJournal()):
            await planner.open("pay", timeout_ms=1_000)
            await asyncio.Event().wait()

    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection, Planner(connection) as planner:
            refusing = Refusing(cluster)
            cluster._connections[refusing] = None
            with pytest.raises(UsageError, match="does not allow"):
                await serve(refusing, planner)
            assert asyncio.current_task().cancelling() == 0  # type: ignore[union-attr]

    run(scene())


def test_a_persons_interrupt_is_no_failure_of_the_gateway_that_it_meets(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def interrupted(positions: Any) -> Any:
        raise KeyboardInterrupt
        yield

    async def scene() -> None:
        async with MemoryCluster().connect() as connection:
            monkeypatch.setattr(connection, "read", interrupted)
            await ToolGateway(connection, {}, journal=MemoryJournal()).run()

    with pytest.raises(KeyboardInterrupt):
        run(scene())
    assert caplog.text == ""


def test_waiting_for_the_end_says_unknown_where_the_connection_refuses() -> None:
    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection, Planner(connection) as planner:
            permit = await planner.open("reserve", timeout_ms=86_400_000)
            assert isinstance(permit, Permit)
            cluster.disconnect()
            assert isinstance(await planner.settled(permit.call_id, LONG_MS), Unknown)

    run(scene())


def test_a_strangers_conflict_is_not_raised_at_who_waits() -> None:
    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection, Planner(connection) as planner:
            permit = await planner.open("reserve", b"seat 12", timeout_ms=86_400_000)
            assert isinstance(permit, Permit)
            waiting = asyncio.ensure_future(planner.settled(permit.call_id, LONG_MS))
            await asyncio.sleep(1)
            stranger = ToolCall(
                event_id=new_id(),
                call_id=permit.call_id,
                tool="reserve",
                arguments=b"seat 13",
                idempotency_key="",
                timeout_ms=1_000,
                policy=Policy.COMPENSATE,
                orphans=Orphans.REPORT,
                max_epochs=8,
                runner="gateway",
                source="a stranger",
                occurred_at_ms=connection.now_ms(),
            )
            await connection.append(stranger)
            await asyncio.sleep(1)
            assert isinstance(await planner.fail(permit), Failed)
            assert isinstance(await waiting, Failed)

    run(scene())


# ---- threads -----------------------------------------------------------------------------------------------------


def test_threads_that_wait_are_told_when_the_connection_is_closed() -> None:
    raised: list[BaseException] = []

    def ask(planner: blocking.Planner) -> None:
        try:
            planner.call("nobody runs this", timeout_ms=3_600_000)
        except ConnectionClosedError as error:
            raised.append(error)

    with event_loop() as loop:
        cluster = MemoryCluster()
        inside = blocking.BlockingConnection(loop, None)  # type: ignore[arg-type]
        opened = cluster.connect()
        connection = blocking.BlockingConnection(loop, inside.wait_for(opened.__aenter__()))
        planner = blocking.Planner(connection)
        thread = threading.Thread(target=ask, args=(planner,))
        thread.start()
        while not cluster.decisions():
            time.sleep(0.01)
    thread.join(30)
    assert not thread.is_alive()
    assert len(raised) == 1
    with pytest.raises(ConnectionClosedError):
        planner.resume("7")

"""Compensators on the cluster in memory: the contract, and what only virtual time and a cluster away can show."""

import asyncio
from itertools import pairwise
from typing import Any

import pytest

from epochfence.clients.compensator import CompensationRun, Compensator, NotCompensated
from epochfence.clients.function_runner import ToolRun
from epochfence.clients.gateway import ToolGateway
from epochfence.clients.journal.file import MemoryJournal
from epochfence.clients.outcomes import Committed, Compensated
from epochfence.clients.planner import Planner, Terms
from epochfence.errors import UsageError
from epochfence.protocol.vocabulary import EventType, Reason, Verdict
from epochfence.testing import MemoryCluster, run
from tests.support.contract.compensator import SCENARIOS, Undo, compensator, end_epoch, fenced
from tests.support.contract.dispatch_loops import until_it_crashes
from tests.support.contract.planner import LONG_MS, Scenario
from tests.support.waiting import eventually


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_contract(scenario: Scenario) -> None:
    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection:
            await scenario(connection)
        assert cluster.prove().contradiction is None

    run(scene())


def test_each_try_waits_twice_as_long_as_the_one_before_up_to_a_bound() -> None:
    async def scene() -> None:
        cluster, at_s = MemoryCluster(), list[float]()

        async def never(undo_run: CompensationRun) -> None:
            at_s.append(asyncio.get_running_loop().time())
            raise NotCompensated

        async with cluster.connect() as connection, Planner(connection) as planner:
            undo = compensator(connection, "reserve", never, retry_first_ms=500, retry_max_ms=3_000)
            async with undo:
                permit = await planner.open("reserve", timeout_ms=LONG_MS, terms=Terms(max_epochs=7))
                await planner.cancel(permit.call_id)
                await eventually(lambda: len(at_s) == 6)
        waits = [round(after - before, 1) for before, after in pairwise(at_s)]
        assert waits == [0.5, 1.0, 2.0, 3.0, 3.0]
        assert cluster.prove().holds

    run(scene())


def test_a_try_never_waits_longer_than_its_epoch_lasts() -> None:
    async def scene() -> None:
        cluster, at_s = MemoryCluster(), list[float]()

        async def second_time_lucky(undo_run: CompensationRun) -> None:
            at_s.append(asyncio.get_running_loop().time())
            if undo_run.attempt == 1:
                raise NotCompensated

        async with (
            cluster.connect() as connection,
            Planner(connection) as planner,
            compensator(connection, "reserve", second_time_lucky, retry_first_ms=60_000),
        ):
            permit = await planner.open("reserve", timeout_ms=2_000)
            await planner.cancel(permit.call_id)
            await planner.settled(permit.call_id, LONG_MS)
        assert at_s[1] - at_s[0] == pytest.approx(2, abs=0.1)

    run(scene())


def test_a_compensation_that_is_fenced_before_its_next_try_is_not_tried() -> None:
    async def scene() -> None:
        cluster, epochs = MemoryCluster(), list[int]()

        async def second_time_lucky(undo_run: CompensationRun) -> None:
            epochs.append(undo_run.token.epoch)
            if undo_run.attempt == 1:
                raise NotCompensated

        async with (
            cluster.connect() as connection,
            Planner(connection) as planner,
            compensator(connection, "reserve", second_time_lucky, retry_first_ms=5_000),
        ):
            permit = await fenced(planner, "reserve")
            await asyncio.sleep(1)
            await end_epoch(connection, permit, 3)
            settled = await planner.settled(permit.call_id, LONG_MS)
            assert settled == Compensated(permit.call_id, permit.incarnation, 4)
        assert epochs == [2, 4]

    run(scene())


def test_a_key_whose_ok_was_not_sent_before_a_crash_is_not_run_again() -> None:
    async def scene() -> None:
        cluster, journal, undo = MemoryCluster(), MemoryJournal(), Undo()

        async def undo_and_lose_the_cluster(undo_run: CompensationRun) -> None:
            await undo(undo_run)
            cluster.disconnect()

        async with cluster.connect() as connection, Planner(connection) as planner:
            permit = await fenced(planner, "reserve")
            first = compensator(connection, "reserve", undo_and_lose_the_cluster, journal=journal)
            async with until_it_crashes(first):
                mine = journal.done_keys(connection.decisions_topic_id, "compensator")
                await eventually(lambda: bool(undo.runs) and mine.done([undo.runs[0].idempotency_key]) != [None])
            cluster.reconnect()
            async with compensator(connection, "reserve", undo, journal=journal):
                settled = await planner.settled(permit.call_id, LONG_MS)
                assert settled == Compensated(permit.call_id, permit.incarnation, 2)
        (undo_run,) = undo.runs
        said = [found.decision for found in cluster.decisions(permit.call_id)]
        assert [d.execution_id for d in said if d.event is EventType.COMPENSATION] == [undo_run.execution_id]

    run(scene())


def test_two_compensators_that_share_a_journal_answer_under_one_execution() -> None:
    async def scene() -> None:
        cluster, journal, gate = MemoryCluster(), MemoryJournal(), asyncio.Event()
        undo = Undo(gate)
        async with cluster.connect() as connection, Planner(connection) as planner:
            async with (
                compensator(connection, "reserve", undo, journal=journal, name="one"),
                compensator(connection, "reserve", undo, journal=journal, name="two"),
            ):
                permit = await fenced(planner, "reserve")
                await eventually(lambda: len(undo.runs) == 2)
                gate.set()
                await planner.settled(permit.call_id, LONG_MS)
                await asyncio.sleep(1)
            said = [found.decision for found in cluster.decisions(permit.call_id)]
        answers = [d for d in said if d.event is EventType.COMPENSATION]
        assert len(answers) == 2
        assert len({d.execution_id for d in answers}) == 1
        assert Reason.DOUBLE_COMPENSATION not in {d.reason for d in answers}

    run(scene())


def test_the_next_life_reads_on_behind_what_is_done() -> None:
    async def scene() -> None:
        cluster, journal, undo = MemoryCluster(), MemoryJournal(), Undo()
        async with cluster.connect() as connection, Planner(connection) as planner:
            async with compensator(connection, "reserve", undo, journal=journal):
                permit = await fenced(planner, "reserve")
                await planner.settled(permit.call_id, LONG_MS)
            (dispatched,) = (found for found in cluster.decisions() if found.decision.verdict is Verdict.FENCE)
            mine = journal.done_keys(connection.decisions_topic_id, "compensator")
            assert mine.positions()[dispatched.partition] > dispatched.offset
            async with compensator(connection, "reserve", undo, journal=journal):
                other = await fenced(planner, "reserve")
                await planner.settled(other.call_id, LONG_MS)
        assert [undo_run.call_id for undo_run in undo.runs] == [permit.call_id, other.call_id]

    run(scene())


def test_an_escalated_call_that_nobody_has_answered_is_still_compensated() -> None:
    async def scene() -> None:
        cluster, undo = MemoryCluster(), Undo()
        async with cluster.connect() as connection, Planner(connection) as planner:
            permit = await planner.open("reserve", timeout_ms=LONG_MS, terms=Terms(max_epochs=2))
            await planner.timeout(permit)
            await end_epoch(connection, permit, 2)
            await asyncio.sleep(1)
            async with compensator(connection, "reserve", undo):
                settled = await planner.settled(permit.call_id, LONG_MS)
                await eventually(lambda: len(cluster.decisions(permit.call_id)) == 5)
        assert len(undo.runs) == 1
        assert cluster.prove().holds
        assert cluster.decisions(permit.call_id)[-1].decision.committed_epoch == 2
        assert settled

    run(scene())


# ---- leaving it --------------------------------------------------------------------------------------------------


def test_a_stop_without_grace_leaves_at_once_and_says_what_is_left(caplog: pytest.LogCaptureFixture) -> None:
    async def never(undo_run: CompensationRun) -> None:
        raise NotCompensated

    async def scene() -> None:
        loop = asyncio.get_running_loop()
        async with MemoryCluster().connect() as connection, Planner(connection) as planner:
            undoes = compensator(connection, "reserve", never, retry_first_ms=5_000)
            life = asyncio.ensure_future(undoes.run())
            for _ in range(2):
                await fenced(planner, "reserve")
            await fenced(planner, "another's")
            await asyncio.sleep(1)
            began_s = loop.time()
            undoes.stop(grace_ms=0)
            await life
            assert loop.time() == began_s

    run(scene())
    *_, said = caplog.messages
    assert "the compensator stops before all calls are undone: start it again with the same journal" in said
    assert "calls=2" in said


def test_a_compensator_that_leaves_while_nothing_is_decided_waits_for_the_grace_and_is_told(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scene() -> None:
        cluster = MemoryCluster()
        async with cluster.connect() as connection:
            undoes = compensator(connection, "reserve", Undo())
            async with undoes, Planner(connection, answer_timeout_ms=1_000) as planner:
                cluster.stop_processor()
                await planner.open("reserve")
            assert asyncio.get_running_loop().time() == pytest.approx(31, abs=0.1)

    run(scene())
    (said,) = caplog.messages
    assert "the compensator stops before all events are decided" in said


def test_a_leaving_compensator_leaves_new_compensations_to_the_next_one() -> None:
    async def scene() -> None:
        cluster, gate = MemoryCluster(), asyncio.Event()
        undo = Undo(gate)
        async with cluster.connect() as connection, cluster.connect() as another, Planner(another) as planner:
            undoes = compensator(connection, "reserve", undo)
            life = asyncio.ensure_future(undoes.run())
            first = await fenced(planner, "reserve")
            await eventually(lambda: len(undo.runs) == 1)
            undoes.stop()
            await asyncio.sleep(1)
            await fenced(planner, "reserve")
            await asyncio.sleep(1)
            gate.set()
            await life
        assert [undo_run.call_id for undo_run in undo.runs] == [first.call_id]

    run(scene())


def test_a_leaving_compensator_tries_a_waiting_compensation_at_once() -> None:
    async def scene() -> None:
        loop = asyncio.get_running_loop()

        async def second_time_lucky(undo_run: CompensationRun) -> None:
            if undo_run.attempt == 1:
                raise NotCompensated

        async with MemoryCluster().connect() as connection, Planner(connection) as planner:
            async with compensator(connection, "reserve", second_time_lucky, retry_first_ms=20_000):
                permit = await fenced(planner, "reserve")
                await asyncio.sleep(1)
                began_s = loop.time()
            assert loop.time() == pytest.approx(began_s, abs=0.1)
            assert isinstance(await planner.resume(permit.call_id), Compensated)

    run(scene())


def test_a_wait_that_makes_no_sense_is_refused() -> None:
    async def scene() -> None:
        async with MemoryCluster().connect() as connection:
            with pytest.raises(UsageError, match="retry_max_ms"):
                Compensator(connection, {}, journal=MemoryJournal(), settle_ms=None, retry_first_ms=2, retry_max_ms=1)

    run(scene())


# ---- said before it is needed ----------------------------------------------------------------------------------------

NOBODY = "no compensator in this process undoes this tool"


async def book(tool_run: ToolRun) -> str:
    return "seat 12"


def free(undo_run: CompensationRun) -> None:
    """Nothing is to be undone."""


def warnings_of(caplog: pytest.LogCaptureFixture, **options: bool) -> int:
    """How often a planner that runs a tool twice has warned."""

    async def scene() -> None:
        async with MemoryCluster().connect() as connection, Planner(connection, **options) as planner:
            for _ in range(2):
                assert isinstance(await planner.run(book, timeout_ms=60_000), Committed)

    run(scene())
    return caplog.text.count(NOBODY)


def test_a_planner_warns_once_of_a_tool_that_nobody_here_undoes(caplog: pytest.LogCaptureFixture) -> None:
    assert warnings_of(caplog) == 1
    assert "tool=book" in caplog.text


def test_a_planner_that_knows_of_compensators_elsewhere_does_not_warn(caplog: pytest.LogCaptureFixture) -> None:
    assert warnings_of(caplog, compensated_elsewhere=True) == 0


@pytest.mark.parametrize(("handlers", "warned"), [(free, 0), ({"book": free}, 0), ({"pay": free}, 1)])
def test_a_compensator_on_any_connection_of_the_process_counts(
    caplog: pytest.LogCaptureFixture, handlers: Any, warned: int
) -> None:
    async def scene() -> None:
        cluster = MemoryCluster()
        async with (
            cluster.connect() as theirs,
            Compensator(theirs, handlers, journal=MemoryJournal(), settle_ms=None),
            cluster.connect() as connection,
            Planner(connection) as planner,
        ):
            assert isinstance(await planner.run(book, timeout_ms=60_000), Committed)

    run(scene())
    assert caplog.text.count(NOBODY) == warned
    assert warnings_of(caplog) == warned + 1, "the compensator has ended"


@pytest.mark.parametrize("elsewhere", [False, True])
def test_a_gateway_warns_likewise(caplog: pytest.LogCaptureFixture, elsewhere: bool) -> None:
    async def scene() -> None:
        async with MemoryCluster().connect() as connection, Planner(connection) as planner:
            journal = MemoryJournal()
            async with ToolGateway(connection, {"book": book}, journal=journal, compensated_elsewhere=elsewhere):
                for _ in range(2):
                    assert isinstance(await planner.call("book", timeout_ms=60_000), Committed)

    run(scene())
    assert caplog.text.count(NOBODY) == (not elsewhere)


def test_a_compensator_says_at_its_start_what_it_owes(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "epochfence")
    undone: list[str] = []

    async def undo(undo_run: CompensationRun) -> None:
        undone.append(undo_run.tool)

    async def scene() -> None:
        async with MemoryCluster().connect() as connection, Planner(connection) as planner:
            for tool in ("book", "book", "pay"):
                permit = await planner.open(tool, timeout_ms=LONG_MS)
                await planner.cancel(permit.call_id)
            async with Compensator(connection, {"book": undo}, journal=MemoryJournal(), settle_ms=None):
                pass
            async with Compensator(connection, {"book": undo}, journal=MemoryJournal(), settle_ms=None):
                pass

    run(scene())
    assert undone == ["book", "book"]
    (said,) = [record.getMessage() for record in caplog.records if "given up before" in record.getMessage()]
    assert "{'book': 2}" in said

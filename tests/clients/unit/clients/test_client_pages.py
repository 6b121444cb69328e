"""The programs on the pages of docs/clients/ run as they stand, on a cluster in memory,
and do what the pages say.
"""

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import create_engine, text

from epochfence.clients import (
    Committed,
    Compensated,
    CompensationRun,
    Compensator,
    Escalated,
    Failed,
    FileJournal,
    MemoryJournal,
    NotCompensated,
    Planner,
    Terms,
    ToolGateway,
    ToolRun,
)
from epochfence.clients.fence_guard import FencedOffError
from epochfence.clients.token import FenceToken
from epochfence.testing import MemoryCluster, run
from tests.support.logs.shop import Shop
from tests.support.markdown import blocks, section

PAGES = Path(__file__).parents[4] / "docs/clients"
Scene = Callable[[dict[str, Any], MemoryCluster], Coroutine[Any, Any, None]]


def programs(name: str) -> list[str]:
    """The programs in a section. `name` is the page and the section's heading, as in `gateway.md#Compensator`."""
    page, heading = name.split("#")
    return blocks(section((PAGES / page).read_text("utf-8"), heading), "python")


def defined_by(name: str) -> dict[str, Any]:
    """What the programs of a page define."""
    names: dict[str, Any] = {"__name__": name}
    for program in programs(name):
        exec(compile(program, f"docs/clients/{name}", "exec"), names)
    return names


def act(name: str, scene: Scene, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> MemoryCluster:
    """Run a scene with the names of a page. Its `connect()` leads to a cluster in memory."""
    cluster = MemoryCluster()
    monkeypatch.setattr("epochfence.clients.connect", cluster.connect)
    monkeypatch.chdir(tmp_path)
    run(scene(defined_by(name), cluster))
    assert cluster.prove().holds
    return cluster


def test_the_planner_returns_what_the_log_holds(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    async def scene(page: dict[str, Any], cluster: MemoryCluster) -> None:
        assert await page["turn"]("conversation 42") == "seat 12 is yours"
        assert await page["turn"]("conversation 42") == "seat 12 is yours"

    cluster = act("planner.md#Planner", scene, monkeypatch, tmp_path)
    assert sum(found.decision.dispatch is not None for found in cluster.decisions()) == 1, "one start for both"


def test_the_gateway_serves_and_undoes(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    async def scene(page: dict[str, Any], cluster: MemoryCluster) -> None:
        stop = asyncio.Event()
        serving = asyncio.create_task(page["serve"](stop))
        async with cluster.connect() as connection, Planner(connection, "agent") as planner:
            seat = await planner.call("reserve", "12")
            assert isinstance(seat, Committed)
            assert seat.payload == b"seat 12 is yours"
            taken = await planner.call("reserve", "12")
            assert isinstance(taken, Failed)
            assert taken.payload == b"the seat is taken"
            wrong = await planner.call("reserve", "the window seat")
            assert isinstance(await planner.settled(wrong.call_id, 60_000), Compensated | Escalated)
        stop.set()
        await serving
        assert list(page["seats"]) == [12]

    act("gateway.md#ToolGateway", scene, monkeypatch, tmp_path)


def test_the_compensator_undoes_its_own_call_only(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    async def scene(page: dict[str, Any], cluster: MemoryCluster) -> None:
        seats, stop = page["seats"], asyncio.Event()
        seats[12] = "order-7"

        async def reserve(tool_run: ToolRun) -> None:
            seats.setdefault(int(tool_run.arguments), tool_run.idempotency_key)
            raise ConnectionError

        serving = asyncio.create_task(page["serve"](stop))
        async with cluster.connect() as connection, Planner(connection, "agent") as planner:
            for seat in ("12", "13"):
                given_up = await planner.run(reserve, seat)
                assert isinstance(await planner.settled(given_up.call_id, 60_000), Compensated)
        stop.set()
        await serving
        assert seats == {12: "order-7"}

    act("gateway.md#ToolGateway", scene, monkeypatch, tmp_path)


def test_an_operator_has_calls_compensated_again(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def scene(page: dict[str, Any], cluster: MemoryCluster) -> None:
        is_broken = True

        def undo(compensation: CompensationRun) -> None:
            if is_broken:
                raise NotCompensated

        def charge(tool_run: ToolRun) -> None:
            raise ConnectionError

        async with (
            cluster.connect() as connection,
            Compensator(connection, {"charge": undo}, journal=MemoryJournal(), settle_ms=None),
            Planner(connection, "agent") as planner,
        ):
            call = await planner.run(charge, call_id="order-7", terms=Terms(max_epochs=2))
            assert isinstance(await planner.settled(call.call_id, 600_000), Escalated)
            is_broken = False
            await page["undo_all"]("charge")

    act("gateway.md#Compensator", scene, monkeypatch, tmp_path)
    assert capsys.readouterr().out == "order-7 undone\n"


def test_decisions_are_applied_once(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    database = f"sqlite:///{tmp_path}/orders.db"
    with create_engine(database).begin() as connection:
        connection.execute(text("CREATE TABLE late_answers (call_id VARCHAR(40))"))

    async def slow(tool_run: ToolRun) -> str:
        await asyncio.sleep(2)
        return "done"

    async def scene(page: dict[str, Any], cluster: MemoryCluster) -> None:
        async with cluster.connect() as connection, Planner(connection, "agent") as planner:
            await planner.run(lambda tool_run: b"done", tool="order", call_id="order-6")
            await planner.run(slow, call_id="order-7", timeout_ms=1_000)
        await page["main"](database)
        await page["main"](database)

    act("decisions.md#Decisions", scene, monkeypatch, tmp_path)
    with create_engine(database).connect() as connection:
        assert connection.execute(text("SELECT call_id FROM late_answers")).scalars().all() == ["order-7"]


def run_of(epoch: int) -> ToolRun:
    return ToolRun("order/42", "reserve", None, FenceToken(1042, epoch), "order/42@1042", "x", 0.0, 1)


def undo_of(epoch: int) -> SimpleNamespace:
    return SimpleNamespace(call_id="order/42", token=FenceToken(1042, epoch), call_idempotency_key="order/42@1042")


def test_the_guard_refuses_a_late_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    page = defined_by("gateway.md#FenceGuard")
    engine = page["engine"]
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE seats (number INTEGER, call_key TEXT)"))

    def seats() -> int:
        with engine.connect() as connection:
            count: int = connection.execute(text("SELECT count(*) FROM seats")).scalar_one()
        return count

    page["reserve"](run_of(1))
    assert seats() == 1
    page["release"](undo_of(2))
    with pytest.raises(FencedOffError):
        page["reserve"](run_of(1))
    page["release"](undo_of(3))
    assert seats() == 0
    engine.dispose()


def test_the_journal_and_the_guard_take_an_expired_id_for_a_new_call(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    page = defined_by("gateway.md#FenceGuard")
    with page["engine"].begin() as database:
        database.execute(text("CREATE TABLE seats (number INTEGER, call_key TEXT)"))
    runs = []

    async def reserve(run: ToolRun) -> None:
        runs.append(run)
        page["reserve"](run)
        if run.arguments == b"lost":
            raise ConnectionResetError

    async def scene(journal: FileJournal) -> None:
        shop = Shop(retention_ms=60_000)
        async with (
            shop.cluster.connect() as connection,
            Compensator(connection, {"reserve": page["release"]}, journal=journal),
            ToolGateway(connection, {"reserve": reserve}, journal=journal),
            Planner(connection, "agent") as planner,
        ):
            for answer, outcome in [("lost", Compensated), ("sent", Committed), ("lost", Compensated)]:
                await planner.call("reserve", answer, call_id="order-7")
                assert isinstance(await planner.settled("order-7", 60_000), outcome)
                await shop.pass_hours(0.05)

    with FileJournal("journal.sqlite") as journal:
        run(scene(journal))
    assert len(runs) == 3
    with pytest.raises(FencedOffError):
        page["reserve"](runs[0])
    with page["engine"].connect() as database:
        assert database.scalars(text("SELECT call_key FROM seats")).all() == [runs[1].idempotency_key]
    page["engine"].dispose()

# pyright: strict, reportUnnecessaryTypeIgnoreComment=true
"""A user's program for type checkers. It is never run.

`assert_type` fails for `Any`. Each line with an ignore comment is a mistake that both checkers must see, because an
unused comment is an error.
"""

from pathlib import Path
from typing import assert_type

from agents import function_tool
from langchain_core.tools import tool
from prometheus_client import REGISTRY
from pydantic_ai import Tool
from sqlalchemy import Connection as SqlConnection
from sqlalchemy import Engine

import epochfence
from epochfence import Fence, NotDone, connect, fenced, is_refusal, this_call
from epochfence.agents import Health, Undo, fenced_create, fenced_idempotent, fenced_irreversible, fenced_overwrite
from epochfence.agents.metrics import FenceCollector
from epochfence.calls import RollbackReport
from epochfence.clients import (
    CallOutcome,
    Committed,
    CompensationRun,
    Compensator,
    Connection,
    DecisionFilter,
    Decisions,
    FenceGuard,
    FenceToken,
    FileJournal,
    MemoryJournal,
    Permit,
    Planner,
    SqlJournal,
    ToolGateway,
    ToolRun,
    blocking,
    call_ids,
)
from epochfence.clients.operator import Operator
from epochfence.clients.token import from_headers, to_headers
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Verdict
from epochfence.testing import MemoryCluster, MemoryFence, Trace, run


async def free(undo: Undo) -> None:
    assert_type(undo.key, str)


@fenced(undo=free, timeout=5)
async def book(seat: int) -> str:
    assert_type(this_call().idempotency_key, str)
    return f"seat {seat}"


@fenced(undo=None, key=None)
def mail(to: str) -> int:
    return len(to)


class Shop:
    @fenced(undo=free, key=lambda args: args["order"])
    async def charge(self, order: int, /, *, cents: int) -> bool:
        return cents > order


async def methods_and_rollbacks(fence: Fence) -> None:
    assert_type(await Shop().charge(1, cents=2), bool)
    await Shop().charge(1, 2)  # type: ignore[call-arg]
    async with fence.transaction("day out", timeout=60):
        await book(12)
    report = await fence.rollback("trip")
    assert_type(report, RollbackReport)
    assert_type(report.undone[0].call_id, str)
    assert_type(fence.undo_blocking("step/trip/1/a/0"), RollbackReport)


@fenced(undo=None, key=None, no_effect=is_refusal)
@tool
def send_ticket(order: int) -> str:
    """Send a ticket."""
    return str(order)


@fenced_create(undo=free)
async def rent(city: str) -> int:
    return len(city)


@fenced_overwrite(resource=lambda args: args["path"], before=lambda args: None, undo=lambda undo: undo.before)
def save(path: str, *, text: str) -> bool:
    return path == text


class Bank:
    @fenced_idempotent(key="invoice", failed=epochfence.is_doubtful_result)
    async def pay(self, invoice: int) -> str:
        return str(invoice)


@fenced_irreversible(key=None, failed=None)
def notify(text: str) -> None:
    print(text)


async def four_kinds() -> None:
    assert_type(await rent("Graz"), int)
    assert_type(save("a", text="b"), bool)
    assert_type(await Bank().pay(7), str)
    assert_type(notify("done"), None)
    save("a", "b")  # type: ignore[call-arg]
    fenced_create()  # type: ignore[call-arg]
    fenced_create(undo=None)  # type: ignore[arg-type]
    fenced_overwrite(resource=str, undo=free)  # type: ignore[call-arg]
    fenced_idempotent()  # type: ignore[call-arg]
    fenced_irreversible()  # type: ignore[call-arg]
    fenced_irreversible(key="to", undo=free)  # type: ignore[call-arg]


async def tool_objects_and_monitoring() -> None:
    REGISTRY.register(FenceCollector())
    tools = [book, send_ticket, function_tool(mail), Tool[None](mail)]
    async with Fence.open(tools, close_timeout=20) as fence:
        assert_type(fence.health(), Health)
    with Fence.start([send_ticket], close_timeout=2.5), MemoryFence.start([send_ticket]):
        pass


async def agent(connection: Connection) -> None:
    async with Fence.open([book, mail], connection="file:agent.epochfence", journal="agent.sqlite") as fence:
        assert_type(fence, Fence)
        with fence.step("trip", step=1, tool_call_id="a"):
            try:
                assert_type(await book(12), str)
                await book("12")  # type: ignore[arg-type]
            except NotDone as error:
                assert_type(error.is_without_effect, bool)
    async with Fence.open([book], connection=connection, journal=MemoryJournal()):
        pass
    async with Fence.open([book], connection=MemoryCluster().connect(), journal=Path("agent.sqlite")):
        pass


def wrong_options() -> None:
    Fence.open([book], connection=12)  # type: ignore[arg-type]
    Fence.open([book], journal=12)  # type: ignore[arg-type]
    Fence.start([mail], connection=12)  # type: ignore[arg-type]


def agent_without_async() -> None:
    with Fence.start([mail], name="mails") as fence, fence.step("trip", step=1, tool_call_id="a"):
        assert_type(mail("ada"), int)


async def reserve(tool_run: ToolRun) -> str:
    assert_type(from_headers(to_headers(tool_run.call_id, tool_run.token, tool_run.idempotency_key)).token, FenceToken)
    return "seat 12"


def release(compensation: CompensationRun) -> None:
    assert_type(compensation.arguments, bytes | None)


def write(database: SqlConnection, found: CommittedDecision) -> None:
    FenceGuard().check(database, found.decision.call_id, FenceToken(0, 1))


async def clients(engine: Engine) -> None:
    async with (
        connect() as connection,
        ToolGateway(connection, {"reserve": reserve}, journal=SqlJournal(engine)),
        Compensator(connection, {"reserve": release}, journal=FileJournal("undo.sqlite")),
        Planner(connection, "agent") as planner,
    ):
        outcome = await planner.run(reserve, {"seat": 12}, call_id=call_ids.for_step("trip", 1, "a"))
        assert_type(outcome, CallOutcome)
        if isinstance(outcome, Committed):
            assert_type(outcome.payload, bytes)
        assert_type(await planner.open("reserve"), Permit | CallOutcome)
        await planner.call("reserve", timeout_ms="5")  # type: ignore[arg-type]
        async for found in Decisions(connection, DecisionFilter(verdicts={Verdict.COMMIT})).read():
            assert_type(found.decision.verdict, Verdict)
        await Decisions(connection).apply(engine, write, view="orders")
        assert_type(await Operator(connection, "support").standing(), list[CallRecord])


def clients_without_async() -> None:
    with (
        blocking.connect() as connection,
        blocking.ToolGateway(connection, {"reserve": reserve}, journal=MemoryJournal(), idempotent=["reserve"]),
        blocking.Compensator(connection, release, journal=MemoryJournal(), retry_first_ms=100),
        blocking.Planner(connection) as planner,
    ):
        assert_type(planner.call("reserve"), CallOutcome)
        blocking.ToolGateway(connection, {}, journal="gateway.sqlite")  # type: ignore[arg-type]


def own_test() -> None:
    async def scene() -> bool:
        cluster = MemoryCluster()
        async with cluster.connect() as connection, Planner(connection) as planner:
            await planner.run(reserve)
        return cluster.prove().holds

    assert_type(run(scene()), bool)
    assert_type(Trace("late").call("7", tool="reserve").timeout(1).success(1).check().holds, bool)


def misspelled() -> None:
    assert_type(epochfence.__version__, str)
    from epochfence import Fense  # type: ignore[attr-defined]  # noqa: F401
    from epochfence.clients import Planer  # type: ignore[attr-defined]  # noqa: F401

"""A user's programs, which store calls under a release and continue under this version.

    python stored_programs.py write|resume FORMAT_VERSION PART...

`write` finishes some calls, and dies while others are running. `resume` repeats the finished calls, waits for the undos
of the others, and makes new calls. Both print what the finished calls have answered. The backend is the file `effects`,
with a line for each run of a tool or an undo. `DATABASE_URL` names the SQL database.
"""

import asyncio
import inspect
import json
import os
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from sqlalchemy import create_engine, text

from epochfence import audit, clients, errors
from epochfence.clients import operator, token

if hasattr(clients, "SqlJournal"):
    from epochfence.clients import FencedOffError, FenceGuard, SqlJournal
else:  # 0.1.0
    from epochfence.clients.fence_guard import FencedOffError, FenceGuard
    from epochfence.clients.journal.sql import SqlJournal

IS_WRITING = sys.argv[1] == "write"
VERSION = int(sys.argv[2])
EFFECTS = Path("effects")
HOUR_MS = 3_600_000
answers = {}


def record(effect):
    with EFFECTS.open("a") as file:
        print(effect, file=file)


async def wait_for(effect):
    while effect not in EFFECTS.read_text().splitlines():
        await asyncio.sleep(0.02)


async def act(name):
    record(f"do {name}")
    if name.endswith("running"):
        await asyncio.Event().wait()
    if name.endswith("stuck"):
        raise ConnectionResetError
    return f"did {name}"


async def run_tool(run):
    return await act(run.arguments.decode())


async def run_undo(run):
    if run.arguments.endswith(b"stuck"):
        raise clients.NotCompensated
    record(f"undo {run.arguments.decode()}")


async def use_order(stack, connection):
    planner = await stack.enter_async_context(clients.Planner(connection))
    await planner.run(run_tool, os.environ["ORDER"], tool="plain", call_id=os.environ["ORDER"], timeout_ms=HOUR_MS)


async def use_planner(stack, connection):
    """The call "stuck" is escalated. A new one is escalated after the upgrade, which `watch` must report."""
    compensator = clients.Compensator(connection, {"stuck": run_undo}, journal=clients.MemoryJournal())
    await stack.enter_async_context(compensator)
    planner = await stack.enter_async_context(clients.Planner(connection))
    for name in ["done"] if IS_WRITING else ["done", "new"]:
        outcome = await planner.run(run_tool, name, tool="plain", call_id=name, timeout_ms=HOUR_MS)
        answers[name] = outcome.payload.decode()
    name = "old stuck" if IS_WRITING else "new stuck"
    await planner.run(run_tool, name, tool="stuck", call_id=name, timeout_ms=HOUR_MS, terms=clients.Terms(max_epochs=2))
    assert isinstance(await planner.settled(name, 60_000), clients.Escalated)


async def use_gateway(stack, connection, tool, journal):
    """No deadline passes. So only the journal can tell the next gateway that a call has started, and must be undone."""
    final = {"settle_ms": None} if "settle_ms" in inspect.signature(clients.Compensator).parameters else {}
    compensator = clients.Compensator(connection, {tool: run_undo}, journal=journal, name=tool, **final)
    await stack.enter_async_context(compensator)
    await stack.enter_async_context(clients.ToolGateway(connection, {tool: run_tool}, journal=journal, runner=tool))
    planner = await stack.enter_async_context(clients.Planner(connection))

    def call(name):
        return planner.call(tool, name, call_id=name, timeout_ms=HOUR_MS, runner=tool)

    for name in ["done"] if IS_WRITING else ["done", "new"]:
        answers[f"{tool} {name}"] = (await call(f"{tool} {name}")).payload.decode()
    running = asyncio.create_task(call(f"{tool} running"))
    stack.callback(running.cancel)
    await wait_for(f"{'do' if IS_WRITING else 'undo'} {tool} running")


async def use_file_journal(stack, connection):
    await use_gateway(stack, connection, "file", stack.enter_context(clients.FileJournal("journal")))


async def use_sql_journal(stack, connection):
    await use_gateway(stack, connection, "sql", SqlJournal(create_engine(os.environ["DATABASE_URL"])))


async def use_view(stack, connection):
    """The view has each decision once, and the guard remembers its token."""
    engine = create_engine(os.environ["DATABASE_URL"])
    guard = FenceGuard()
    guard.create(engine)

    def insert(database, committed):
        row = {"call": committed.decision.call_id.replace("\0", ""), "seq": committed.decision.seq}
        database.execute(text("INSERT INTO seen VALUES (:call, :seq)"), row)

    with engine.begin() as database:
        database.execute(text("CREATE TABLE IF NOT EXISTS seen (call TEXT, seq INT, UNIQUE (call, seq))"))
        try:
            guard.check(database, "call", clients.FenceToken(1, 2 if IS_WRITING else 1))
        except FencedOffError:
            record("refuse an old token")
    await clients.Decisions(connection).apply(engine, insert, view="seen", follow=False)
    with engine.begin() as database:
        seen = set(database.execute(text("SELECT call FROM seen")).scalars())
    assert seen >= ({"done"} if IS_WRITING else {"done", "new"})


def declare(raised):
    """Return the most general `no_effect` under which the release logs the exact class of an error."""
    if VERSION == 2:
        return tuple(map(type, raised))
    if VERSION < 5:
        return errors.EpochfenceError, token.TokenError
    return lambda error: True  # a replay then finds the class by its logged module


async def use_fence(stack, connection):
    """The log names classes of epochfence that have moved since: in errors, in arguments and in results."""
    from epochfence import agents

    own_errors = {
        "NoSuchCallError": clients.NoSuchCallError("gone"),
        "FencedOffError": FencedOffError("call", clients.FenceToken(1, 1), clients.FenceToken(1, 2)),
        "NothingToResolveError": operator.NothingToResolveError("nothing"),
        "TokenMissingError": token.TokenMissingError("missing"),
    }
    typed = [agents.CallIdentity("chat", "1", "a"), audit.FindingKind.NOT_A_DECISION]
    at_once = {"settle": 0} if VERSION >= 3 else {}

    async def undo(undo):
        record(f"undo {undo.args['name']}")
        if values := undo.args.get("values"):
            record(f"undo with {' '.join(type(value).__name__ for value in values)}")

    @agents.fenced(undo=undo, timeout=5, **at_once)
    async def hang(name: str) -> str:
        return await act(name)

    @agents.fenced(undo=undo, timeout=60, **at_once)
    async def step(name: str, values: Any = None) -> agents.CallIdentity:
        await act(name)
        return typed[0]

    @agents.fenced(undo=undo, timeout=60, key=lambda args: args["name"])
    async def keyed(name: str) -> str:
        return await act(name)

    @agents.fenced(undo=undo, timeout=60, no_effect=declare(own_errors.values()))
    async def fail(name: str) -> None:
        await act(name)
        raise own_errors[name]

    options = {"tenant": None} if hasattr(agents.Fence, "free_key") else {}  # earlier releases have no tenants
    fence = await stack.enter_async_context(
        agents.Fence.open([hang, step, keyed, fail], connection=connection, name=None, **options)
    )
    answers["key"] = await keyed("key")
    with fence.step("chat", step=1, tool_call_id="a"):
        identity = await step("step", typed)
        assert IS_WRITING or identity == typed[0]
    with fence.step("errors", step=1, tool_call_id="a"):
        for name, error in own_errors.items():
            try:
                await fail(name)
            except type(error) as raised:
                answers[name] = str(raised)
        await step("after the errors")  # only a step that has moved on replays its errors
    if IS_WRITING:
        with fence.step("crash", step=1, tool_call_id="a"):
            running = asyncio.create_task(hang("agent running"))
        stack.callback(running.cancel)
        await wait_for("do agent running")
    else:
        await keyed("new key")
        await wait_for("undo agent running")
        if VERSION >= 3:
            await fence.rollback("chat")
        else:  # its calls are in no conversation
            (call,) = await connection.calls(lambda call: call.tool == "step" and call.call_id.startswith("step/chat/"))
            await fence.undo(call.call_id)


async def main(parts):
    EFFECTS.touch()
    async with asyncio.timeout(100), AsyncExitStack() as stack:
        connection = await stack.enter_async_context(clients.connect())
        for part in parts:
            await globals()[f"use_{part}"](stack, connection)
        print(json.dumps(answers), flush=True)
        if IS_WRITING:
            os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[3:]))

"""The examples, run as the README says: each is a process of its own beside a real processor."""

import asyncio
import runpy
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from sqlalchemy import create_engine, text

from epochfence.clients import Committed, Compensated, Failed, Permit, Planner, Terms, call_ids, connect
from epochfence.clients.outcomes import CallOutcome
from epochfence.protocol.vocabulary import Orphans
from tests.support.logs import shop
from tests.support.markdown import blocks
from tests.support.processes.verbs import environment
from tests.support.servers.fenced import Fenced
from tests.support.servers.postgres import Postgres
from tests.support.waiting import until

pytestmark = pytest.mark.integration

EXAMPLES = Path(__file__).parents[3] / "examples"
TIMEOUT_S = 120.0


def settings_of(fenced: Fenced, **more: str) -> dict[str, str]:
    cluster = {
        "EPOCHFENCE_BOOTSTRAP_SERVERS": fenced.sandbox.bootstrap,
        "EPOCHFENCE_TOPIC_PREFIX": fenced.sandbox.prefix,
    }
    return {**environment(), **cluster, **more}


def run(name: str, fenced: Fenced, directory: Path, *options: str, **more: str) -> str:
    done = subprocess.run(
        [sys.executable, EXAMPLES / name, *options],
        cwd=directory,
        env=settings_of(fenced, **more),
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@contextmanager
def serving(name: str, fenced: Fenced, directory: Path, **more: str) -> Iterator[None]:
    """The example as a service. At the end it is told to stop, and stops."""
    said, log = directory / "said", directory / "log"
    with said.open("wb") as out, log.open("wb") as err:
        process = subprocess.Popen(
            [sys.executable, EXAMPLES / name], cwd=directory, env=settings_of(fenced, **more), stdout=out, stderr=err
        )
    try:
        until(lambda: b"serving" in said.read_bytes() or process.poll() is not None, "the example to serve")
        yield
    finally:
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT_S) == 0, log.read_text()


def test_the_agent_is_told_that_its_slow_tool_was_undone(fenced: Fenced, tmp_path: Path) -> None:
    assert run("agent.py", fenced, tmp_path).splitlines() == [
        "weather: sunny",
        "booking: Compensating",
        "and in the end: Compensated ; held: nothing",
    ]


def asked(fenced: Fenced, seat: bytes, timeout_ms: int) -> CallOutcome:
    async def scene() -> CallOutcome:
        async with connect(fenced.settings) as connection, Planner(connection, "agent") as planner:
            return await planner.call("book", seat, timeout_ms=timeout_ms, terms=Terms(orphans=Orphans.REPORT))

    return asyncio.run(scene())


def settled(fenced: Fenced, call_id: str) -> CallOutcome | Permit:
    async def scene() -> CallOutcome | Permit:
        async with connect(fenced.settings) as connection, Planner(connection, "agent") as planner:
            return await planner.settled(call_id, within_ms=60_000)

    return asyncio.run(scene())


def test_the_gateway_books_refuses_and_frees(fenced: Fenced, tmp_path: Path) -> None:
    database = f"sqlite:///{tmp_path}/seats.db"
    with serving("gateway.py", fenced, tmp_path, DATABASE_URL=database):
        booked = asked(fenced, b"seat 12", 60_000)
        assert isinstance(booked, Committed)
        assert booked.payload == b"seat 12 is yours"
        taken = asked(fenced, b"seat 12", 60_000)
        assert isinstance(taken, Failed)
        assert taken.payload == b"seat 12 is taken"
        late = asked(fenced, b"seat 13", 1)
        ended = settled(fenced, late.call_id)
        assert isinstance(ended, Committed | Compensated)
    with create_engine(database).connect() as connection:
        held = set(connection.execute(text("SELECT seat FROM seats")).scalars())
    # What was fenced is freed, and what was committed is not.
    assert held == {"seat 12"} | ({"seat 13"} if isinstance(ended, Committed) else set())


def test_the_reader_has_every_call_once(fenced: Fenced, tmp_path: Path, postgres: Postgres) -> None:
    database, names = postgres.schema(), [call_ids.mint() for _ in range(5)]

    async def scene() -> None:
        async with connect(fenced.settings) as connection, Planner(connection, "agent") as planner:
            for name in names:
                await planner.run(lambda run: b"done", tool="work", call_id=name, timeout_ms=60_000)

    asyncio.run(scene())
    for _ in range(2):  # the second time there is nothing left to do
        run("reader.py", fenced, tmp_path, "--once", DATABASE_URL=database)
    with create_engine(database).connect() as connection:
        rows = connection.execute(text("SELECT call_id, status, live_epoch, unsettled, decisions FROM calls")).all()
    ours = [tuple(row) for row in rows if row[0] in names]
    assert sorted(ours) == sorted((name, "COMMITTED", 1, False, 2) for name in names)


def test_the_reader_has_a_row_for_each_call_with_one_id(postgres: Postgres) -> None:
    reader = runpy.run_path(str(EXAMPLES / "reader.py"))
    engine = create_engine(postgres.schema())
    reader["metadata"].create_all(engine)

    @shop.scene(retention_ms=60_000)
    async def play(log: shop.Shop) -> None:
        async with log.cluster.connect() as connection, Planner(connection, compensated_elsewhere=True) as planner:
            for _ in range(2):
                await planner.run(lambda run: b"done", tool="work", call_id="order-7")
                await log.pass_hours(0.05)
        with engine.begin() as database:
            for found in log.cluster.decisions():
                if reader["CHANGES"].fits(found.decision):
                    reader["write"](database, found)
            assert database.execute(text("SELECT call_id, decisions FROM calls")).all() == [("order-7", 2)] * 2

    play()
    engine.dispose()


def test_the_program_of_the_planners_page_books_its_seat(fenced: Fenced, tmp_path: Path) -> None:
    program, _ = blocks((EXAMPLES.parent / "docs/clients/planner.md").read_text("utf-8"), "python")
    (tmp_path / "shown.py").write_text(program, "utf-8")
    assert "seat 12 is yours" in run(str(tmp_path / "shown.py"), fenced, tmp_path)

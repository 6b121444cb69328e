"""Gateways and compensators while their journal cannot be written: the disk is full, or another process writes."""

import asyncio
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path

import pytest

from epochfence.clients.compensator import CompensationRun
from epochfence.clients.function_runner import ToolRun
from epochfence.clients.gateway import ToolGateway
from epochfence.clients.journal.file import FileJournal
from epochfence.clients.outcomes import Committed, Compensated
from epochfence.clients.planner import Planner
from epochfence.testing import MemoryCluster, run
from tests.support.contract.compensator import compensator, fenced
from tests.support.contract.planner import LONG_MS
from tests.support.waiting import eventually

LARGE = b"x" * 100_000
"""It needs new pages in the file."""


@pytest.fixture
def journal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FileJournal]:
    monkeypatch.setattr("epochfence.clients.journal.file.BUSY_TIMEOUT_S", 0.01)
    with FileJournal(tmp_path / "journal") as journal:
        yield journal


@contextmanager
def full(journal: FileJournal) -> Iterator[None]:
    """The disk has no more room."""

    def limit(pages: int) -> int:
        return int(journal.run(lambda execute: execute(f"PRAGMA max_page_count = {pages}", {}).fetchall())[0][0])

    limit(1)  # SQLite takes the present size instead
    yield
    limit(1 << 30)


@contextmanager
def busy(journal: FileJournal) -> Iterator[None]:
    """Another process is in a long transaction."""
    with closing(sqlite3.connect(journal._path, isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        yield
        other.execute("ROLLBACK")


Blocked = Callable[[FileJournal], AbstractContextManager[None]]
every_way = pytest.mark.parametrize("blocked", [full, busy], ids=lambda blocked: blocked.__name__)


def test_positions_that_cannot_be_saved_end_nothing_and_are_saved_later(journal: FileJournal) -> None:
    async def undo(undo_run: CompensationRun) -> None:
        pass

    async def scene() -> None:
        async with MemoryCluster().connect() as connection, Planner(connection) as planner:
            mine = journal.done_keys(connection.decisions_topic_id, "compensator")
            async with compensator(connection, "reserve", undo, journal=journal):
                for _ in range(2):
                    permit = await fenced(planner, "reserve")
                    assert isinstance(await planner.settled(permit.call_id, LONG_MS), Compensated)
                    await asyncio.sleep(5)
                    before = mine.positions()
                    with busy(journal):
                        await planner.open("reserve", timeout_ms=LONG_MS)
                        await asyncio.sleep(20)
                    assert mine.positions() == before
                    await eventually(lambda before=before: mine.positions() != before)

    run(scene())


@every_way
def test_a_compensation_is_recorded_when_that_is_possible_again(journal: FileJournal, blocked: Blocked) -> None:
    runs = []

    async def scene() -> None:
        block = blocked(journal)

        async def undo(undo_run: CompensationRun) -> bytes:
            runs.append(undo_run)
            block.__enter__()
            asyncio.get_running_loop().call_later(20, block.__exit__, None, None, None)
            return LARGE

        async with (
            MemoryCluster().connect() as connection,
            Planner(connection) as planner,
            compensator(connection, "reserve", undo, journal=journal),
        ):
            permit = await fenced(planner, "reserve")
            assert isinstance(await planner.settled(permit.call_id, LONG_MS), Compensated)

    run(scene())
    assert len(runs) == 1


@every_way
def test_a_tools_answer_is_recorded_when_that_is_possible_again(journal: FileJournal, blocked: Blocked) -> None:
    async def scene() -> None:
        block = blocked(journal)

        async def reserve(tool_run: ToolRun) -> bytes:
            block.__enter__()
            asyncio.get_running_loop().call_later(20, block.__exit__, None, None, None)
            return LARGE

        async with (
            MemoryCluster().connect() as connection,
            Planner(connection) as planner,
            ToolGateway(connection, {"reserve": reserve}, journal=journal),
        ):
            outcome = await planner.call("reserve", timeout_ms=LONG_MS)
            assert isinstance(outcome, Committed)
            assert outcome.payload == LARGE

    run(scene())


@every_way
def test_a_gateway_can_be_left_while_its_journal_is_blocked(journal: FileJournal, blocked: Blocked) -> None:
    async def scene() -> None:
        ran = asyncio.Event()

        async def reserve(tool_run: ToolRun) -> bytes:
            block.__enter__()
            ran.set()
            return LARGE

        block = blocked(journal)
        async with MemoryCluster().connect() as connection, Planner(connection) as planner:
            async with ToolGateway(connection, {"reserve": reserve}, journal=journal):
                calling = asyncio.ensure_future(planner.call("reserve", timeout_ms=LONG_MS))
                await ran.wait()
                began_s = asyncio.get_running_loop().time()
            assert asyncio.get_running_loop().time() - began_s < 60
            calling.cancel()
        block.__exit__(None, None, None)

    run(scene())

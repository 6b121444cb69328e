"""A lane as a workflow of DBOS, on SQLite."""

import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

from dbos import DBOS

from bench.calls.durable import lanes


@DBOS.step()
async def step(lane: str) -> bool:
    """The tool."""
    return await lanes.tool(lane)


@DBOS.workflow()
async def workflow(name: str) -> int:
    """A lane."""
    steps = 1
    while await step(name):
        steps += 1
    return steps


@asynccontextmanager
async def started() -> AsyncIterator[lanes.Lane]:
    """DBOS sets no journal mode. It is faster with WAL, and the file remembers that mode."""
    path = Path("dbos.sqlite").resolve()
    with closing(sqlite3.connect(path)) as database:
        database.execute("PRAGMA journal_mode = WAL")
    DBOS(config={"name": "bench", "system_database_url": f"sqlite:///{path}", "enable_otlp": False})
    DBOS.launch()
    yield workflow


if __name__ == "__main__":
    lanes.main(started())

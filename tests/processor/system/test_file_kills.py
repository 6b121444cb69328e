"""The processor of a log in a file, killed before any of its lines while a client runs calls; and its clients.

The client starts another one and goes on. Then: each call was committed, no tool was run twice, no event is in the log
twice, and the log proves itself.
"""

import asyncio
import json
import os
import signal
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from epochfence.audit.archive import read_inputs
from epochfence.audit.live_sources import FileSource
from epochfence.clients import Committed, Planner, connect
from epochfence.clients.function_runner import ToolRun
from tests.support.logs.file_log import address, end_processors, proof_of, run
from tests.support.processes.client_kills import kill_clients
from tests.support.processes.fork_server import ForkServer
from tests.support.programs.doomed_processor import MODULES
from tests.support.waiting import until

EVERY = int(os.environ.get("EPOCHFENCE_KILL_EVERY", "30"))
"""Of so many lines one is tried; 1 tries each of them, which takes minutes."""
AT_ONCE = 3


@pytest.fixture
def lives(tmp_path: Path) -> Iterator[ForkServer]:
    with ForkServer(tmp_path, "tests.support.programs.doomed_processor") as lives:
        yield lives


def test_killed_before_any_line_nothing_is_lost_and_nothing_done_twice(lives: ForkServer, tmp_path: Path) -> None:
    path = tmp_path / "agent.epochfence"
    ran: Counter[str] = Counter()
    assert life_with_calls(lives, path, ran) == 0, lives.said
    lines = json.loads((tmp_path / "lines").read_text())
    assert {line.split(":")[0] for line in lines} == set(MODULES.values())
    killed = 0
    chosen = lines[::EVERY]
    for number, line in enumerate(chosen):
        # The first time is mostly that of a start; the second that of an event.
        status = life_with_calls(lives, path, ran, kill=line, time=1 + number % 2)
        assert status in (-signal.SIGKILL, 0), lives.said
        killed += status == -signal.SIGKILL
        end_processors(path)
    assert killed > len(chosen) / 3
    assert set(ran.values()) == {1}
    proof = proof_of(path)
    assert proof.holds, proof.findings
    archive = FileSource(path)
    said = Counter(
        (one.topic, one.event.event_id)
        for number in archive.partitions
        for one in read_inputs(archive, number)
        if one.event
    )
    assert len(said) == 2 * len(ran)
    assert set(said.values()) == {1}


def test_clients_that_are_killed_act_on_no_token_twice(tmp_path: Path) -> None:
    kill_clients(tmp_path, log=address(tmp_path))
    end_processors(tmp_path / "agent.epochfence")
    assert proof_of(tmp_path / "agent.epochfence").holds


def life_with_calls(lives: ForkServer, path: Path, ran: Counter[str], **told: object) -> int:
    """A life of the processor, and a client that runs calls until each has come to its end."""

    async def tool(run: ToolRun) -> bytes:
        ran[run.call_id] += 1
        return b"done"

    async def scene() -> int:
        lives.path("begun").unlink(missing_ok=True)
        life = asyncio.ensure_future(asyncio.to_thread(lives.live, {"log": str(path), **told}))
        await asyncio.to_thread(until, lives.path("begun").exists, "the processor")
        async with (
            connect(address(path.parent)) as connection,
            Planner(connection, answer_timeout_ms=60_000, compensated_elsewhere=True) as planner,
        ):
            for _ in range(2):
                for outcome in await asyncio.gather(*(planner.run(tool) for _ in range(AT_ONCE))):
                    assert isinstance(outcome, Committed), outcome
        return await life

    statuses: list[int] = []

    async def noted() -> None:
        statuses.append(await scene())

    run(noted)
    return statuses[0]

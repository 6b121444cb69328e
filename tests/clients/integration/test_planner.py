"""Planners and operators on a real broker with a real processor: the contract that holds in memory too."""

import asyncio
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import pytest

from epochfence.clients.connections.opening import connect
from epochfence.clients.outcomes import Permit
from epochfence.clients.planner import Planner
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.kafka import point_lookup
from tests.support.contract import operator, planner
from tests.support.contract.planner import Scenario
from tests.support.servers.fenced import Fenced

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("scenario", [*planner.SCENARIOS, *operator.SCENARIOS], ids=lambda scenario: scenario.__name__)
def test_contract(fenced: Fenced, scenario: Scenario) -> None:
    async def scene() -> None:
        async with connect(fenced.settings) as connection:
            await scenario(connection)

    asyncio.run(scene())


FORGETS = """
import asyncio, sys
from epochfence.clients.connections.opening import connect
from epochfence.settings import load_settings
connection = connect(load_settings(bootstrap_servers=sys.argv[1], topic_prefix=sys.argv[2]))
loop = asyncio.new_event_loop()
loop.run_until_complete(connection.__aenter__())
"""


def test_a_program_that_forgets_to_close_its_connection_ends_all_the_same(fenced: Fenced) -> None:
    settings = fenced.settings
    command = [sys.executable, "-c", FORGETS, str(settings.bootstrap_servers), settings.topic_prefix]
    assert subprocess.run(command, stderr=subprocess.DEVNULL, timeout=30, check=False).returncode == 0


def test_the_decisions_about_a_call_are_found_at_any_offset(fenced: Fenced, monkeypatch: pytest.MonkeyPatch) -> None:
    # So that each is looked for by steps back and by halves, and not only in the newest records.
    monkeypatch.setattr(point_lookup, "_NEARBY_RECORDS", 1)

    async def scene() -> None:
        async with connect(fenced.settings) as connection, Planner(connection, answer_timeout_ms=60_000) as planner:
            permits = await asyncio.gather(*(planner.open("reserve", labels={"n": str(n)}) for n in range(60)))
            for permit in permits[::3]:
                assert isinstance(permit, Permit)
                await planner.timeout(permit)
            of_call: dict[tuple[str, int | None], list[CommittedDecision]] = defaultdict(list)
            async for batch in connection.read({}):
                for found in batch.decisions:
                    if found.decision.incarnation is not None:
                        of_call[found.decision.call_id, found.decision.incarnation].append(found)
                if batch.caught_up:
                    break
            assert len(of_call) >= len(permits)
            for *before, newest in of_call.values():
                assert connection._point_lookup.fetch_earlier_decisions(newest, lambda found: False) == before
                assert connection._point_lookup.fetch_earlier_decisions(newest, lambda found: True) == before[:1]
                assert await connection.decisions_before(newest, lambda found: False) == before
                assert await connection.decisions_before(newest, lambda found: True) == before[:1]
            assert await connection.max_body_bytes() == fenced.settings.max_body_bytes
        async with connect(fenced.settings) as later:
            later._scan_lookup.fetch_earlier_decisions = (
                None  # one read of each partition takes the place of all searches
            )
            for *before, newest in (of_call[permit.call_id, permit.incarnation] for permit in permits[::3]):
                assert await later.decisions_before(newest, lambda found: False) == before

    asyncio.run(scene())


AGENT = """
import asyncio, os, sys
from epochfence.clients import Planner, connect
from epochfence.settings import load_settings

def book(run):
    with open(sys.argv[3], "a") as world:
        world.write(f"{os.getpid()}\\n")
    return {"seat": 12}

async def main():
    settings = load_settings(bootstrap_servers=sys.argv[1], topic_prefix=sys.argv[2])
    async with connect(settings) as connection:
        async with Planner(connection, "agent", answer_timeout_ms=int(sys.argv[4])) as planner:
            print(type(await planner.run(book, {"seat": 12}, call_id="order-42", timeout_ms=60_000)).__name__)

asyncio.run(main())
"""


def test_a_processor_that_is_away_costs_no_call_whichever_process_asks_again(fenced: Fenced, tmp_path: Path) -> None:
    world = tmp_path / "world"

    def agent(answer_timeout_ms: int) -> subprocess.Popen[str]:
        where = [str(fenced.settings.bootstrap_servers), fenced.settings.topic_prefix]
        command = [sys.executable, "-c", AGENT, *where, str(world), str(answer_timeout_ms)]
        return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)

    fenced.processor.stop()
    first = agent(500)
    assert first.communicate(timeout=60)[0] == "Unknown\n"
    again = [agent(60_000), agent(60_000)]
    fenced.processor.start()
    assert [each.communicate(timeout=90)[0] for each in again] == ["Committed\n"] * 2
    assert agent(60_000).communicate(timeout=60)[0] == "Committed\n"
    assert len(world.read_text().splitlines()) == 1

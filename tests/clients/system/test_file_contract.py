"""Planners, operators, gateways and compensators on a log in a file: the contract that holds in memory and on Kafka."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from epochfence.clients import connect
from tests.support.contract import compensator, gateway, ledgers, operator, planner
from tests.support.contract.planner import Scenario
from tests.support.logs.file_log import address, end_processors, proof_of, run

SCENARIOS = [*planner.SCENARIOS, *operator.SCENARIOS, *gateway.SCENARIOS, *compensator.SCENARIOS, *ledgers.SCENARIOS]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Of one log for all scenarios, which must be whole at the end."""
    folder = tmp_path_factory.mktemp("log")
    yield folder
    proof = proof_of(folder / "agent.epochfence")
    end_processors(folder / "agent.epochfence")
    assert proof.contradiction is None
    assert not proof.findings


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: f"{scenario.__module__}.{scenario.__name__}")
def test_contract(folder: Path, scenario: Scenario) -> None:
    async def scene() -> None:
        async with connect(address(folder)) as connection:
            await scenario(connection)

    run(scene)

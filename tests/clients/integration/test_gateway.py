"""Tool gateways and compensators on a real broker with a real processor: the contract that holds in memory too."""

import asyncio

import pytest

from epochfence.clients.connections.opening import connect
from tests.support.contract import compensator, gateway, ledgers
from tests.support.contract.planner import Scenario
from tests.support.servers.fenced import Fenced

pytestmark = pytest.mark.integration

SCENARIOS = [*gateway.SCENARIOS, *compensator.SCENARIOS, *ledgers.SCENARIOS]


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: f"{scenario.__module__}.{scenario.__name__}")
def test_contract(fenced: Fenced, scenario: Scenario) -> None:
    async def scene() -> None:
        async with connect(fenced.settings) as connection:
            await scenario(connection)

    asyncio.run(scene())

"""Logs and calls that earlier releases have left. A plain client writes their records here."""

import asyncio
from contextlib import suppress

import pytest

from epochfence.agents import Fence
from epochfence.calls.call_log import CallLog
from epochfence.calls.ledgers import UndoLeaseEntry, undo_leases
from epochfence.calls.ledgers.attempts import LEGACY_UNDO_BARRIER
from epochfence.errors import UsageError
from epochfence.protocol.admission import Parameters
from epochfence.testing import MemoryCluster, run
from epochfence.wire.call_names import CallRef
from tests.support.logs.post_office import Fate, PostOffice
from tests.support.logs.shop import Shop, scene

UPGRADE_STEP = "remove the setting rules_version"


@pytest.mark.parametrize("rules_version", [1, 2])
def test_a_fence_refuses_to_open_a_log_with_old_rules(rules_version):
    async def play():
        shop = Shop(rules_version=rules_version)
        with pytest.raises(UsageError, match=f"under rules {rules_version}.*{UPGRADE_STEP}"):
            await shop.replica()

    run(play())


def test_a_fence_refuses_a_partition_that_keeps_old_rules():
    async def play():
        shop = Shop(rules_version=2)
        shop.cluster.parameters = Parameters()  # what the fence reads. The partitions keep rules 2
        async with shop.stack:
            with pytest.raises(UsageError, match=UPGRADE_STEP):
                await shop.replica(resource=None, before=None, key="row")

    run(play())


def test_opening_a_fence_only_asks_a_current_log_whether_the_agent_has_tenants():
    async def play():
        cluster = MemoryCluster()
        async with Fence.open([], connection=cluster.connect()):
            assert [each.decision.call_id for each in cluster.decisions(ledgers=True)] == ["~ledger/key/~tenants/"]

    run(play())


async def leave_finishing_call(shop, office, first_lease):
    """A replica dies after the call's effect, and `first_lease` is all that its ledgers hold."""
    office.fates.append(Fate(lands=0.1, ends=1e9))
    fence, cut_off = await shop.mortal(send := office.tool(undo=True, lookup=True))
    asking = asyncio.create_task(shop.ask(fence, send, 7))
    await asyncio.sleep(1)
    cut_off()
    asking.cancel()
    with suppress(BaseException):
        await asking
    (record,) = [record for record in shop.cluster.records() if record.status == "INFLIGHT"]
    async with shop.cluster.connect() as connection:
        leases = CallLog(connection, "old", 10_000).ledger(undo_leases(CallRef(record.call_id, record.incarnation)))
        await leases.append(first_lease)
    return record.call_id


@pytest.mark.parametrize(
    ("first_lease", "state"), [(LEGACY_UNDO_BARRIER, "kept"), (UndoLeaseEntry(lease_until_ms=1), "undone")]
)
@scene
async def test_a_finishing_call_is_completed_unless_an_undo_of_it_is_stored(shop, first_lease, state):
    office = PostOffice()
    call_id = await leave_finishing_call(shop, office, first_lease)
    await shop.open(office.tool(undo=True, lookup=True))
    await asyncio.sleep(600)
    assert shop.states()[call_id] == state

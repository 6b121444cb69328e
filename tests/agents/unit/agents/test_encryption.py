"""A fence with a keyring, on the cluster in memory."""

import asyncio
import json
from contextlib import suppress

import pytest

from epochfence.agents import Fence, FenceAwayError, NotDone, fenced_idempotent, fenced_irreversible, fenced_overwrite
from epochfence.clients.encryption.key_cache import LEASE_S
from epochfence.clients.ledgers import Ledgers
from epochfence.errors import MissingKeyError, TenantErasedError, UsageError
from epochfence.operations.erasing import erase_tenant
from epochfence.testing import MemoryCluster, run
from tests.support.keyrings import MemoryKeyring, list_stored_bytes, with_keyring

MARK = "ZQMARK"


def declare_pay(payments):
    @fenced_idempotent(key="invoice")
    async def pay(invoice: str) -> str:
        payments.append(invoice)
        return f"paid {invoice}"

    return pay


def open_fence(cluster, keyring, *tools, **options):
    connection = cluster.connect() if keyring is None else with_keyring(cluster.connect(), keyring)
    return Fence.open(tools, connection=connection, **{"tenant": lambda: "acme"} | options)


@pytest.mark.parametrize("tenant", [None, lambda: "acme"])
def test_adoption_pays_no_key_again_and_stops_the_fences_without_a_keyring(tenant):
    async def scene():
        cluster, payments = MemoryCluster(), []
        old_pay, new_pay = declare_pay(payments), declare_pay(payments)
        async with open_fence(cluster, None, old_pay, tenant=tenant):
            await old_pay("1")
            async with open_fence(cluster, MemoryKeyring(), new_pay, tenant=tenant):
                assert await new_pay("1") == "paid 1"
                await asyncio.sleep(1)
                with pytest.raises(UsageError, match="no keyring"):
                    await old_pay("2")
        assert payments == ["1"]
        async with cluster.connect() as connection:
            ledgers = Ledgers(connection, "test")
            *_, entry = await ledgers.entries(await ledgers.head("key/~tenants/"))
        assert json.loads(entry.body).keys() >= {"former", "by_conversation"}, "0.10.0 refuses that pair"

    run(scene())


def test_a_former_tenant_pays_no_key_again():
    async def scene():
        cluster, keyring, payments = MemoryCluster(), MemoryKeyring(), []
        for options in {"tenant": None}, {"former_tenant": "acme"}:
            async with open_fence(cluster, keyring, pay := declare_pay(payments), **options):
                await pay(MARK)
        assert payments == [MARK]
        assert not any(MARK.encode() in stored for stored in list_stored_bytes(cluster))

    run(scene())


def test_a_fence_opens_during_an_outage_but_not_with_another_keyring():
    async def scene():
        cluster, keyring, pay = MemoryCluster(), MemoryKeyring(), declare_pay([])
        keyring.is_down = True
        async with open_fence(cluster, keyring, pay):
            with pytest.raises(FenceAwayError, match="keyring"):
                await pay("1")
            keyring.is_down = False
            assert await pay("1") == "paid 1"
        with pytest.raises(MissingKeyError):
            async with open_fence(cluster, MemoryKeyring(), pay):
                pass

    run(scene())


def test_an_abandoned_undo_is_escalated_and_never_runs():
    undone, alerts = [], []

    async def read(args):
        return MARK

    async def restore(undo):
        undone.append(undo.before)

    @fenced_overwrite(resource=lambda args: args["name"], before=read, undo=restore, shared=False, timeout=60)
    async def write(name: str) -> None:
        await asyncio.sleep(30)
        raise ConnectionResetError(MARK)

    async def alert(story):
        alerts.append(story)

    async def call(fence):
        with fence.step("chat", step=1, tool_call_id="a"), suppress(NotDone, TenantErasedError):
            await write(MARK)

    async def scene():
        cluster, keyring = MemoryCluster(), MemoryKeyring()
        async with open_fence(cluster, keyring, write, on_attention=alert) as fence:
            calling = asyncio.create_task(call(fence))
            await asyncio.sleep(1)
            async with with_keyring(cluster.connect(), keyring) as connection:
                await erase_tenant(connection, "acme", by="kim", apply=True, abandon=True)
            await calling
            await asyncio.sleep(3_000)
        assert undone == []
        assert "erased" in str(alerts[0])
        assert not any(MARK.encode() in stored for stored in list_stored_bytes(cluster))

    run(scene())


def test_a_doubt_is_resolved_while_the_erasure_waits_for_it():
    @fenced_irreversible(key="to", timeout=5, settle=1)
    async def mail(to: str) -> str:
        raise ConnectionResetError

    async def scene():
        cluster, keyring = MemoryCluster(), MemoryKeyring()
        async with open_fence(cluster, keyring, mail) as fence, with_keyring(cluster.connect(), keyring) as connection:
            with pytest.raises(NotDone):
                await mail(MARK)
            await asyncio.sleep(60)
            assert not (await erase_tenant(connection, "acme", by="kim", apply=True)).is_erased
            [doubt] = await fence.in_doubt()
            assert doubt.arguments == {"to": MARK}
            await fence.resolve(doubt.uuid, happened=True, by="receipt", result=MARK)
            assert (await erase_tenant(connection, "acme", by="kim", apply=True)).is_erased
            await asyncio.sleep(LEASE_S)
            with pytest.raises(TenantErasedError):
                await fence.resolve(doubt.call_id, happened=True, by="receipt")
        assert not any(MARK.encode() in stored for stored in list_stored_bytes(cluster))

    run(scene())

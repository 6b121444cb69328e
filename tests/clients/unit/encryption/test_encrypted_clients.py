"""Planners, gateways, compensators and operators with a keyring, on the cluster in memory."""

import asyncio

import pytest

from epochfence.clients import (
    CallConflictError,
    Committed,
    Compensator,
    Escalated,
    Failed,
    FileJournal,
    MemoryJournal,
    NoEffect,
    Planner,
    Terms,
    ToolGateway,
    Unknown,
)
from epochfence.clients.encryption.data_key import KeyState
from epochfence.clients.encryption.key_cache import LEASE_S
from epochfence.clients.operator import Operator
from epochfence.conventions.endings import parse_resolution
from epochfence.errors import MissingKeyError, TenantErasedError, UsageError
from epochfence.operations.erasing import cancel_erasure, erase_tenant
from epochfence.testing import MemoryCluster, run
from tests.support.contract import compensator, gateway, ledgers, operator, planner
from tests.support.keyrings import MemoryKeyring, list_stored_bytes, with_keyring

MARK = "ZQMARK"
ACME, BIRCH = {"@tenant": "acme", "who": MARK}, {"@tenant": "birch", "who": MARK}
SCENARIOS = [*planner.SCENARIOS, *operator.SCENARIOS, *gateway.SCENARIOS, *compensator.SCENARIOS, *ledgers.SCENARIOS]


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: f"{scenario.__module__}.{scenario.__name__}")
def test_contract(scenario):
    async def scene():
        cluster = MemoryCluster()
        async with with_keyring(cluster.connect(), MemoryKeyring()) as connection:
            await scenario(connection)
        assert cluster.prove().contradiction is None

    run(scene())


def encrypted(scene):
    """Run `scene(cluster, keyring, connection, planner)` as a test."""

    async def play():
        cluster, keyring = MemoryCluster(), MemoryKeyring()
        async with with_keyring(cluster.connect(), keyring) as connection, Planner(connection) as own_planner:
            await scene(cluster, keyring, connection, own_planner)

    return lambda: run(play())


async def echo(tool_run):
    return tool_run.arguments


async def escalate(own_planner, arguments, call_id):
    permit = await own_planner.open("mail", arguments, call_id=call_id, terms=Terms(max_epochs=2), timeout_ms=1_000)
    await own_planner.give_up(permit, MARK)
    assert isinstance(await own_planner.settled(call_id, 100_000), Escalated)


@encrypted
async def test_nothing_stored_has_a_value_but_the_operator_is_named(cluster, keyring, connection, own_planner):
    async def refuse(_):
        raise NoEffect(MARK)

    async def fail(_):
        raise RuntimeError(MARK)

    assert MARK.encode() in (await own_planner.run(echo, ACME, labels={"who": MARK})).payload
    assert (await own_planner.run(refuse, ACME)).payload == MARK.encode()
    await own_planner.run(fail, None)
    await escalate(own_planner, ACME, "mail")
    *_, closing = await Operator(connection, "kim").keep("mail", MARK)
    assert parse_resolution(closing.decision)[2:] == ("kim", MARK)
    assert parse_resolution(cluster.decisions("mail")[-1].decision).operator_name == "kim"
    assert not any(MARK.encode() in stored for stored in list_stored_bytes(cluster))


@encrypted
async def test_the_largest_answer_and_label_fit(cluster, keyring, connection, own_planner):
    permit = await own_planner.open("read", ACME, labels={"who": "é" * 81})
    assert isinstance(await own_planner.fail(permit, bytes(await connection.max_body_bytes())), Failed)
    with pytest.raises(UsageError, match="162 bytes"):
        await own_planner.open("read", ACME, labels={"who": "x" * 163})


@encrypted
async def test_an_outage_stops_new_calls_but_no_answer(cluster, keyring, connection, own_planner):
    permit = await own_planner.open("book", ACME)
    keyring.is_down = True
    await asyncio.sleep(LEASE_S)
    assert "keyring" in (await own_planner.open("book", ACME, call_id="new")).why
    assert not cluster.decisions("new")
    assert (await own_planner.complete(permit, "seat 12")).payload == b"seat 12"
    keyring.is_down = False
    assert isinstance(await own_planner.run(echo, ACME, call_id="new"), Committed)


@encrypted
async def test_one_query_confirms_all_keys(cluster, keyring, connection, own_planner):
    tenants = [{"@tenant": f"customer {number}"} for number in range(20)]
    for _ in range(2):
        await asyncio.sleep(LEASE_S)
        count = keyring.request_count
        await asyncio.gather(*(own_planner.run(echo, tenant) for tenant in tenants))
    assert keyring.request_count == count + 1


@encrypted
async def test_an_older_keyring_makes_no_second_key(cluster, keyring, connection, own_planner):
    await own_planner.run(echo, BIRCH)
    older = keyring.copy()
    await own_planner.run(echo, ACME, call_id="paid")
    async with with_keyring(cluster.connect(), older) as other, Planner(other) as other_planner:
        refusal = await other_planner.run(echo, ACME)
        assert isinstance(refusal, Unknown)
        assert "older copy" in refusal.why
        with pytest.raises(MissingKeyError):
            await other_planner.resume("paid")
        with pytest.raises(MissingKeyError):
            await erase_tenant(other, "acme", by="kim", apply=True)
        assert isinstance(await other_planner.run(echo, BIRCH), Committed)
    assert older.find("acme") is None


@encrypted
async def test_an_erasure_stops_at_an_open_call_and_can_be_cancelled(cluster, keyring, connection, own_planner):
    await escalate(own_planner, ACME, "mail")
    await escalate(own_planner, BIRCH, "other mail")
    assert (await erase_tenant(connection, "acme", by="kim")).state == "active"
    erasure = await erase_tenant(connection, "acme", by="kim", apply=True)
    assert (erasure.state, erasure.open_calls) == ("closing", {"mail": "needs a person"})
    with pytest.raises(TenantErasedError, match="being erased"):
        await own_planner.run(echo, ACME)
    await cancel_erasure(connection, "acme", by="kim")
    await asyncio.sleep(LEASE_S)
    assert isinstance(await own_planner.run(echo, ACME), Committed)
    with pytest.raises(UsageError, match="has no key"):
        await erase_tenant(connection, "acne", by="kim", apply=True)


@encrypted
async def test_an_erasure_is_final_and_on_record(cluster, keyring, connection, own_planner):
    await own_planner.run(echo, ACME, call_id="paid")
    older = keyring.copy()
    assert (await erase_tenant(connection, "acme", by="kim", apply=True)).is_erased
    assert keyring.find("acme").secret is None
    assert (await connection.keys.ledger.fetch("acme"))[1:4] == (KeyState.ERASED, False, "kim")
    await asyncio.sleep(LEASE_S)
    for refused in own_planner.resume("paid"), cancel_erasure(connection, "acme", by="kim"):
        with pytest.raises(TenantErasedError):
            await refused
    async with with_keyring(cluster.connect(), older) as other, Planner(other) as other_planner:
        with pytest.raises(TenantErasedError):
            await other_planner.run(echo, ACME)
        assert (await erase_tenant(other, "acme", by="kim", apply=True)).is_erased
    assert older.find("acme").secret is None


@encrypted
async def test_no_tool_and_no_undo_runs_on_erased_values(cluster, keyring, connection, own_planner):
    ran = []
    await own_planner.open("book", ACME, call_id="waiting", timeout_ms=600_000)
    await own_planner.give_up(await own_planner.open("book", ACME, call_id="aborted", runner="planner"))
    erasure = await erase_tenant(connection, "acme", by="kim", apply=True, abandon=True)
    assert (erasure.is_erased, list(erasure.open_calls)) == (True, ["aborted", "waiting"])
    await asyncio.sleep(LEASE_S)

    async def record(tool_run):
        ran.append(tool_run.call_id)

    async with (
        ToolGateway(connection, {"book": record}, journal=MemoryJournal()),
        Compensator(connection, {"book": record}, journal=MemoryJournal()),
    ):
        assert isinstance(await own_planner.settled("waiting", 100_000), Failed)
        assert isinstance(await own_planner.settled("aborted", 1_000_000), Escalated)
    assert ran == []
    await Operator(connection, "kim").keep("aborted", MARK)
    assert cluster.decisions("aborted")[-1].decision.input.event_id.endswith("kim: (erased)")


def test_journals_have_no_values(tmp_path):
    async def undo(_):
        return MARK

    async def fail(_):
        raise RuntimeError(MARK)

    async def scene():
        with FileJournal(tmp_path / "journal") as journal:
            async with (
                with_keyring(MemoryCluster().connect(), MemoryKeyring()) as connection,
                ToolGateway(connection, {"echo": echo, "fail": fail}, journal=journal),
                Compensator(connection, {"fail": undo}, journal=journal, settle_ms=None),
                Planner(connection) as own_planner,
            ):
                assert MARK.encode() in (await own_planner.call("echo", ACME)).payload
                await own_planner.settled((await own_planner.call("fail", ACME)).call_id, 10_000)
                stored = b"".join(path.read_bytes() for path in tmp_path.iterdir())
        assert b'"@encrypted"' in stored
        assert MARK.encode() not in stored

    asyncio.run(scene())


def test_a_log_in_use_adopts_a_keyring():
    async def scene():
        cluster = MemoryCluster()
        async with cluster.connect() as plain, Planner(plain) as old_planner:
            first = await old_planner.run(echo, ACME, call_id="paid")
            permit = await old_planner.open("book", ACME)
        async with with_keyring(cluster.connect(), MemoryKeyring()) as connection, Planner(connection) as new_planner:
            assert await new_planner.run(echo, ACME, call_id="paid") == first
            with pytest.raises(CallConflictError):
                await new_planner.run(echo, BIRCH, call_id="paid")
            assert (await new_planner.complete(permit, "seat 12")).payload == b"seat 12"
            assert (await erase_tenant(connection, "acme", by="kim")).has_plain_history

    run(scene())


@encrypted
async def test_a_gateway_without_the_keyring_stops(cluster, keyring, connection, own_planner):
    await own_planner.open("echo", ACME)
    async with cluster.connect() as plain:
        with pytest.raises(UsageError, match="no keyring"):
            await ToolGateway(plain, {"echo": echo}, journal=MemoryJournal()).run()

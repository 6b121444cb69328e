"""A new daemon takes over the calls that a killed one has left open."""

import asyncio
import json

import pytest

from epochfence.calls.call_log import CallLog
from epochfence.clients import Planner
from epochfence.errors import ClusterError
from epochfence.mcp_proxy.fence.outstanding_calls import read_outstanding_calls
from epochfence.mcp_proxy.transport.account import Account
from epochfence.mcp_proxy.transport.messages import to_line
from epochfence.protocol.vocabulary import Status
from tests.support.mcp_peers.fenced_store import DELETE, LOOKUP
from tests.support.mcp_peers.in_virtual_time import text
from tests.support.mcp_peers.journal_server import NO_CONFIG, TIMEOUT
from tests.support.mcp_peers.proxy_harness import (
    FINISH,
    LATE_WRITE,
    WRITE,
    with_proxy,
    writes_and_answers,
)


async def kill_during_write(proxy, tables):
    proxy.tools["put"] = writes_and_answers(text("done"), after_s=100)
    await (await proxy.start(tables, Account("ada", "home", "ada"))).begin("put", **WRITE)
    await asyncio.sleep(1)
    await proxy.kill()
    proxy.tools.clear()
    assert (proxy.store, proxy.open_calls) == ({"k": "v"}, [Status.INFLIGHT])


@pytest.mark.parametrize("failures", [0, 2])
@with_proxy
async def test_a_lost_call_is_undone_in_its_account_even_if_the_log_fails_at_first(proxy, failures):
    state, errors = CallLog.fetch_state, [ClusterError("down")] * failures

    async def fails_at_first(*arguments, **named):
        if errors:
            raise errors.pop()
        return await state(*arguments, **named)

    await kill_during_write(proxy, DELETE)
    proxy.patch(CallLog, "fetch_state", fails_at_first)
    await proxy.start(DELETE)
    assert proxy.open_calls == [Status.COMPENSATING]
    await asyncio.sleep(30)
    assert (proxy.store, proxy.open_calls, set(proxy.undo_accounts)) == ({}, [], {"home"})


@pytest.mark.parametrize("tables", [FINISH, NO_CONFIG], ids=["with a table", "without"])
@with_proxy
async def test_the_retry_of_a_lost_finishing_call_is_refused_once(proxy, tables):
    await kill_during_write(proxy, tables)
    client = await proxy.start(tables, Account("ada", "home", "ada"))
    assert proxy.open_calls != [Status.INFLIGHT]
    assert "was not run again" in await client.call("put", **WRITE)
    assert proxy.requests.count("put") == 1
    assert await client.call("put", **WRITE) == "done"


@with_proxy
async def test_a_lost_finishing_call_is_looked_up_at_once_and_reported(proxy):
    await kill_during_write(proxy, FINISH + LOOKUP)
    client = await proxy.start(FINISH + LOOKUP, Account("ada", "home", "ada"))
    await asyncio.sleep(4)
    assert "get" in proxy.requests
    await asyncio.sleep(4)
    assert "has succeeded" in (await client.read("get", key="k"))[1]
    assert (proxy.requests.count("put"), proxy.open_calls) == (1, [])


@with_proxy
async def test_a_lost_call_is_reported_if_its_tool_has_become_a_finishing_one(proxy):
    await kill_during_write(proxy, "[tools.put]")
    client = await proxy.start(FINISH, Account("ada", "home", "ada"))
    assert "was not run again" in await client.call("put", **WRITE)
    assert proxy.requests == ["put"]


@with_proxy
async def test_the_running_call_of_another_daemon_is_left_alone(proxy):
    client = await proxy.start(DELETE)
    number = await client.begin("put", **WRITE, after_s=3)
    await asyncio.sleep(1)
    proxy.files = type(proxy.files)(proxy.files.directory.with_name("other")).create()
    await proxy.start(DELETE)
    assert proxy.fence.is_idle
    assert (await client.texts(number), proxy.store) == (["done"], {"k": "v"})


@pytest.mark.parametrize(("is_undone", "store"), [(False, {}), (True, {"k": "v"})])
@with_proxy
async def test_the_notes_of_version_0_2_say_which_calls_need_an_undo(proxy, is_undone, store):
    proxy.store["k"] = "v"
    body = {"arguments": WRITE, "by": proxy.files.get_or_create_name()}
    async with proxy.cluster.connect() as connection, Planner(connection) as planner:
        permit = await planner.open("store/put", json.dumps(body).encode(), timeout_ms=1_805_000)
    notes = [{"call_id": call_id, "tool": "put", "at_s": 1} for call_id in ("never-opened", permit.call_id)]
    notes += [{"undone": permit.call_id}] * is_undone
    (proxy.files.directory / "calls.jsonl").write_bytes(b"".join(map(to_line, notes)))
    for damaged in ("[", "[[1]]"):
        proxy.files.pending_calls.write_text(damaged)
        assert [call.call_id for call in read_outstanding_calls(proxy.files)] == ["never-opened", permit.call_id]
    await proxy.start(DELETE)
    await asyncio.sleep(30)
    assert (proxy.store, proxy.open_calls) == (store, [])


@with_proxy
async def test_a_lost_request_counts_as_absent_only_after_timeout_and_settle_from_the_takeover(proxy):
    await kill_during_write(proxy, FINISH + LOOKUP)
    proxy.store.clear()
    await asyncio.sleep(100)
    await proxy.start(FINISH + LOOKUP)
    await asyncio.sleep(6.9)
    assert proxy.open_calls == [Status.COMPENSATING]
    await asyncio.sleep(5)
    assert proxy.open_calls == []


@with_proxy
async def test_a_lookup_on_another_machine_does_not_prove_absence(proxy):
    proxy.patch(type(proxy.files), "get_or_create_name", lambda _: "lost-1")
    await kill_during_write(proxy, FINISH + LOOKUP)
    proxy.patch(type(proxy.files), "get_or_create_name", lambda _: "other-1")
    proxy.store.clear()
    await proxy.start(FINISH + LOOKUP)
    await proxy.fence._runtime.log.planner.cancel(proxy.first_call_id)
    await asyncio.sleep(120)
    assert (proxy.requests, len(proxy.open_calls)) == (["put"], 1)


@with_proxy
async def test_a_success_of_version_0_2_can_be_rolled_back_without_a_note(proxy):
    proxy.store["k"] = "v"
    body = {"arguments": WRITE, "by": proxy.files.get_or_create_name()}
    async with proxy.cluster.connect() as connection, Planner(connection) as planner:
        await planner.complete(await planner.open("store/put", json.dumps(body).encode()), b"{}")
    await proxy.start(DELETE)
    await proxy.roll_back()
    await asyncio.sleep(10)
    assert proxy.store == {}


@with_proxy
async def test_the_refusal_of_another_token_outlasts_the_daemon_and_leaves_the_answer_to_its_owner(proxy):
    old, new = Account("old", "old", "ada"), Account("new", "new", "ada")
    client = await proxy.start(FINISH, old)
    await client.give_up("put", TIMEOUT, **LATE_WRITE)
    client.die()
    await asyncio.sleep(10)
    assert "another environment" in await proxy.client(new).call("put", **LATE_WRITE)
    await asyncio.sleep(1)
    await proxy.kill()
    assert await (await proxy.start(FINISH, new)).read("put", **LATE_WRITE) == ["done"]
    assert (await proxy.client(old).call("put", **LATE_WRITE), proxy.requests) == ("done", ["put", "put"])

"""What a client learns about a task whose daemon, token or log has failed."""

import asyncio

import pytest

from epochfence.calls.call_log import TypedLedger
from epochfence.errors import ClusterError
from epochfence.mcp_proxy.transport.account import Account
from epochfence.protocol.admission import Parameters
from epochfence.testing import MemoryCluster
from tests.support.mcp_peers.fenced_store import DELETE
from tests.support.mcp_peers.in_virtual_time import text
from tests.support.mcp_peers.proxy_harness import (
    FINISH,
    SIGN_IN,
    WRITE,
    answers,
    raises,
    with_proxy,
    writes_and_answers,
)

OLD, NEW = Account("old", "old", "ada"), Account("new", "new", "ada")
TASK = {"taskId": "t", "ttlMs": 60_000, "status": "working"}
COMPLETED = {"status": "completed", **text("done")}


def set_task(proxy, **state):
    proxy.tools["tasks_get"] = answers({"result": TASK | state})


async def start_task(proxy, tables=DELETE, **state):
    set_task(proxy, **state)
    proxy.tools["put"] = writes_and_answers({"result": TASK | {"resultType": "task"}})
    client = await proxy.start(tables, OLD)
    await client.ask("tools/call", name="put", arguments=WRITE)
    await asyncio.sleep(1)
    return client


async def task_of(client):
    return (await client.ask("tasks/get", taskId="t"))["result"]


async def end_of(client):
    return (await task_of(client))["result"]["content"][0]["text"]


@pytest.mark.parametrize(
    ("account", "state", "shown"),
    [(OLD, "input_required", "working"), (NEW, "input_required", "input_required"), (NEW, "completed", "working")],
)
@with_proxy
async def test_an_undecided_task_is_shown_as_running_to_a_new_session_which_can_cancel_it(proxy, account, state, shown):
    await start_task(proxy)
    client = proxy.client(account)
    client.server.instead = {"tasks_get": answers({"result": TASK | {"status": state}})}
    assert await task_of(client) == TASK | {"status": shown, "resultType": "complete"}
    await client.ask("tasks/cancel", taskId="t")
    await asyncio.sleep(1)
    set_task(proxy, **COMPLETED)
    await asyncio.sleep(30)
    assert (proxy.store, proxy.open_calls) == ({}, [])


@with_proxy
async def test_a_task_of_a_killed_daemon_is_not_reported_as_undone_while_its_undo_fails(proxy):
    await start_task(proxy)
    await proxy.kill()
    set_task(proxy, **COMPLETED)
    proxy.tools["delete"] = answers(text("busy", isError=True))
    proxy.launch(DELETE + '[tools.append]\nin_doubt = "finish"')
    client = proxy.client(OLD)
    assert "not undone yet" in await end_of(client)
    await asyncio.sleep(200)
    assert "operator" in await end_of(client)


@with_proxy
async def test_a_task_that_was_rolled_back_is_no_success(proxy):
    await start_task(proxy, **COMPLETED)
    await proxy.roll_back()
    await asyncio.sleep(10)
    assert "has been undone" in await end_of(proxy.client(OLD))
    assert proxy.store == {}


@with_proxy
async def test_a_reused_task_id_shows_its_newest_call(proxy):
    client = await start_task(proxy, **COMPLETED)
    set_task(proxy, status="completed", **text("Input validation error: no such seat", isError=True))
    await client.ask("tools/call", name="put", arguments=WRITE)
    await asyncio.sleep(1)
    assert await end_of(proxy.client(OLD)) == "put has failed. Nothing was done."


@pytest.mark.parametrize(("later_tasks", "told"), [(15, "done"), (16, "of bob")])
@with_proxy
async def test_the_newest_16_uses_of_a_task_id_are_searched(proxy, later_tasks, told):
    await start_task(proxy, **COMPLETED)
    set_task(proxy, status="completed", **text("of bob"))
    for _ in range(later_tasks):
        await proxy.client(Account("bob", "bob", "bob")).ask("tools/call", name="put", arguments=WRITE)
    assert await end_of(proxy.client(OLD)) == told


@with_proxy
async def test_a_new_token_gets_a_success_only_from_the_server(proxy):
    await start_task(proxy, **COMPLETED)
    set_task(proxy, status="completed", **text("from the server"))
    assert await end_of(proxy.client(NEW)) == "from the server"
    proxy.tools["tasks_get"] = answers(SIGN_IN)
    assert (await proxy.client(NEW).ask("tasks/get", taskId="t"))["error"] == SIGN_IN["error"]


@pytest.mark.parametrize("reuses_key", [False, True])
@with_proxy
async def test_a_task_whose_call_the_log_has_forgotten_is_in_doubt(proxy, reuses_key):
    proxy.cluster = MemoryCluster(1, parameters=Parameters(retention_ms=60_000))
    client = await start_task(proxy, DELETE + 'key = "$.arguments.key"', **COMPLETED)
    await asyncio.sleep(200)
    del proxy.tools["put"]
    await client.call("put", key="other", value="v")
    if reuses_key:
        await client.begin("put", **WRITE, after_s=1.5)
    for _ in range(2):
        await asyncio.sleep(1)
        assert "has forgotten the call" in await end_of(proxy.client(OLD))


@pytest.mark.parametrize(("outage_s", "field"), [(9.9, "result"), (10.1, "error")])
@with_proxy
async def test_a_question_about_an_earlier_task_waits_ten_seconds_for_the_log(proxy, outage_s, field):
    await start_task(proxy, **COMPLETED)
    proxy.cluster.stop_processor()
    asyncio.get_running_loop().call_later(outage_s, proxy.cluster.start_processor)
    assert field in await proxy.client(OLD).ask("tasks/get", taskId="t")


@with_proxy
async def test_a_config_that_undoes_nothing_needs_no_log_for_a_task(proxy):
    await start_task(proxy, FINISH, **COMPLETED)
    proxy.cluster.disconnect()
    assert await end_of(proxy.client(OLD)) == "done"


@pytest.mark.parametrize(("takes_s", "gets_handle"), [(9.9, True), (10.1, False), (None, False)])
@with_proxy
async def test_a_handle_is_given_out_only_if_the_log_records_it_in_ten_seconds(proxy, takes_s, gets_handle):
    async def append(*_, **__):
        if takes_s is None:
            raise ClusterError("down")
        await asyncio.sleep(takes_s)

    proxy.patch(TypedLedger, "append", append)
    client = await start_task(proxy, DELETE.replace("= 5", "= 30"), **COMPLETED)
    assert client.told[0]["result"] == (TASK | {"resultType": "task"} if gets_handle else text("done")["result"])
    assert (bool(client.session.mcp_tasks.fenced_by_id), client.session.mcp_tasks.running) == (gets_handle, set())


@pytest.mark.parametrize(
    ("setting", "status", "store"),
    [("", "working", {}), ("max_timeout_s = 30", "working", {"k": "v"}), ("", "input_required", {"k": "v"})],
)
@with_proxy
async def test_a_task_outlasts_its_timeout_by_progress_or_by_waiting_for_input(proxy, setting, status, store):
    await start_task(proxy, DELETE + setting)
    for step in range(4):
        set_task(proxy, status=status, statusMessage=f"step {step}")
        await asyncio.sleep(3)
    set_task(proxy, **COMPLETED)
    await asyncio.sleep(30)
    assert proxy.store == store


@with_proxy
async def test_a_decided_task_cannot_be_cancelled_and_leaves_memory_after_an_hour(proxy):
    client = await start_task(proxy, **COMPLETED)
    await client.ask("tasks/cancel", taskId="t")
    await asyncio.sleep(3_598)
    assert list(client.session.mcp_tasks.fenced_by_id) == ["t"]
    await asyncio.sleep(2)
    assert (client.session.mcp_tasks.fenced_by_id, await end_of(client), proxy.store) == ({}, "done", {"k": "v"})


@with_proxy
async def test_the_task_of_a_dead_client_is_undone(proxy):
    (await start_task(proxy)).die()
    set_task(proxy, **COMPLETED)
    await asyncio.sleep(15)
    assert (proxy.store, proxy.open_calls) == ({}, [])


@with_proxy
async def test_a_client_gets_its_own_task_and_not_a_newer_one_of_another_token(proxy):
    await start_task(proxy, **COMPLETED)
    set_task(proxy, status="completed", **text("of the other"))
    await proxy.client(NEW).ask("tools/call", name="put", arguments=WRITE)
    await asyncio.sleep(1)
    assert await end_of(proxy.client(OLD)) == "done"


@with_proxy
async def test_with_one_declared_account_any_client_learns_that_a_task_was_undone(proxy):
    (await start_task(proxy, "account = []\n" + DELETE)).die()
    set_task(proxy, **COMPLETED)
    await asyncio.sleep(15)
    assert "has been undone" in await end_of(proxy.client())


@with_proxy
async def test_a_question_about_a_task_waits_for_the_first_connection(proxy):
    await start_task(proxy, **COMPLETED)
    await proxy.kill()
    proxy.cluster.connect = raises(ClusterError("down"))
    proxy.launch(DELETE)
    asyncio.get_running_loop().call_later(1, delattr, proxy.cluster, "connect")
    assert await end_of(proxy.client(OLD)) == "done"


@with_proxy
async def test_the_end_of_a_task_does_not_change_once_the_client_has_read_it(proxy):
    client = await start_task(proxy)
    proxy.cluster.stop_processor()
    await asyncio.sleep(15)
    assert "the fence does not answer" in await end_of(client)
    proxy.cluster.start_processor()
    await asyncio.sleep(5)
    assert "the fence does not answer" in await end_of(client)

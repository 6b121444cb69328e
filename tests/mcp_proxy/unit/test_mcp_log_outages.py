"""What the proxy does and says while its log or its disk fails."""

import asyncio

import pytest

from epochfence.errors import ClusterError
from epochfence.mcp_proxy.deliveries.tracker import DeliveryTracker
from epochfence.mcp_proxy.fence import (
    housekeeping,
    proxy_fence,
    resources,
    unconfigured_tools,
)
from epochfence.mcp_proxy.fence.bodies import BodyStore
from epochfence.mcp_proxy.fence.outstanding_calls import read_outstanding_calls
from epochfence.protocol.admission import Parameters
from epochfence.testing import MemoryCluster
from tests.support.mcp_peers.fenced_store import DELETE, LOST
from tests.support.mcp_peers.in_virtual_time import text
from tests.support.mcp_peers.journal_server import NO_CONFIG
from tests.support.mcp_peers.proxy_harness import (
    FINISH,
    WRITE,
    answers,
    hangs,
    now_s,
    raises,
    with_proxy,
    writes_and_answers,
)

DOWN = ClusterError("the broker is down")
FULL = OSError("disk full")


@pytest.mark.parametrize("tables", [DELETE, FINISH], ids=["undo", "finish"])
@pytest.mark.parametrize(("error", "why"), [(DOWN, "the broker is down"), (ValueError("private"), "ValueError")])
@with_proxy
async def test_a_call_is_refused_at_its_timeout_without_a_log_and_never_runs(proxy, tables, error, why):
    proxy.cluster.connect = raises(error)
    proxy.launch(tables)
    client = proxy.client()
    assert f"cannot be reached: {why}. Nothing was done." in await client.call("put", **WRITE)
    assert now_s() == pytest.approx(5, abs=0.1)
    await asyncio.sleep(0.1)
    assert proxy.fence.is_idle
    del proxy.cluster.connect
    assert await client.call("put", key="next", value="v") == "done"
    assert now_s() == pytest.approx(6, abs=0.1), "it connects every two seconds"
    assert (proxy.store, len(proxy.cluster.records())) == ({"next": "v"}, 1)


@with_proxy
async def test_a_daemon_without_a_log_can_stop(proxy):
    proxy.cluster.connect = raises(DOWN)
    proxy.launch(DELETE)
    await asyncio.sleep(0.5)
    proxy.fence.stop()
    await asyncio.wait_for(proxy.running, 0.1)


@with_proxy
async def test_a_fence_that_fails_after_it_was_ready_holds_calls_until_it_has_reconnected(proxy):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(housekeeping, "replace_file", raises(DOWN))
        client = await proxy.start(DELETE)
        await asyncio.sleep(1)
    assert (await client.call("put", **WRITE), proxy.store) == ("done", {"k": "v"})


@pytest.mark.parametrize("tables", [DELETE, FINISH], ids=["undo", "finish"])
@pytest.mark.parametrize(("outage_s", "told", "requests"), [(4.9, "done", ["put"]), (5.1, "Nothing was done.", [])])
@with_proxy
async def test_a_permit_that_comes_after_the_refusal_starts_neither_the_tool_nor_its_undo(
    proxy, tables, outage_s, told, requests
):
    client = await proxy.start(tables)
    await client.call("get", key="k")
    proxy.cluster.stop_processor()
    asyncio.get_running_loop().call_later(outage_s, proxy.cluster.start_processor)
    assert told in await client.call("put", **WRITE)
    await asyncio.sleep(30)
    assert (proxy.requests[1:], proxy.open_calls, proxy.fence.is_idle) == (requests, [], True)


@pytest.mark.parametrize("tables", [DELETE, FINISH], ids=["undo", "finish"])
@with_proxy
async def test_a_call_that_is_cancelled_while_the_log_stalls_never_runs(proxy, tables):
    client = await proxy.start(tables)
    await client.call("get", key="k")
    proxy.cluster.stop_processor()
    await client.give_up("put", **WRITE)
    await asyncio.sleep(1)
    proxy.cluster.start_processor()
    await asyncio.sleep(30)
    assert (proxy.requests, proxy.open_calls, len(client.told)) == (["get"], [], 1)
    assert await client.read("put", **WRITE) == ["done"]


@pytest.mark.parametrize(
    ("tables", "answer", "told", "at_s"),
    [
        (DELETE, text("done"), "the fence does not answer", 15),
        (FINISH, text("stored"), "stored", 12),
        (FINISH, text("sold out", isError=True), "sold out", 12),
        (FINISH, LOST, "the fence does not answer", 12),
        (DELETE + 'in_doubt = "finish"', text("done"), "the fence does not answer", 12),
    ],
    ids=["undoable", "success", "refusal", "lost", "success with an undo"],
)
@with_proxy
async def test_a_client_waits_ten_seconds_for_a_decision_and_then_reads_only_what_is_certain(
    proxy, tables, answer, told, at_s
):
    client = await proxy.start(tables)
    proxy.tools["put"] = answers(answer, after_s=2)
    asyncio.get_running_loop().call_later(1, proxy.cluster.stop_processor)
    assert told in await client.call("put", **WRITE)
    assert now_s() == pytest.approx(at_s, abs=0.1)


@pytest.mark.parametrize(
    ("tables", "told"), [(DELETE, "the fence does not answer"), (FINISH, "entry 1")], ids=["undo", "finish"]
)
@with_proxy
async def test_an_error_after_the_tool_has_run_is_not_reported_as_nothing_done(proxy, tables, told):
    wait = proxy_fence.Calls.wait

    async def fails_at_the_end(*arguments):
        await wait(*arguments)
        raise DOWN

    proxy.patch(proxy_fence.Calls, "wait", fails_at_the_end)
    proxy.tools["put"] = answers(text("entry 1"))
    client = await proxy.start(tables)
    assert told in await client.call("put", **WRITE)


@pytest.mark.parametrize("step", ["record_request", "reconcile_duplicates"])
@with_proxy
async def test_a_call_is_not_sent_if_the_check_for_a_repeat_fails(proxy, step):
    async def fails(*_):
        raise DOWN

    client = await proxy.start(FINISH)
    proxy.patch(DeliveryTracker, step, fails)
    assert "the broker is down. Nothing was done." in await client.call("put", **WRITE)
    await asyncio.sleep(1)
    assert (proxy.requests, proxy.open_calls) == ([], [])


@pytest.mark.parametrize(("refresh", "wait_s"), [(hangs, 5), (raises(DOWN), 0)])
@with_proxy
async def test_only_the_first_read_waits_for_a_failing_log(proxy, refresh, wait_s):
    client = await proxy.start(FINISH)
    proxy.patch(DeliveryTracker, "refresh", refresh)
    for _ in range(2):
        reads = [client.call("get", key=key) for key in "ab"]
        assert await asyncio.gather(*reads) == ["not found"] * 2
        assert now_s() == pytest.approx(wait_s, abs=0.1)


@pytest.mark.parametrize(("outage_s", "read"), [(4.9, "v"), (5.1, "not found")])
@with_proxy
async def test_reads_wait_five_seconds_for_an_earlier_write_to_be_sent(proxy, outage_s, read):
    client = await proxy.start(NO_CONFIG)
    await client.call("get", key="k")
    proxy.cluster.stop_processor()
    asyncio.get_running_loop().call_later(outage_s, proxy.cluster.start_processor)
    await client.begin("put", **WRITE)
    await client.cancel(await client.begin("get", key="cancelled"))
    assert await client.call("get", key="k") == read
    assert proxy.requests.count("get") == 2


@pytest.mark.parametrize(("error", "why"), [(FULL, "disk full"), (ValueError("private"), "ValueError")])
@with_proxy
async def test_a_tool_does_not_run_until_its_name_is_stored(proxy, error, why):
    client = await proxy.start(NO_CONFIG)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(unconfigured_tools, "replace_file", raises(error))
        for _ in range(2):
            assert await client.call("put", **WRITE) == f"put was not started: {why}. Nothing was done."
    assert await asyncio.wait_for(client.call("get", key="k"), 1) == "not found"
    assert await client.call("put", **WRITE) == "done"


@with_proxy
async def test_a_write_whose_answer_cannot_be_stored_is_undone(proxy):
    proxy.cluster = MemoryCluster(1, parameters=Parameters(max_body_bytes=5_000))
    proxy.tools["put"] = writes_and_answers(text("x" * 20_000))
    client = await proxy.start(DELETE)
    proxy.files.bodies.rmdir()
    assert "undone" in await client.call("put", **WRITE)
    await asyncio.sleep(30)
    assert (proxy.store, proxy.open_calls) == ({}, [])


@with_proxy
async def test_the_status_file_is_written_when_the_disk_has_room_again(proxy):
    client = await proxy.start(DELETE)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(housekeeping, "replace_file", raises(FULL))
        number = await client.begin("put", **WRITE, after_s=4)
        await asyncio.sleep(2.1)
    await asyncio.sleep(0.5)
    assert [call.tool for call in read_outstanding_calls(proxy.files)] == ["store/put"]
    assert await client.texts(number) == ["done"]
    await asyncio.sleep(0.6)
    assert read_outstanding_calls(proxy.files) == []


@pytest.mark.parametrize("error", [DOWN, FULL])
@with_proxy
async def test_a_failed_cleanup_is_retried_after_an_hour_and_ends_with_the_fence(proxy, error):
    tried_at = []

    async def fails(*_):
        tried_at.append(round(now_s()))
        raise error

    proxy.patch(BodyStore, "delete_expired", fails)
    await proxy.start(DELETE)
    await asyncio.sleep(3_601)
    proxy.fence.stop()
    await asyncio.sleep(3_601)
    assert tried_at == [0, 3_600]


@pytest.mark.parametrize(("state", "wait_s"), [(hangs, 7), (raises(DOWN), 5)])
@with_proxy
async def test_a_blocked_call_is_refused_even_if_the_log_cannot_name_its_blocker(proxy, state, wait_s):
    client = await proxy.start(DELETE + 'resource = "r"\n[tools.append]\nresource = "r"')
    proxy.tools["append"] = answers(text("done"), after_s=20)
    await client.begin("append")
    await asyncio.sleep(1)
    proxy.patch(resources, "explain_blocker", state)
    assert "or the log is slow. Nothing was done." in await client.call("put", **WRITE)
    assert now_s() == pytest.approx(1 + wait_s, abs=0.1)
    await asyncio.sleep(30)
    assert proxy.requests == ["append"]


@with_proxy
async def test_a_call_that_starts_while_its_refusal_is_prepared_is_not_refused(proxy):
    client = await proxy.start(DELETE + 'resource = "r"\n[tools.append]\nresource = "r"')
    proxy.tools["append"] = answers(text("done"), after_s=6.5)
    await client.begin("append")
    await asyncio.sleep(1)
    proxy.patch(resources, "explain_blocker", hangs)
    assert (await client.call("put", **WRITE, after_s=3), proxy.store) == ("done", {"k": "v"})


@pytest.mark.parametrize("tables", [DELETE, FINISH], ids=["undo", "finish"])
@with_proxy
async def test_a_log_with_rules_2_refuses_calls_at_once_and_serves_them_after_its_upgrade(proxy, tables):
    proxy.cluster = MemoryCluster(1, parameters=Parameters(rules_version=2))
    proxy.launch(tables)
    client, began_s = proxy.client(), now_s()

    assert "remove the setting rules_version" in await client.call("put", **WRITE)
    assert (proxy.requests, now_s() - began_s < 1) == ([], True)

    proxy.cluster = MemoryCluster(1)
    await asyncio.sleep(10)
    assert (await client.call("put", **WRITE), proxy.store) == ("done", {"k": "v"})

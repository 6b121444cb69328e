"""An undo or a lookup fails itself. The call stays open until a retry succeeds or an operator decides."""

import asyncio

import pytest

from epochfence.errors import ClusterError, EpochfenceError
from epochfence.mcp_proxy.fence.bodies import BodyStore
from epochfence.mcp_proxy.fence.outstanding_calls import read_outstanding_calls
from epochfence.mcp_proxy.fence.undo_sessions import NoClientError
from epochfence.mcp_proxy.transport.account import Account
from epochfence.mcp_proxy.transport.session import ServerGoneError
from epochfence.protocol.vocabulary import Status
from tests.support.mcp_peers.fenced_store import DELETE, LOOKUP, LOST, WRITE_BACK
from tests.support.mcp_peers.in_virtual_time import text
from tests.support.mcp_peers.proxy_harness import (
    FINISH,
    LATE_WRITE,
    REFUSED,
    SIGN_IN,
    WRITE,
    answers,
    crashes,
    hangs,
    now_s,
    raises,
    with_proxy,
    writes_and_answers,
)
from tests.support.replicas.on_call import OnCall

NO_CLIENT = NoClientError("start the client")


def record_events(proxy):
    events, append = [], proxy.cluster.append
    proxy.cluster.append = lambda event: events.append(event) or append(event)
    return events


async def crash_after_write(proxy, tables=DELETE, account=None):
    """Returns what the client reads."""
    proxy.tools["put"] = writes_and_answers(text("done"), after_s=100)
    client = await proxy.start(tables, account)
    number = await client.begin("put", **WRITE)
    await asyncio.sleep(1)
    await client.server.close()
    return (await client.texts(number))[0]


@pytest.mark.parametrize(
    "delete",
    [
        hangs,
        crashes,
        *map(
            answers,
            [
                LOST,
                REFUSED,
                SIGN_IN,
                text("busy", isError=True),
                text("Error: busy"),
                text("", resultType="input_required"),
            ],
        ),
    ],
    ids=["hangs", "crashes", "lost", "refused", "sign-in", "error", "error as text", "question"],
)
@pytest.mark.parametrize("put", [text("done"), text("half done", isError=True)], ids=["late", "failed"])
@with_proxy
async def test_a_failed_undo_is_retried(proxy, delete, put):
    proxy.tools.update(delete=delete, put=writes_and_answers(put))
    client = await proxy.start(DELETE + 'absent = "not found|lost"\ndoubtful = "half done"')
    await client.call("put", **LATE_WRITE)
    await asyncio.sleep(10)
    assert (proxy.store, proxy.open_calls, proxy.fence.is_idle) == ({"k": "v"}, [Status.COMPENSATING], False)
    proxy.tools.clear()
    await asyncio.sleep(90)
    assert (proxy.store, proxy.open_calls, proxy.fence.is_idle) == ({}, [], True)


@pytest.mark.parametrize(("takes_s", "is_closed"), [(59.9, True), (60.1, False)])
@with_proxy
async def test_an_undo_has_a_minute_to_answer(proxy, takes_s, is_closed):
    proxy.tools["delete"] = writes_and_answers(text("done"), takes_s)
    await (await proxy.start(DELETE)).call("put", **LATE_WRITE)
    await asyncio.sleep(150)
    assert (not proxy.open_calls) == is_closed


@pytest.mark.parametrize("error", [EpochfenceError("no such program"), ServerGoneError(), TimeoutError()])
@with_proxy
async def test_an_undo_whose_server_does_not_start_is_escalated_and_still_retried(proxy, error):
    proxy.start_error = error
    assert "its server has ended" in await crash_after_write(proxy)
    await asyncio.sleep(200)
    assert (proxy.store, proxy.open_calls) == ({"k": "v"}, [Status.ESCALATED])
    proxy.start_error = None
    await asyncio.sleep(310)
    assert (proxy.store, proxy.open_calls) == ({}, [])


@pytest.mark.parametrize(("process", "used"), [("", "environment"), ("process", "process")])
@with_proxy
async def test_the_server_for_an_undo_gets_the_account_of_the_call(proxy, process, used):
    await crash_after_write(proxy, account=Account("name", "environment", "lasting", process))
    await asyncio.sleep(30)
    assert (proxy.store, set(proxy.undo_accounts)) == ({}, {used})


@with_proxy
async def test_an_undo_without_a_client_is_escalated_after_15_minutes_and_runs_when_one_connects(proxy):
    proxy.start_error = NO_CLIENT
    await crash_after_write(proxy)
    await proxy.kill()
    await proxy.start(DELETE)
    await asyncio.sleep(901 - 2 - now_s())
    assert (proxy.open_calls, proxy.fence.is_idle) == ([Status.COMPENSATING], True)
    assert [call.waits for call in read_outstanding_calls(proxy.files)] == ["start the client"]
    failures = len(proxy.cluster.decisions())
    await asyncio.sleep(10)
    assert len(proxy.cluster.decisions()) > failures
    await asyncio.sleep(300)
    assert proxy.open_calls == [Status.ESCALATED]
    proxy.start_error = None
    await asyncio.sleep(20)
    assert (proxy.store, proxy.open_calls) == ({}, [])


@with_proxy
async def test_a_wait_for_a_sign_in_is_escalated_even_if_the_server_lists_its_tools_without_one(proxy):
    proxy.tools["delete"] = answers(SIGN_IN)
    await (await proxy.start(DELETE)).call("put", **LATE_WRITE)
    await asyncio.sleep(899)
    assert proxy.open_calls == [Status.COMPENSATING]
    await asyncio.sleep(200)
    assert proxy.open_calls == [Status.ESCALATED]
    proxy.tools.clear()
    await asyncio.sleep(200)
    assert (proxy.store, proxy.open_calls) == ({}, [])


@with_proxy
async def test_a_waiting_undo_ends_when_an_operator_keeps_the_call(proxy):
    proxy.start_error = NO_CLIENT
    await crash_after_write(proxy)
    await asyncio.sleep(10)
    await OnCall(proxy.cluster, bool, print).resolve(proxy.first_call_id)
    proxy.start_error = None
    await asyncio.sleep(30)
    assert (proxy.store, read_outstanding_calls(proxy.files), proxy.fence.is_idle) == ({"k": "v"}, [], True)


@with_proxy
async def test_a_refused_token_is_probed_with_backoff_up_to_15_seconds(proxy):
    probed_at = []

    async def probe(*_):
        probed_at.append(now_s())
        return SIGN_IN

    proxy.tools["delete"] = answers(SIGN_IN)
    await (await proxy.start(DELETE)).call("put", **LATE_WRITE)
    proxy.tools["tools_list"] = probe
    await asyncio.sleep(100)
    assert probed_at[1] - probed_at[0] < 6
    assert 15 <= round(probed_at[-1] - probed_at[-2]) <= 16
    assert proxy.requests.count("delete") == 1


@with_proxy
async def test_an_undo_leaves_the_session_whose_token_was_refused_even_if_the_probe_hangs(proxy):
    client = await proxy.start(WRITE_BACK)
    client.server.instead = {}
    proxy.tools["tools_list"] = hangs
    await client.call("put", **LATE_WRITE)
    client.server.instead = dict.fromkeys(["get", "delete"], answers(SIGN_IN))
    await asyncio.sleep(80)
    assert (proxy.store, proxy.open_calls) == ({}, [])


@with_proxy
async def test_a_daemon_stays_15_minutes_for_an_inherited_undo_that_keeps_failing(proxy):
    proxy.tools["delete"] = answers(text("busy", isError=True))
    await (await proxy.start(DELETE)).call("put", **LATE_WRITE)
    await proxy.kill()
    await proxy.start(DELETE)
    await asyncio.sleep(905 - 1 - now_s())
    assert (proxy.open_calls, proxy.fence.is_idle) == ([Status.ESCALATED], False)
    await asyncio.sleep(2)
    assert proxy.fence.is_idle


@with_proxy
async def test_a_corrected_config_undoes_an_open_call(proxy):
    proxy.tools["remove"] = answers(text("Unknown tool: remove", isError=True))
    await (await proxy.start(DELETE.replace("delete", "remove"))).call("put", **LATE_WRITE)
    await asyncio.sleep(10)
    proxy.fence.apply_config(proxy.config(DELETE))
    await asyncio.sleep(30)
    assert (proxy.store, proxy.open_calls) == ({}, [])


@pytest.mark.parametrize(
    ("answer", "open_calls"), [(text("done"), []), (text("busy", isError=True), [Status.COMPENSATING])]
)
@with_proxy
async def test_the_undos_own_answer_counts_if_the_read_after_it_fails(proxy, answer, open_calls):
    await (await proxy.start(WRITE_BACK)).call("put", **LATE_WRITE)

    async def delete(server, params):
        proxy.tools["get"] = answers(LOST)
        return answer

    proxy.tools["delete"] = delete
    await asyncio.sleep(15)
    assert proxy.open_calls == open_calls


@pytest.mark.parametrize("answer", [LOST, REFUSED, SIGN_IN, text("not found", resultType="input_required")])
@with_proxy
async def test_a_failed_read_of_the_old_state_is_not_taken_for_an_absent_value(proxy, answer):
    proxy.tools["get"] = answers(answer)
    await (await proxy.start(WRITE_BACK.replace("not found", "not found|lost"))).call("put", **LATE_WRITE)
    await asyncio.sleep(30)
    assert (proxy.store, proxy.open_calls) == ({"k": "v"}, [Status.ESCALATED])


@with_proxy
async def test_an_undo_that_needs_a_lost_answer_is_not_promised(proxy):
    told = await crash_after_write(proxy, DELETE.replace("$.arguments.key", "$.result.text"))
    assert "and it cannot" in told
    await asyncio.sleep(30)
    assert (proxy.requests, proxy.open_calls) == (["put"], [Status.ESCALATED])


@with_proxy
async def test_an_undo_is_not_sent_with_an_empty_list_of_created_things(proxy):
    proxy.tools["put"] = answers(text("done", structuredContent={"ids": []}), after_s=8)
    await (await proxy.start(DELETE.replace("$.arguments.key", "$.result.structuredContent.ids"))).call("put")
    await asyncio.sleep(30)
    assert (proxy.requests, proxy.open_calls) == (["put"], [])


@with_proxy
async def test_a_secret_in_the_error_of_an_undo_stays_out_of_the_log(proxy):
    events = record_events(proxy)
    proxy.tools["delete"] = answers(text("cannot remove swordfish", isError=True))
    await (await proxy.start(DELETE + 'unlogged = ["value"]')).call("put", key="k", value="swordfish", after_s=8)
    await asyncio.sleep(10)
    assert "cannot remove" in repr(events)
    assert "swordfish" not in repr(events)


@pytest.mark.parametrize(
    "get",
    [crashes, *map(answers, [LOST, REFUSED, SIGN_IN, text("busy", isError=True)])],
    ids=["crashes", "lost", "refused", "sign-in", "error"],
)
@with_proxy
async def test_a_failed_lookup_is_retried_and_its_result_reaches_the_model(proxy, get):
    proxy.tools.update(put=writes_and_answers(LOST), get=get)
    client = await proxy.start(FINISH + LOOKUP.replace("not found", "not found|lost"))
    assert "still under way" in await client.call("put", **WRITE)
    assert now_s() == pytest.approx(10, abs=0.1)
    client.die()
    proxy.tools.clear()
    await asyncio.sleep(60)
    assert await proxy.client().call("put", **WRITE) == "v"
    assert (proxy.requests.count("put"), proxy.open_calls) == (1, [])


@with_proxy
async def test_a_lookup_waits_for_a_sign_in(proxy):
    proxy.tools.update(put=answers(LOST), get=answers(SIGN_IN))
    client = await proxy.start("[tools.put]\ntimeout_s = 5\n" + LOOKUP)
    await client.call("put", **WRITE)
    await asyncio.sleep(200)
    assert proxy.open_calls == [Status.COMPENSATING]
    proxy.tools.clear()
    await asyncio.sleep(30)
    assert (proxy.store, proxy.open_calls) == ({}, [])


@with_proxy
async def test_a_lookup_without_its_argument_is_escalated(proxy):
    proxy.tools["put"] = answers(LOST)
    await (await proxy.start("[tools.put]\ntimeout_s = 5\n" + LOOKUP)).call("put")
    await asyncio.sleep(30)
    assert (proxy.requests, proxy.open_calls) == (["put"], [Status.ESCALATED])


@pytest.mark.parametrize(
    ("answer", "undos"),
    [
        (text("half done", isError=True), 0),
        (text("queued", isError=True), 2),
        (text("timed out", isError=True), 0),
        ({"error": {"message": "queued"}}, 2),
    ],
)
@with_proxy
async def test_only_a_doubtful_error_is_undone_and_its_undo_runs_again(proxy, answer, undos):
    proxy.tools["put"] = answers(answer)
    await (await proxy.start(DELETE + 'harmless = "sold out"\ndoubtful = "queued"')).call("put", **WRITE)
    await asyncio.sleep(15)
    assert proxy.requests.count("delete") == undos


@pytest.mark.parametrize(
    ("start_error", "tools", "reason"),
    [
        (EpochfenceError("no such program"), {}, "get could not be called: no such program"),
        (None, {"delete": crashes}, "NoReplyError"),
        (None, {"delete": answers(text("busy", isError=True))}, "delete said: busy"),
    ],
)
@with_proxy
async def test_the_log_says_why_an_undo_has_failed(proxy, start_error, tools, reason):
    events = record_events(proxy)
    proxy.start_error = start_error
    proxy.tools.update(tools)
    await crash_after_write(proxy, WRITE_BACK)
    await asyncio.sleep(10)
    assert reason in repr(events)


@with_proxy
async def test_the_log_says_why_a_lookup_has_failed(proxy):
    events = record_events(proxy)
    proxy.tools.update(put=answers(LOST), get=answers(text("busy", isError=True)))
    await (await proxy.start("[tools.put]\ntimeout_s = 5\n" + LOOKUP)).call("put", **WRITE)
    await asyncio.sleep(10)
    assert "get said: busy" in repr(events)


@with_proxy
async def test_a_finishing_call_is_not_looked_up_while_its_server_works_on_it(proxy):
    client = await proxy.start(FINISH + LOOKUP)
    number = await client.begin("put", **WRITE, after_s=30)
    await asyncio.sleep(1)
    await proxy.fence._runtime.log.planner.cancel(proxy.first_call_id)
    await client.texts(number)
    assert proxy.requests == ["put"]


@with_proxy
async def test_the_lookup_supplies_the_answer_that_the_undo_of_a_hanging_call_needs(proxy):
    proxy.tools["put"] = writes_and_answers(text("same"), after_s=1_000)
    client = await proxy.start(DELETE.replace("$.arguments.key", "$.result.text") + LOOKUP)
    await client.give_up("put", key="same", value="same")
    await asyncio.sleep(24)
    assert proxy.store == {}


@with_proxy
async def test_an_undo_is_promised_while_the_answer_that_it_needs_can_still_come(proxy):
    proxy.tools["put"] = writes_and_answers(text("k"), after_s=8)
    client = await proxy.start(DELETE.replace("$.arguments.key", "$.result.text"))
    assert "and it cannot" not in await client.call("put", **WRITE)
    await asyncio.sleep(10)
    assert proxy.store == {}


@with_proxy
async def test_a_call_that_fails_before_it_is_sent_is_not_undone(proxy):
    proxy.store["k"] = "of another call"
    client = await proxy.start(DELETE + LOOKUP)
    proxy.patch(BodyStore, "add_references", raises(ClusterError("no thread")))
    assert "Nothing was done" in await client.call("put", **WRITE)
    await asyncio.sleep(15)
    assert (proxy.requests, proxy.open_calls) == ([], [])

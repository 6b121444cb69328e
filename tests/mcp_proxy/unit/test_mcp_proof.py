"""The proxy says "no effect" or "done" only with proof. These tools give answers that prove neither."""

import asyncio

import pytest

from epochfence.audit.search import find_calls
from tests.support.mcp_peers.in_virtual_time import text
from tests.support.mcp_peers.proxy_harness import FINISH, WRITE, answers, with_proxy, writes_and_answers

TYPO = text("Unexpected end of JSON input", isError=True)
KEYED = FINISH + 'key = "$.arguments.key"\n'
UNDONE = '[tools.put]\ntimeout_s = 5\nundo = "delete"\nundo_arguments = { key = "$.arguments.key" }\n'
HANDOVER = {"result": {"resultType": "input_required", "requestState": "row 501"}}
QUESTION = {"result": HANDOVER["result"] | {"inputRequests": {"ok": {"method": "elicitation/create"}}}}


def rpc_error(code):
    return {"error": {"code": code, "message": "no"}}


def outcomes(proxy):
    return sorted(str(story.state) for story in find_calls(proxy.cluster, "put").summaries)


async def put(client, **params):
    return await client.ask("tools/call", name="put", arguments=WRITE, **params)


@pytest.mark.parametrize("table", ["", FINISH, "[tools.put]\n", '[tools.put]\nresource = "$.arguments.key"\n'])
@pytest.mark.parametrize("error", [TYPO, rpc_error(-32603), rpc_error(-32600)])
@with_proxy
async def test_a_plain_error_pages_nobody_and_its_retry_is_refused_once(proxy, table, error):
    proxy.tools["put"] = writes_and_answers(error)
    client = await proxy.start(table)
    assert "may have had an effect" in str(await put(client))
    await asyncio.sleep(5)
    assert "[epochfence]" not in str(await client.ask("tools/call", name="get", arguments={"key": "k"}))
    assert "was not run again" in str(await put(client))
    assert (proxy.requests.count("put"), outcomes(proxy), proxy.open_calls) == (1, ["error"], [])
    del proxy.tools["put"]
    assert await client.call("put", **WRITE) == "done"
    assert "Its effect is unknown" in str([story.cause for story in find_calls(proxy.cluster, "put").summaries])


@pytest.mark.parametrize("table", ["", '[tools.put]\nresource = "$.arguments.key"\n'])
@with_proxy
async def test_a_corrected_call_runs_at_once(proxy, table):
    proxy.tools["put"] = answers(TYPO)
    client = await proxy.start(table)
    await put(client)
    del proxy.tools["put"]
    async with asyncio.timeout(1):
        assert (await client.ask("tools/call", name="put", arguments=WRITE | {"value": "w"}))["result"] == text("done")[
            "result"
        ]


@with_proxy
async def test_the_next_daemon_refuses_the_retry_too(proxy):
    proxy.tools["put"] = writes_and_answers(TYPO)
    await put(await proxy.start(""))
    await asyncio.sleep(5)
    await proxy.kill()
    client = await proxy.start("")
    assert "[epochfence]" not in str(await client.ask("tools/call", name="get", arguments={"key": "k"}))
    assert "was not run again" in await client.call("put", **WRITE)
    assert proxy.requests.count("put") == 1


@pytest.mark.parametrize(
    "answer",
    [
        *map(rpc_error, (-32700, -32600, -32021, -32042)),
        text("MCP error -32022: passed on from another server", isError=True),
        text("MCP error -32602: Input validation error: Invalid arguments for tool other: no", isError=True),
        text("", resultType="of a later protocol"),
        {"result": None},
    ],
)
@with_proxy
async def test_an_answer_that_a_running_tool_can_give_keeps_the_key(proxy, answer):
    proxy.tools["put"] = writes_and_answers(answer)
    client = await proxy.start(KEYED)
    for _ in range(2):
        await put(client)
        await asyncio.sleep(60)
    assert (proxy.requests.count("put"), outcomes(proxy)) == (1, ["needs a person"])


@pytest.mark.parametrize("table", [KEYED, UNDONE + 'key = "$.arguments.key"\n'])
@with_proxy
async def test_a_keyed_repeat_says_that_nothing_new_was_done(proxy, table):
    client = await proxy.start(table)
    assert "nothing new was done" not in str(await put(client))
    await asyncio.sleep(5)
    first, notice = (await put(client))["result"]["content"]
    assert (first["text"], "nothing new was done" in notice["text"]) == ("done", True)


def in_rounds(interruption, count=2):
    rounds = []

    async def tool(server, params):
        rounds.append(params)
        done = await server.run(params)
        return done if len(rounds) > count else interruption

    return tool


@pytest.mark.parametrize(
    "table", ["", KEYED, KEYED + "max_timeout_s = 20\n", UNDONE, UNDONE + 'harmless = "input_required"\n']
)
@pytest.mark.parametrize(("interruption", "pause_s"), [(HANDOVER, 0), (QUESTION, 0), (QUESTION, 600)])
@with_proxy
async def test_a_call_in_rounds_ends_as_without_the_proxy(proxy, table, interruption, pause_s):
    proxy.tools["put"] = in_rounds(interruption)
    client = await proxy.start(table)
    assert (await put(client))["result"] == interruption["result"]
    for wanted in (interruption, text("done")):
        await asyncio.sleep(pause_s)
        assert (await put(client, requestState="row 501"))["result"] == wanted["result"]
    await asyncio.sleep(3_000)
    assert (proxy.store, proxy.open_calls, outcomes(proxy).count("done")) == ({"k": "v"}, [], 1)


@pytest.mark.parametrize("interruption", [HANDOVER, QUESTION])
@pytest.mark.parametrize(
    ("table", "outcome", "store"),
    [
        ("", "error", {"k": "v"}),
        (KEYED, "needs a person", {"k": "v"}),
        (UNDONE, "needs a person", {"k": "v"}),
        (UNDONE + 'doubtful = "input_required"\n', "undone", {}),
    ],
)
@with_proxy
async def test_a_round_that_nobody_continues_is_in_doubt(proxy, interruption, table, outcome, store):
    proxy.tools["put"] = in_rounds(interruption)
    await put(await proxy.start(table))
    await asyncio.sleep(3_000)
    assert (outcomes(proxy), proxy.store) == ([outcome], store)


@with_proxy
async def test_a_new_call_does_not_wait_for_the_answer_to_an_old_question(proxy):
    proxy.tools["put"] = in_rounds(QUESTION, count=1)
    client = await proxy.start(UNDONE + 'doubtful = "input_required"\nsettle_s = 0\n')
    await put(client)
    await asyncio.sleep(60)
    await put(client)
    await asyncio.sleep(60)
    assert "undone" in outcomes(proxy)


@pytest.mark.parametrize(
    ("status", "result", "outcome"),
    [
        ("completed", text("exported"), "done"),
        ("completed", rpc_error(-32602), "needs a person"),
        ("failed", TYPO, "needs a person"),
        ("failed", rpc_error(-32603), "needs a person"),
        ("failed", text("exported"), "needs a person"),
        ("cancelled", text("exported"), "needs a person"),
    ],
)
@with_proxy
async def test_a_task_of_2025_is_done_only_once_it_has_succeeded(proxy, status, result, outcome):
    handle = {"result": {"task": {"taskId": "t", "status": "working"}}}
    proxy.tools |= {
        "put": answers(handle),
        "tasks_get": answers({"result": {"taskId": "t", "status": status}}, after_s=3),
        "tasks_result": answers(result),
    }
    client = await proxy.start(KEYED)
    assert (await put(client, task={}))["result"] == handle["result"]
    await asyncio.sleep(60)
    assert outcomes(proxy) == [outcome]


@with_proxy
async def test_an_empty_cursor_does_not_end_the_list_of_tools(proxy):
    async def list_tools(server, params):
        page = {"tools": [{"name": "b"}]} if "cursor" in params else {"tools": [{"name": "a"}], "nextCursor": ""}
        return {"result": page}

    proxy.tools["tools_list"] = list_tools
    session = (await proxy.start("")).session
    await session.list_tools()
    assert list(session.tools) == ["a", "b"]

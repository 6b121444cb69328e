"""Errors that a server returns as ordinary answers, with and without `failed`, and flagged errors of its backend."""

import asyncio

import pytest

from epochfence.protocol.vocabulary import Status
from tests.support.mcp_peers.fenced_store import DELETE, LOOKUP, LOST, WRITE_BACK
from tests.support.mcp_peers.in_virtual_time import text
from tests.support.mcp_peers.proxy_harness import FINISH, LATE_WRITE, WRITE, answers, with_proxy, writes_and_answers

FAILED = 'failed = "Fehler|^Error"\n'


def answers_once(proxy, name, answer):
    async def tool(server, params):
        del proxy.tools[name]
        return answer

    proxy.tools[name] = tool


@pytest.mark.parametrize(
    ("config", "answer"),
    [
        (FAILED + DELETE + 'doubtful = "7"', text("Fehler 7")),
        (DELETE + FAILED + 'doubtful = "7"', {"result": {"structuredContent": {"Fehler": 7}}}),
        (DELETE + FAILED + 'harmless = "7"\ndoubtful = "7"', text("Fehler 7")),
        (DELETE + 'doubtful = "hang up"', text("socket hang up", isError=True)),
    ],
)
@with_proxy
async def test_a_write_that_lands_after_a_doubtful_error_is_undone(proxy, config, answer):
    proxy.tools["put"] = answers(answer)
    client = await proxy.start(config)
    assert "put was not done: it failed" in await client.call("put", **WRITE)
    await asyncio.sleep(1)
    proxy.store["k"] = "late"
    await asyncio.sleep(60)
    assert (proxy.store, proxy.open_calls) == ({}, [])


@pytest.mark.parametrize(
    "config", [DELETE + 'refused = "7"\n', DELETE + 'harmless = "7"\n', 'harmless = "7"\n' + DELETE]
)
@with_proxy
async def test_a_declared_refusal_passes_unchanged_and_frees_its_key(proxy, config):
    answers_once(proxy, "put", text("Fehler 7"))
    client = await proxy.start(FAILED + config + 'key = "$.arguments.key"')
    assert [await client.call("put", **WRITE) for _ in range(2)] == ["Fehler 7", "done"]
    assert proxy.requests == ["put", "put"]


@with_proxy
async def test_the_server_s_pattern_covers_a_tool_without_a_table(proxy):
    proxy.tools["put"] = writes_and_answers(text("Fehler 7"))
    client = await proxy.start(FAILED + 'other_tools = "finish"')
    result = (await client.ask("tools/call", name="put", arguments=WRITE))["result"]
    assert result["isError"]
    assert "is in doubt" in result["content"][1]["text"]


@pytest.mark.parametrize(
    ("config", "answer"),
    [
        (DELETE, text("Nein", isError=True)),
        (DELETE, text("503 Service Unavailable", isError=True)),
        (DELETE, {"error": {"code": -32603, "message": "Nein"}}),
        (DELETE + 'harmless = "invalid"', text("Nein", isError=True)),
        (DELETE + 'doubtful = "."', text("k already exists", isError=True)),
        (DELETE + 'in_doubt = "finish"', text("Nein", isError=True)),
        (DELETE + 'harmless = "false"', text('{"ok": false}')),
        (DELETE + LOOKUP, text("Nein", isError=True)),
        (DELETE + LOOKUP + 'in_doubt = "finish"', text("Nein", isError=True)),
        (FAILED + DELETE, text("Fehler 7")),
    ],
)
@pytest.mark.parametrize(("after_s", "killed_s"), [(0, 0.1), (8, 8.1), (8, 60)])
@with_proxy
async def test_an_uncovered_error_is_escalated_and_not_undone_even_after_a_restart(
    proxy, config, answer, after_s, killed_s
):
    proxy.store["k"] = "old"
    proxy.tools["put"] = answers(answer, after_s)
    client = await proxy.start(config)
    await client.begin("put", **WRITE)
    await asyncio.sleep(killed_s)
    await proxy.kill()
    await proxy.start(config)
    await asyncio.sleep(60)
    assert (proxy.store, proxy.open_calls) == ({"k": "old"}, [Status.ESCALATED])


@pytest.mark.parametrize("table", [FINISH, "[tools.put]\n"], ids=["finish", "undo"])
@pytest.mark.parametrize(
    ("answer", "line"),
    [(text("Unexpected end of JSON", isError=True), "`harmless`"), (text("Failed to create action"), "failed = '")],
)
@with_proxy
async def test_an_uncovered_error_frees_no_key_and_names_the_line_to_add(proxy, table, answer, line):
    proxy.tools["put"] = writes_and_answers(answer)
    table += 'key = "$.arguments.key"'
    client = await proxy.start(table)
    assert line in " ".join(await client.read("put", **WRITE))
    for _ in range(2):
        await asyncio.sleep(30)
        await client.call("put", **WRITE)
    await proxy.kill()
    await (await proxy.start(table)).call("put", **WRITE)
    assert (proxy.requests, proxy.open_calls) == (["put"], [Status.ESCALATED])


@pytest.mark.parametrize("declared", ["failed = false\n", FAILED])
@with_proxy
async def test_with_failed_only_the_pattern_makes_an_ordinary_answer_an_error(proxy, declared):
    proxy.tools["put"] = answers(text('{"ok": false}'))
    assert await (await proxy.start(declared + DELETE)).read("put", **WRITE) == ['{"ok": false}']
    assert proxy.open_calls == []


@pytest.mark.parametrize(
    ("config", "words", "attempts"),
    [
        (FAILED + DELETE, "Fehler 7", 2),
        (DELETE + FAILED, "Fehler 7", 2),
        (DELETE + "[tools.delete]\n" + FAILED, "Fehler 7", 2),
        (FAILED + DELETE + 'failed = "other"', "Fehler 7", 2),
        (DELETE + FAILED + 'absent = "7"', "Fehler 7", 1),
        (DELETE + '[tools.delete]\nrefused = "Nein"', "Nein", 2),
        (DELETE + '[tools.delete]\nrefused = "Nein"', "Nein: not found", 1),
        (DELETE + 'absent = "not found"', "Error: 503 upstream host not found", 2),
        (DELETE + 'absent = "not found"', "Error: booking 503 not found", 1),
        (DELETE, '{"status": 429}', 2),
        (DELETE + 'undo_failed = "kept"', "Rate limit exceeded", 2),
        (DELETE, '{"status": 404}', 1),
        (DELETE, '{"id": "k", "title": "502 Bad Gateway"}', 1),
    ],
)
@with_proxy
async def test_an_undo_is_repeated_only_if_its_answer_is_a_failure(proxy, config, words, attempts):
    answers_once(proxy, "delete", text(words))
    await (await proxy.start(config)).call("put", **WRITE)
    await proxy.roll_back()
    await asyncio.sleep(60)
    assert (proxy.requests.count("delete"), proxy.open_calls) == (attempts, [])


@pytest.mark.parametrize(
    ("declared", "words"), [(FAILED, "Fehler 7"), ("", "Rate limit exceeded"), ("", '{"status": 503}')]
)
@with_proxy
async def test_a_failed_lookup_is_repeated(proxy, declared, words):
    proxy.tools["put"] = writes_and_answers(LOST)
    answers_once(proxy, "get", text(words))
    client = await proxy.start(declared + FINISH + LOOKUP)
    assert await client.call("put", **WRITE) == "v"


@pytest.mark.parametrize(
    ("declared", "words"),
    [(FAILED, "Fehler 7"), (FAILED, "Error log: a page was not found"), ("", "Rate limit exceeded")],
)
@with_proxy
async def test_an_error_of_before_is_neither_written_back_nor_taken_for_absence(proxy, declared, words):
    answers_once(proxy, "get", text(words))
    client = await proxy.start(declared + WRITE_BACK)
    assert "not known" in await client.call("put", **WRITE, after_s=8)
    await asyncio.sleep(60)
    assert (proxy.store, len(proxy.open_calls)) == ({"k": "v"}, 1)


unusable_reads = pytest.mark.parametrize("answer", [text("Nein"), text("HTTP 503: host not found", isError=True)])
GET_REFUSES = '\n[tools.get]\nrefused = "Nein"'


@unusable_reads
@with_proxy
async def test_a_read_that_was_refused_or_never_arrived_is_no_old_state(proxy, answer):
    answers_once(proxy, "get", answer)
    client = await proxy.start(WRITE_BACK + GET_REFUSES)
    await client.call("put", **WRITE, after_s=8)
    await asyncio.sleep(60)
    assert (proxy.store, len(proxy.open_calls)) == ({"k": "v"}, 1)


@unusable_reads
@with_proxy
async def test_nor_does_it_settle_a_lookup(proxy, answer):
    proxy.tools["put"] = writes_and_answers(LOST)
    proxy.tools["get"] = answers(answer)
    client = await proxy.start(FINISH + LOOKUP.replace("not found", ".*not found") + GET_REFUSES)
    await client.call("put", **WRITE)
    await asyncio.sleep(600)
    assert len(proxy.open_calls) == 1


@with_proxy
async def test_an_undo_whose_answer_looks_like_an_error_is_escalated(proxy):
    proxy.tools["delete"] = answers(text('{"ok": false}'))
    await (await proxy.start(DELETE)).call("put", **LATE_WRITE)
    await asyncio.sleep(60)
    assert (proxy.store, proxy.open_calls) == ({"k": "v"}, [Status.ESCALATED])


@with_proxy
async def test_a_note_does_not_call_an_answer_that_looks_like_an_error_a_success(proxy):
    proxy.tools["put"] = answers(text("Error: sold out"), after_s=3)
    client = await proxy.start("")
    await client.give_up("put", **WRITE)
    await asyncio.sleep(5)
    assert "has ended. Its answer was: Error: sold out" in (await client.read("get", key="k"))[1]


@pytest.mark.parametrize("config", [FINISH + LOOKUP, FINISH + LOOKUP + 'key = "$.arguments.key"'])
@with_proxy
async def test_an_open_outcome_is_not_called_the_last_attempt(proxy, config):
    proxy.tools["put"] = proxy.tools["get"] = answers(LOST)
    client = await proxy.start(config.replace("timeout_s = 5", "timeout_s = 60"))
    told = await client.call("put", **WRITE)
    assert "not known" in told
    assert "no attempt is left" not in told


@with_proxy
async def test_a_timeout_says_that_its_undo_spares_a_retry_and_it_does(proxy):
    proxy.tools["put"] = writes_and_answers(text("done"), after_s=8)
    client = await proxy.start(DELETE)
    assert "The undo cannot harm a retry" in await client.call("put", **WRITE)
    del proxy.tools["put"]
    assert await client.call("put", **WRITE) == "done"
    await asyncio.sleep(60)
    assert proxy.store == {"k": "v"}

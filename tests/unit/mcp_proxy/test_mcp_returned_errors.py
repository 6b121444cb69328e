"""Errors that a server returns as ordinary answers, with and without `failed`, and flagged errors of its backend."""

import asyncio

import pytest

from tests.support.mcp_peers.fenced_store import DELETE, LOOKUP, WRITE_BACK
from tests.support.mcp_peers.in_virtual_time import text
from tests.support.mcp_peers.proxy_harness import FINISH, WRITE, answers, with_proxy, writes_and_answers

FAILED = 'failed = "Fehler|^Error"\n'


def answers_once(proxy, name, answer):
    async def tool(server, params):
        del proxy.tools[name]
        return answer

    proxy.tools[name] = tool


@pytest.mark.parametrize(
    ("config", "answer"),
    [
        (FAILED + DELETE, text("Fehler 7")),
        (DELETE + FAILED, text("Error: 502 Bad Gateway")),
        (DELETE + FAILED, {"result": {"structuredContent": {"Fehler": 7}}}),
        (DELETE + FAILED + 'harmless = "7"\ndoubtful = "7"', text("Fehler 7")),
        (DELETE, text("socket hang up", isError=True)),
        (DELETE, text("Request failed with status code 500", isError=True)),
    ],
)
@with_proxy
async def test_a_write_that_lands_after_its_error_is_undone(proxy, config, answer):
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
        (DELETE, text("Fehler: k already exists")),
        (DELETE, text("Error: this name is taken")),
        (DELETE + LOOKUP, text("Fehler: k already exists")),
        (DELETE + LOOKUP + 'in_doubt = "finish"', text("Fehler: k already exists")),
        (DELETE + 'harmless = "invalid"', text("k already exists", isError=True)),
        (DELETE, text("Error: 500 UNIQUE constraint failed: items.id")),
        (DELETE + 'harmless = "invalid"\nrefused = "Nein"', text("Nein", isError=True)),
    ],
)
@with_proxy
async def test_an_object_that_existed_is_not_deleted_even_after_a_restart(proxy, config, answer):
    proxy.store["k"] = "old"
    proxy.tools["put"] = answers(answer)
    client = await proxy.start(FAILED + config)
    assert "not known" in await client.call("put", **WRITE)
    await asyncio.sleep(1)
    await proxy.kill()
    await proxy.start(FAILED + config)
    await asyncio.sleep(3_000)
    assert (proxy.store, len(proxy.open_calls)) == ({"k": "old"}, 1)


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


@pytest.mark.parametrize("absent", ["", 'lookup_absent = "not found"'])
@pytest.mark.parametrize(
    ("declared", "words"), [(FAILED, "Fehler 7"), ("", "Rate limit exceeded"), ("", '{"status": 503}')]
)
@with_proxy
async def test_a_failed_lookup_is_repeated(proxy, declared, words, absent):
    proxy.tools["put"] = writes_and_answers(text("timed out", isError=True))
    answers_once(proxy, "get", text(words))
    client = await proxy.start(declared + FINISH + LOOKUP + absent)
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
    proxy.tools["put"] = writes_and_answers(text("timed out", isError=True))
    proxy.tools["get"] = answers(answer)
    client = await proxy.start(FINISH + LOOKUP + 'lookup_absent = ".*not found"' + GET_REFUSES)
    await client.call("put", **WRITE)
    await asyncio.sleep(600)
    assert len(proxy.open_calls) == 1


@with_proxy
async def test_an_undeclared_error_is_a_success_with_a_warning(proxy):
    proxy.tools["put"] = proxy.tools["delete"] = answers(text('{"ok": false, "error": "private"}'))
    client = await proxy.start(DELETE)
    client.session.on_undeclared_error = client.warnings.append
    assert "private" in await client.call("put", **WRITE)
    await proxy.roll_back()
    await asyncio.sleep(60)
    assert ["add failed = '^" in line and "private" not in line for line in client.warnings] == [True, True]


@pytest.mark.parametrize("config", [FINISH + LOOKUP, FINISH + LOOKUP + 'key = "$.arguments.key"'])
@with_proxy
async def test_an_open_outcome_is_not_called_the_last_attempt(proxy, config):
    proxy.tools["put"] = proxy.tools["get"] = answers(text("timed out", isError=True))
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

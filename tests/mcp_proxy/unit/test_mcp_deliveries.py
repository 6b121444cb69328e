"""The log knows which outcomes a client has received: several daemons, writes between repeats, and secrets."""

import asyncio
import itertools

import pytest

from epochfence.audit.outcome_counts import OutcomeFilter
from epochfence.audit.search import find_calls
from epochfence.calls.finishing.duplicate_rules import DuplicateAction, EffectStatus
from epochfence.errors import UsageError
from epochfence.mcp_proxy.config import parse_config
from epochfence.mcp_proxy.deliveries import tracker
from epochfence.mcp_proxy.fence.client_retries import DuplicateComparison
from epochfence.mcp_proxy.transport.account import Account
from epochfence.protocol.vocabulary import Status
from epochfence.text.secret_masking import find_secrets_in_command, find_secrets_in_text
from epochfence.wire.event_ids import ResultSource
from tests.support.mcp_peers.fenced_journal import SLOW, World, scene
from tests.support.mcp_peers.fenced_store import DELETE, LOOKUP, WRITE_BACK, lands_after
from tests.support.mcp_peers.in_virtual_time import HEAD, StoreServer, held, text
from tests.support.mcp_peers.journal_server import NO_CONFIG, TIMEOUT, ImpatientClient


@pytest.fixture
def world(tmp_path):
    return World(tmp_path)


def elsewhere(world):
    return held(world.folder / "elsewhere", NO_CONFIG, world.cluster, None)


def finished(world):
    """What `audit find --finished` shows."""
    return [
        story.finished_by for story in find_calls(world.cluster, call_filter=OutcomeFilter(recovered=True)).summaries
    ]


async def die_during_a_call(client):
    await client.begin("add", **SLOW)
    await asyncio.sleep(1)
    client.die()


def test_only_a_retry_gets_an_old_answer_and_no_repeat_doubles_an_effect_unwarned():
    for facts in itertools.starmap(DuplicateComparison, itertools.product(EffectStatus, *[[False, True]] * 4)):
        if facts.action in (DuplicateAction.REPLAY, DuplicateAction.WAIT):
            assert (facts.is_same_account, facts.has_write_between, facts.is_parallel) == (True, False, False)
        if facts.action is DuplicateAction.RUN:
            assert facts.original_status is EffectStatus.FAILED or facts.is_idempotent


@pytest.mark.parametrize("again_s", [0, 1, 10])
@pytest.mark.parametrize("was_there", [False, True])
@scene
async def test_a_retry_through_another_daemon_gets_the_answer_once(world, again_s, was_there):
    async with world.held() as first, elsewhere(world) as second:
        client = world.client(second)
        if was_there:
            await client.read("entries")
        await die_during_a_call(world.client(first))
        await asyncio.sleep(again_s)
        assert (await client.read("add", **SLOW))[0] == "entry 1"
        await asyncio.sleep(1)
        assert await world.client(first).read("add", **SLOW) == ["entry 2"]
        assert (world.open_calls, finished(world)) == ([], [ResultSource.LATE_ANSWER])


@pytest.mark.parametrize("apart_s", [0, 2, 10])
@scene
async def test_equal_calls_of_two_waiting_clients_of_two_daemons_both_run(world, apart_s):
    async with world.held() as first, elsewhere(world) as second:
        await world.client(first).begin("add", **SLOW)
        await asyncio.sleep(apart_s)
        await world.client(second).read("add", **SLOW)
        await asyncio.sleep(10)
        assert world.journal == ["a", "a"]


@scene
async def test_a_pending_call_outlasts_the_window_that_a_new_daemon_reads(world, monkeypatch):
    monkeypatch.setattr(tracker, "_READ_WINDOW", 8)
    async with world.held() as fence:
        busy = world.client(fence)
        await die_during_a_call(world.client(fence))
        for number in range(20):
            await busy.read("add", value=str(number), after_s=1)
    async with elsewhere(world) as fence:
        assert '"value": "a"} has succeeded' in (await world.client(fence).read("entries"))[1]


@pytest.mark.parametrize(
    "tables", [NO_CONFIG, NO_CONFIG + "[tools.mark]", 'other_tools = "pass"\n[tools.add]\nin_doubt = "finish"']
)
@pytest.mark.parametrize(("again_s", "outcome"), [(0, "has not answered yet"), (10, "Its answer was: entry 2")])
@scene
async def test_a_repeat_after_another_write_is_refused_once_and_then_runs(world, tables, again_s, outcome):
    async with world.held(tables) as fence:
        client = world.client(fence)
        await client.give_up("add", TIMEOUT, **SLOW)
        await client.read("mark", value="edit")
        await asyncio.sleep(again_s)
        refusal = await client.call("add", **SLOW)
        assert (outcome in refusal, f"{max(again_s, 2) + 1} s ago" in refusal) == (True, True)
        await asyncio.sleep(10)
        assert await client.call("add", **SLOW) == "entry 3"


@scene
async def test_another_daemon_knows_of_the_write_between(world):
    async with world.held() as fence:
        client = world.client(fence)
        await client.give_up("add", TIMEOUT, **SLOW)
        await client.read("mark", value="edit")
        await asyncio.sleep(10)
    async with elsewhere(world) as fence:
        assert "another write has followed" in await world.client(fence).call("add", **SLOW)


@scene
async def test_a_client_that_may_have_the_account_is_refused_once_and_learns_no_answer(world):
    async with world.held() as fence:
        await die_during_a_call(world.client(fence, account=Account("old", "old", "ada")))
        await asyncio.sleep(10)
        client = world.client(fence, account=Account("new", "new", "ada"))
        (refusal,) = await client.read("add", **SLOW)
        assert ("was not run again" in refusal, "entry" in refusal) == (True, False)
        assert await client.read("add", **SLOW) == ["entry 2"]


@pytest.mark.parametrize(("lands_s", "last_word"), [(1, "landed"), (20, "has succeeded"), (1e6, "has failed")])
@scene
async def test_the_core_reconciles_a_lost_answer_and_sends_nothing_again(world, lands_s, last_word):
    async with world.held('[tools.put]\nin_doubt = "finish"\n' + LOOKUP) as fence:
        client = ImpatientClient(fence, server := StoreServer({}, put=lands_after(lands_s)))
        read = await client.read("put", key="k")
        await asyncio.sleep(100)
        read += (await client.read("get", key="k"))[1:]
        assert (last_word in read[-1], server.calls.count("put"), world.open_calls) == (True, 1, [])
        assert finished(world) == [ResultSource.LOOKUP] * (lands_s < 100)


@scene
async def test_a_lost_answer_is_undone_and_a_success_that_was_rolled_back_is_not_replayed(world):
    async with world.held(DELETE + 'in_doubt = "finish"') as fence:
        client = ImpatientClient(fence, server := StoreServer({}, put=lands_after(1)))
        assert "is being undone" in await client.call("put", key="k")
        await asyncio.sleep(60)
        assert (server.store, world.open_calls) == ({}, [])
        server.instead.clear()
        await client.give_up("put", TIMEOUT, key="k", **SLOW)
        await asyncio.sleep(10)
        await fence._runtime.undo(max(world.cluster.records(), key=lambda record: record.opened_at_ms).call_id)
        assert (await client.read("put", key="k", **SLOW), server.store) == (["done"], {"k": "a"})


# ---- a note that the model cannot have read -------------------------------------------------------------------------


async def get_a_note(client):
    await client.give_up("add", TIMEOUT, **SLOW)
    await asyncio.sleep(10)
    assert "has succeeded" in (await client.read("entries"))[1]


@pytest.mark.parametrize(("pause_s", "runs"), [(0, 1), (0.9, 1), (1.1, 2)])
@pytest.mark.parametrize("sibling", [None, "entries", "mark"])
@pytest.mark.parametrize("times_out", [False, True])
@scene
async def test_a_note_is_read_after_the_last_call_of_its_reply(world, pause_s, runs, sibling, times_out):
    async with world.held() as fence:
        await get_a_note(client := world.client(fence))
        if sibling and times_out:
            await client.give_up(sibling, TIMEOUT, value="b", after_s=30)
        elif sibling:
            assert len(await client.read(sibling, value="b", after_s=30.5)) == 1
        await asyncio.sleep(pause_s)
        await client.read("add", **SLOW)
        assert world.journal.count("a") == runs


@pytest.mark.parametrize("values", ["ab", "aa"])
@scene
async def test_a_note_in_the_answer_to_one_retry_does_not_let_the_next_retry_run(world, values):
    async with world.held() as fence:
        client = world.client(fence)
        numbers = [await client.begin("add", value=value, after_s=5) for value in values]
        await asyncio.sleep(1)
        for number in numbers:
            await client.cancel(number, TIMEOUT)
        await asyncio.sleep(10)
        for value in values:
            await client.read("add", value=value, after_s=5)
        assert sorted(world.journal) == list(values)


@scene
async def test_a_client_with_a_session_for_each_call_retries_beside_a_read(world):
    async with world.held() as fence:
        await die_during_a_call(world.client(fence))
        await asyncio.sleep(10)
        assert "has succeeded" in (await world.client(fence).read("entries"))[1]
        assert await world.client(fence).call("add", **SLOW) == "entry 1"


@pytest.mark.parametrize(("open_call", "notes"), [(None, 0), ("entries", 1), ("fail", 2)])
@scene
async def test_a_note_is_sent_again_if_its_client_dies_within_the_reply(world, open_call, notes):
    async with world.held() as fence:
        await get_a_note(client := world.client(fence))
        if open_call:
            await client.begin(open_call, after_s=5)
            await asyncio.sleep(2)
        client.die()
        await asyncio.sleep(10)
        assert len(await world.client(fence).read("entries")) == 1 + notes


# ---- secrets --------------------------------------------------------------------------------------------------------

SCHEMA = {"properties": {"word": {"anyOf": [{"$ref": "#/$defs/S"}]}}, "$defs": {"S": {"format": "password"}}}


@pytest.mark.parametrize(
    ("tables", "arguments", "is_stored"),
    [
        (NO_CONFIG, {"newPassword": 'hunter2"é'}, False),
        (NO_CONFIG, {"headers": {"X-Api-Key": "hunter2"}}, False),
        (NO_CONFIG, {"env": [{"name": "DB_PASS", "value": "hunter2"}]}, False),
        (NO_CONFIG, {"dsn": "postgres://ada:hunter2@127.0.0.1/shop"}, False),
        (NO_CONFIG, {"command": "run --roadblock-password=hunter2"}, False),
        (NO_CONFIG, {"word": "hunter2"}, False),
        (NO_CONFIG, {"steps": [{"run": ["deploy", "--port", 80, "--token", "hunter2"]}]}, False),
        (NO_CONFIG, {"args": ["-e", "DB_PASS=a hunter2"]}, False),
        (NO_CONFIG, {"args": ["--env=DB_PASS=hunter2"]}, False),
        (NO_CONFIG, {"args": ["--token", "--api-key", "-hunter2"]}, False),
        (NO_CONFIG, {"args": ["-H", "Authorization: Basic hunter2"]}, False),
        (NO_CONFIG, {"args": ["curl", "-u", "ada:hunter2"]}, False),
        (NO_CONFIG, {"args": ["HSET", "user:1", "password", "hunter2"]}, False),
        (NO_CONFIG, {"command": "curl -H 'X-Api-Key: hunter2'"}, False),
        (NO_CONFIG, {"command": "DB_PASS=hunter2 migrate"}, False),
        (NO_CONFIG, {"command": "login --password 'a hunter2'"}, False),
        (NO_CONFIG, {"headers": [["cookie", "hunter2"]]}, False),
        (NO_CONFIG, {"name": "user:1", "key": "password", "value": "hunter2"}, False),
        (NO_CONFIG, {"key": "user:1", "field": "password", "value": "hunter2"}, False),
        (NO_CONFIG, {"ParameterKey": "DbPassword", "ParameterValue": "hunter2"}, False),
        (NO_CONFIG, {"args": ["gh", "auth", "hunter2", "--with-token", "--hunter2", "-H", "Accept: hunter2"]}, True),
        (NO_CONFIG, {"columns": ["password", "hunter2"], "title": "auth: hunter2"}, True),
        (NO_CONFIG, {"key": "hunter2", "max_tokens": "hunter2", "author": "hunter2"}, True),
        ("[tools.put]\ntimeout_s = 20", {"password": "hunter2"}, False),
        (DELETE + 'harmless = "."', {"key": "k", "word": "hunter2"}, False),
        ('[tools.put]\nunlogged = ["card"]', {"card": {"number": "hunter2"}}, False),
    ],
)
@pytest.mark.parametrize("is_error", [False, True])
@scene
async def test_a_secret_reaches_the_server_and_the_client_but_not_the_log(
    world, tables, arguments, is_stored, is_error
):
    async def echo(server, params):
        return text(str(params["arguments"]), isError=is_error)

    async def tools(server, params):
        return {"result": {"tools": [{"name": "put", "inputSchema": SCHEMA | {"additionalProperties": True}}]}}

    async with world.held(tables) as fence:
        client = ImpatientClient(fence, StoreServer({}, put=echo, tools_list=tools))
        assert (await client.read("put", **arguments))[0] == str(arguments)
        await asyncio.sleep(1)
        (record,) = world.cluster.records()
        state = await fence._runtime.log.fetch_state(record.call_id)
        opening = await fence._runtime.log.fetch_tool_call(state.call_id, state.incarnation)
        reasons = str([found.decision.input.event_id for found in world.cluster.decisions()]).encode()
        answer = getattr(state, "payload", reasons)  # a plain error is stored as the reason
        assert b"hunter2" in opening.arguments if is_stored else b"hunter2" not in opening.arguments + answer


@scene
async def test_calls_that_differ_only_in_a_secret_are_not_equal(world):
    async with world.held() as fence:
        client = world.client(fence)
        await client.give_up("add", TIMEOUT, password="first", **SLOW)
        assert await client.call("add", password="second", **SLOW) == "entry 2"


@scene
async def test_a_key_that_was_stored_with_fewer_masks_is_no_conflict(world):
    table = '[tools.add]\nin_doubt = "finish"\nkey = "$.arguments.value"\n'
    for masking in ("unlogged = []", "", ""):
        async with world.held(table + masking) as fence:
            assert await world.client(fence).call("add", value="a", args=["--token", "hunter2"]) == "entry 1"


@scene
async def test_a_mask_is_never_written_back(world):
    async with world.held(WRITE_BACK + 'unlogged = ["value"]') as fence:
        store = {"k": "hunter22"}
        await ImpatientClient(fence, StoreServer(store)).call("put", key="k", value="hunter2", after_s=8)
        await asyncio.sleep(60)
        assert (store, world.open_calls) == ({"k": "hunter2"}, [Status.ESCALATED])


def test_an_undo_cannot_use_an_unlogged_argument(tmp_path):
    with pytest.raises(UsageError, match="keeps out of the log"):
        parse_config(HEAD + DELETE + 'unlogged = ["key"]', tmp_path)


@pytest.mark.parametrize(
    "words",
    [["--sudoPassword=hunter2"], ["-e", "GH_PAT=hunter2"], ["-H", "X-Workspace: hunter2"], ["--header=X-Id: hunter2"]],
)
def test_a_secret_on_the_command_line_is_found(words):
    assert set(find_secrets_in_command(["npx", "-y", "server", *words, "folder"])) == {"hunter2"}


@pytest.mark.parametrize(
    "text", ['{"user": "admin", "password": "hunter2"}', "login --user admin -v --api-key hunter2"]
)
def test_a_secret_is_found_in_a_text_that_holds_json_or_a_command(text):
    assert find_secrets_in_text(text) == ["hunter2"]

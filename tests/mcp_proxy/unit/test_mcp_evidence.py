"""Ordinary user data that contains the words of the proxy's heuristics. A wrong guess may only lead to "unknown"."""

import asyncio

import pytest

from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.fence.accounts import identify_account
from epochfence.mcp_proxy.fence.cancellations import is_timeout
from epochfence.mcp_proxy.fence.server_errors import had_no_effect
from epochfence.mcp_proxy.fence.undo_plan import ToolRequest, get_undo_error
from epochfence.mcp_proxy.transport.messages import ServerResponse
from epochfence.mcp_proxy.transport.servers import Handshake
from epochfence.protocol.vocabulary import Status
from epochfence.testing import run
from tests.support.mcp_peers.fenced_store import BARE_LOOKUP, DELETE, LOST, WRITE_BACK, World
from tests.support.mcp_peers.in_virtual_time import Client, text


def verdict_of_lookup(folder, record, nothing, key="A1", config=""):
    """A call's answer is lost. The lookup answers `record` for its key if there is one, and else `nothing`."""

    async def put(server, params):
        return LOST

    async def get(server, params):
        asked = params["arguments"]["key"]
        words = record if record is not None and asked == key else nothing.replace("KEY", str(asked))
        return text(words.removeprefix("!"), isError=words.startswith("!"))

    async def play():
        world = World(folder)
        async with world.held(f"[tools.put]\ntimeout_s = 5\n{BARE_LOOKUP}{config}") as fence:
            answer = await Client(fence, world.server(put=put, get=get)).ask(
                "tools/call", name="put", arguments={"key": key}
            )
            await asyncio.sleep(120)
            if not answer["result"].get("isError"):
                return "present"
            return "unknown" if world.open_calls else "absent"

    return run(play())


@pytest.mark.parametrize("record", [None, '{"title": "Parcel is late"}'])
def test_a_lookup_decides_nothing_without_its_pattern(tmp_path, record):
    assert verdict_of_lookup(tmp_path, record, "not found") == "unknown"


@pytest.mark.parametrize(
    ("record", "nothing", "verdict"),
    [
        (None, "KEY fehlt", "absent"),
        (None, "!Fehler: KEY fehlt leider", "absent"),
        (None, "KEY fehlt leider", "unknown"),
        (None, "!not found", "unknown"),
        ("A1 meldet: Paket fehlt", "", "unknown"),
        ("not found", "", "present"),
    ],
)
def test_only_an_error_or_a_whole_answer_that_matches_proves_absence(tmp_path, record, nothing, verdict):
    assert verdict_of_lookup(tmp_path, record, nothing, config=r"lookup_absent = '\w+ fehlt'") == verdict


@pytest.mark.parametrize("old", ["Parcel is missing", "Error handling: a guide", "Cannot wait!", "null"])
def test_an_old_value_that_reads_like_a_notice_is_escalated_and_not_deleted(tmp_path, old):
    async def play():
        world = World(tmp_path)
        world.store["k"] = old
        async with world.held(WRITE_BACK.partition("undo_new")[0].replace('before_absent = "not found"', "")) as fence:
            await Client(fence, world.server()).call("put", key="k", value="late", after_s=8)
            await asyncio.sleep(60)
            return world.store, world.open_calls

    assert run(play()) == ({"k": "late"}, [Status.ESCALATED])


@pytest.mark.parametrize("tool", ["put", "delete"])
def test_an_answer_that_begins_like_an_error_is_escalated(tmp_path, tool):
    async def echo(server, params):
        await server.run(params)
        return text("Failed payments.csv: ok")

    async def play():
        world = World(tmp_path)
        async with world.held(DELETE) as fence:
            await Client(fence, world.server(**{tool: echo})).call("put", key="k", value="late", after_s=8)
            await asyncio.sleep(200)
            return world.open_calls

    assert run(play()) == [Status.ESCALATED]


def account(**variables):
    return identify_account(ServerConfig(name="s", command=["s"]), Handshake(variables, "/"))


@pytest.mark.parametrize(
    "name", ["SSH_HOST", "PYTHONANYWHERE_SITE", "TERMINAL_ID", "LESSON", "SHOP_SESSION_ID", "HOSTNAME", "TMPDIR"]
)
def test_clients_that_differ_in_a_variable_do_not_own_each_others_calls(name):
    assert not account(**{name: "production"}).matches_digest(account(**{name: "staging"}).account_digest)
    assert not account(**{name: "production"}).matches_digest(account().account_digest)


def test_another_terminal_is_the_same_account_but_an_undo_can_tell_them_apart():
    first, second = account(SHLVL="1", PATH="/a"), account(SHLVL="2", PATH="/b")
    assert (first.matches_digest(second.account_digest), first.exact_digest == second.exact_digest) == (True, False)


def test_a_call_of_0_4_is_not_claimed_by_a_client_whose_host_it_did_not_record():
    stored = account().legacy_digest
    assert (account(PYTHONPATH="x").matches_digest(stored), account(SSH_HOST="production").matches_digest(stored)) == (
        True,
        False,
    )


@pytest.mark.parametrize("reason", ["Stop, the deadline has moved", "wrong timeout value", "I need a time out"])
def test_a_person_who_mentions_a_deadline_still_stops_the_call(reason):
    assert not is_timeout({"params": {"reason": reason}})


def test_the_words_of_an_sdk_about_another_tool_prove_nothing():
    def did_nothing(words):
        return had_no_effect(ServerResponse(text(words, isError=True), b""), ToolConfig(harmless="sold out"), "rent")

    assert (did_nothing("Unknown tool: rent"), did_nothing("Unknown tool: hammer")) == (True, False)


def test_an_undo_whose_tool_is_not_found_has_failed():
    answer = ServerResponse(text("MCP error -32602: Tool delete not found", isError=True), b"")
    assert get_undo_error(ToolConfig(undo="delete", absent="not found"), ToolRequest("delete", {}), answer)

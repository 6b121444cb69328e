"""Which request undoes a call, and when no request is safe."""

import asyncio
import re

import pytest

from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence import runtime_mapping
from epochfence.mcp_proxy.fence.undo_plan import (
    NeedsPersonError,
    ToolRequest,
    build_request_values,
    build_undo_request,
    get_undo_error,
    is_restored,
)
from epochfence.mcp_proxy.transport.messages import ServerResponse
from tests.support.mcp_peers.fenced_store import WRITE_BACK
from tests.support.mcp_peers.in_virtual_time import text
from tests.support.mcp_peers.proxy_harness import (
    LATE_WRITE,
    answers,
    with_proxy,
)

KEY = {"key": "$.arguments.key"}
REMOVE = {"undo": "delete", "undo_arguments": KEY}
READ = {"before": "get", "before_arguments": KEY}
RESTORE = READ | {"undo": "put", "undo_arguments": {"value": "$.before.text"}}
ABSENT = {"before_absent": "nothing"}
REMOVE_NEW = READ | ABSENT | {"undo_new": "delete"}


def values(before=None, result=None, **arguments):
    known = {"before": before, "result": result}
    return {"arguments": {"key": "k", **arguments}} | {
        name: text(words)["result"] for name, words in known.items() if words
    }


@pytest.mark.parametrize(
    ("table", "safe", "unsafe", "why"),
    [
        (REMOVE | {"needs_answer": "created"}, values(result="created"), values(result="updated"), "successful answer"),
        (REMOVE | {"needs_answer": ""}, values(result="created"), values(), "successful answer"),
        (REMOVE, values(result="done"), values(result="k already exists"), "like a refusal"),
        (REMOVE | {"undo_covers": ["key"]}, values(force=False, mode=None), values(ttl=0), "with 'ttl'"),
        (REMOVE | {"undo_only_if": {"mode": "new"}}, values(mode="new"), values(), "only known for"),
        (REMOVE | {"undo_only_if": {"mode?": "new"}}, values(), values(mode="any"), "only known for"),
        (REMOVE_NEW | {"undo_only_if": {"n": 1}}, values("nothing", n=1), values("nothing", n=2), "only known for"),
        (REMOVE_NEW, values("nothing"), values("nothing new"), "what was there before"),
        (REMOVE_NEW, {"before_error": "there is nothing"}, {"before_error": "busy"}, "what was there before"),
        (RESTORE | ABSENT, values("not found"), values("nothing"), "nothing to write back"),
        (RESTORE, values("old", "Error"), values("old \ufffd"), "could not read"),
        (RESTORE, values("Error".ljust(301)), values("Error".ljust(300)), "could not read"),
        (RESTORE, values("not found".ljust(301)), values("not found".ljust(300)), "found nothing"),
    ],
)
def test_an_undo_is_sent_only_if_it_is_known_to_be_safe(table, safe, unsafe, why):
    assert build_undo_request(ToolConfig(**table), safe).tool == table.get("undo", "delete")
    with pytest.raises(NeedsPersonError, match=why):
        build_undo_request(ToolConfig(**table), unsafe)


def test_an_undo_is_sent_if_one_of_two_lists_is_not_empty():
    tool = ToolConfig(undo="delete", undo_arguments={"a": "$.result['a']", "b": "$.result['b']"})
    assert build_undo_request(tool, {"result": {"a": [], "b": [1]}}) == ("delete", {"a": [], "b": [1]})


@pytest.mark.parametrize(
    ("path", "stored"), [("$.meta.id", {"id": 1}), ("$.meta", {"id": 1, "token": 2}), ("$.arguments.id", None)]
)
def test_only_the_metadata_that_an_undo_needs_is_stored(path, stored):
    tool = ToolConfig(undo="delete", undo_arguments={"id": path}, before="get", before_arguments={"t": "$.meta.token"})
    assert build_request_values(tool, {}, {"id": 1, "token": 2}).get("meta") == stored


@pytest.mark.parametrize(
    ("answer", "failure"),
    [
        (text("it is gone", isError=True), None),
        (text("kept"), "kept"),
        (text("kept nothing: gone"), None),
        (text("Error log deleted"), None),
    ],
)
def test_the_config_says_which_answers_of_an_undo_are_failures(answer, failure):
    tool = ToolConfig(**REMOVE, absent="gone", undo_failed="kept")
    assert get_undo_error(tool, ToolRequest("delete", {}), ServerResponse(answer, b"")) == failure


@pytest.mark.parametrize(
    ("table", "old", "reading", "verdict"),
    [
        (RESTORE, "old", text("new"), False),
        (RESTORE, "old", text("nothing", isError=True), False),
        (RESTORE, "old", text("busy", isError=True), None),
        (RESTORE, "nothing", text("nothing", isError=True), True),
        (REMOVE | READ, "old", text("new"), None),
    ],
)
def test_a_read_after_the_undo_counts_only_if_it_can_show_the_old_state(table, old, reading, verdict):
    assert is_restored(ToolConfig(**table, **ABSENT), values(old), ServerResponse(reading, b"")) is verdict


@pytest.mark.parametrize(("key", "old", "reads"), [("k", "x" * 300, 4), ("k", "x" * 301, 3)], ids=["short", "long"])
@with_proxy
async def test_a_short_old_value_is_compared_with_that_of_a_made_up_name_and_restored(proxy, key, old, reads):
    proxy.store[key] = old
    client = await proxy.start(re.sub(r"(before_absent|undo_new).*", "", WRITE_BACK))
    await client.call("put", **LATE_WRITE | {"key": key})
    await asyncio.sleep(15)
    assert (proxy.store, proxy.requests.count("get"), proxy.open_calls) == ({key: old}, reads, [])


@with_proxy
async def test_a_short_old_value_is_not_restored_if_no_name_can_be_made_up(proxy):
    client = await proxy.start(re.sub(r"(before_absent|undo_new).*", "", WRITE_BACK.replace("get", "fetch")))
    proxy.tools["fetch"] = answers(text("Nichts da"))
    await client.call("put", **LATE_WRITE | {"key": 7})
    await asyncio.sleep(15)
    assert (proxy.store, len(proxy.open_calls)) == ({7: "v"}, 1)


def test_calls_share_a_target_only_if_their_undos_meet_in_one_account():
    def target(table, key, account="ada", value="v"):
        body = {"arguments": {"key": key, "value": value}, "account": account}
        return runtime_mapping.compute_conflict_key("put", ToolConfig(**table), body)

    for table in (
        REMOVE,
        REMOVE_NEW | {"undo_new_arguments": KEY},
        RESTORE | {"undo_arguments": KEY | {"value": "$.before.text"}},
    ):
        assert target(table, 7) == target(table, "7", value="other")
        assert target(table, 7) not in (target(table, 7.5), target(table, 7, "bob"))
    by_result = REMOVE | {"undo_arguments": {"id": "$.result.json.id"}}
    assert target(by_result, 7) not in (target(by_result, 8), target(by_result, 7, "bob"))

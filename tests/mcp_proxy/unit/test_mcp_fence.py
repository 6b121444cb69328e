"""The fence of one config, in virtual time: real sessions, a log in memory, and a server that takes its time."""

import asyncio
import functools
import os
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from epochfence.clients import FileJournal, Permit, Planner
from epochfence.mcp_proxy.fence import proxy_fence as module
from epochfence.mcp_proxy.fence.account_keys import find_differing_arguments
from epochfence.mcp_proxy.fence.outstanding_calls import read_outstanding_calls
from epochfence.mcp_proxy.state_directory import DaemonFiles
from epochfence.mcp_proxy.transport.account import Account
from epochfence.mcp_proxy.transport.messages import RpcMessage, TransportFault, build_fault_error, to_line
from epochfence.mcp_proxy.transport.session import USER_INPUT_TIMEOUT_S
from epochfence.protocol.admission import Parameters
from epochfence.protocol.vocabulary import Status
from epochfence.testing import MemoryCluster, run
from tests.support.mcp_peers import in_virtual_time
from tests.support.mcp_peers.fenced_store import DELETE, LOOKUP, LOST, WRITE_BACK, World, lands_after
from tests.support.mcp_peers.in_virtual_time import Client, StoreServer, held, text

LATE = {"key": "k", "value": "v", "after_s": 8}
OLD_TOKEN, NEW_TOKEN, BOB = Account("old", "old", "ada"), Account("new", "new", "ada"), Account("bob", "bob", "bob")


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path)


def scene(play: Callable[..., Any]) -> Callable[..., None]:
    """A test in virtual time."""
    return functools.wraps(play)(lambda **given: run(play(**given)))


def now_s() -> float:
    return asyncio.get_running_loop().time()


# ---- late calls ---------------------------------------------------------------------------------------------------


@scene
async def test_a_call_that_the_lookup_has_found_absent_may_be_retried_at_once(world):
    results = iter([LOST, text("done")])

    async def put(server, params):
        return next(results)

    table = f'[tools.put]\nin_doubt = "finish"\ntimeout_s = 2\nsettle_s = 2\n{LOOKUP}'
    async with world.held(table) as fence:
        client = Client(fence, world.server(put=put))
        assert "no effect of it stands. You may retry it" in await client.call("put", key="k")
        assert await client.call("put", key="k") == "done"


@pytest.mark.parametrize("first_request", ["is lost", "hangs"])
@scene
async def test_with_default_times_a_model_that_follows_the_texts_succeeds_and_no_client_times_out(
    world, first_request, monkeypatch
):
    monkeypatch.setattr(in_virtual_time, "HEAD", '[server]\nname = "store"\ncommand = ["store"]\n')
    requests = []

    async def put(server, params):
        requests.append(params)
        server.store["k"] = f"request {len(requests)}"
        if len(requests) == 1 and first_request == "hangs":
            await asyncio.sleep(125)
        return LOST if len(requests) == 1 else text("done")

    async with world.held(DELETE.replace("timeout_s = 5", "")) as fence:
        client = Client(fence, world.server(put=put))
        result = await client.call("put", key="k")
        assert "can be sent again" in result
        refusals = []
        while "You may" in result and len(refusals) < 6:
            refusals.append(result)
            result = await asyncio.wait_for(client.call("put", key="k"), 60)  # the TypeScript SDK's default
        assert any("until its server answers" in each for each in refusals) == (first_request == "hangs")
        await asyncio.sleep(300)
        assert (result, world.store) == ("done", {"k": "request 2"})


@pytest.mark.parametrize("old", [{}, {"k": "old"}])
@scene
async def test_a_late_write_is_written_back_or_deleted_before_the_next_one_starts(world, old):
    world.store |= old
    async with world.held(WRITE_BACK) as fence:
        client = Client(fence, world.server())
        assert "is being undone" in await client.call("put", key="k", value="late", after_s=8)
        assert "is being undone" in await client.call("put", key="k", value="later", after_s=6)
        await asyncio.sleep(10)
        assert (world.store, world.open_calls) == (old, [])


@pytest.mark.parametrize("is_marked", [True, False])
@scene
async def test_a_late_refusal_is_not_undone(world, is_marked):
    async def refuse(server, params):
        await asyncio.sleep(8)
        return text("Error: it exists", isError=is_marked)

    world.store["k"] = "years of work"
    async with world.held(DELETE + 'harmless = "it exists"') as fence:
        await Client(fence, world.server(put=refuse)).call("put", key="k")
        await asyncio.sleep(60)
        assert (world.store, world.open_calls) == ({"k": "years of work"}, [] if is_marked else [Status.ESCALATED])


@scene
async def test_a_timeout_that_the_server_passes_on_is_undone_if_the_config_doubts_it(world):
    async def put(server, params):
        await lands_after(3)(server, params)
        return text("Error executing tool put: timed out", isError=True)

    async with world.held('doubtful = "timed out"\n' + DELETE) as fence:
        assert "is being undone" in await Client(fence, world.server(put=put)).call("put", key="k")
        await asyncio.sleep(60)
        assert (world.store, world.open_calls) == ({}, [])


@scene
async def test_a_client_that_cancels_and_calls_again_keeps_the_second_effect(world):
    async with world.held(DELETE) as fence:
        client = Client(fence, world.server())
        first = asyncio.create_task(client.call("put", key="k", value="first", after_s=3))
        await asyncio.sleep(1)
        await client.session.handle_client_line(
            to_line({"method": "notifications/cancelled", "params": {"requestId": 0}})
        )
        assert await client.call("put", key="k", value="second") == "done"
        await asyncio.sleep(60)
        assert (world.store, first.cancel()) == ({"k": "second"}, True)


@scene
async def test_an_effect_that_comes_after_a_lost_connection_is_undone(world):
    async with world.held(DELETE) as fence:
        assert "is being undone" in await Client(fence, world.server(put=lands_after(4))).call("put", key="k")
        await asyncio.sleep(4.5)
        assert world.store == {"k": "landed"}
        await asyncio.sleep(10)
        assert (world.store, world.open_calls) == ({}, [])


@scene
async def test_a_write_back_that_is_refused_because_the_old_content_is_there_is_done(world):
    async def refuses_the_old_content(server, params):
        if params["arguments"]["value"] == "old":
            return {"result": text("already exists")["result"] | {"isError": True}}
        return LOST

    world.store["k"] = "old"
    async with world.held(WRITE_BACK) as fence:
        await Client(fence, world.server(put=refuses_the_old_content)).call("put", key="k", value="new")
        await asyncio.sleep(20)
        assert (world.store, world.open_calls) == ({"k": "old"}, [])


@scene
async def test_an_undo_that_says_done_and_leaves_the_effect_is_tried_again(world):
    async def pretend(server, params):
        return text("done")

    async with world.held(WRITE_BACK) as fence:
        await Client(fence, server := world.server(delete=pretend)).call("put", key="k", value="late", after_s=8)
        await asyncio.sleep(20)
        assert (len(world.open_calls), fence.is_idle) == (1, False)
        server.instead.clear()
        await asyncio.sleep(60)
        assert (world.store, world.open_calls) == ({}, [])


@scene
async def test_the_command_of_the_config_is_told_a_call_that_needs_a_person(world):
    told = world.folder / "told"
    async with world.held(f"on_attention = 'echo $CALL_TOOL >> {told}'\n[tools.put]\ntimeout_s = 1\n") as fence:
        await Client(fence, world.server()).call("put", key="k", value="v", after_s=8)
        await asyncio.sleep(60)
    assert told.read_text() == "store/put\n"


@scene
async def test_a_command_that_is_added_to_the_config_is_told_the_open_calls_once(world):
    told = world.folder / "told"
    async with world.held("[tools.put]\ntimeout_s = 1\n") as fence:
        await Client(fence, world.server()).call("put", key="k", value="v", after_s=8)
        server = fence.config.server.model_copy(update={"on_attention": f"echo $CALL_TOOL >> {told}"})
        for _ in range(2):
            await asyncio.sleep(60)
            fence.apply_config(fence.config.model_copy(update={"server": server}))
    assert told.read_text() == "store/put\n"


@scene
async def test_a_model_is_not_promised_an_undo_that_has_nothing_to_write_back(world):
    async with world.held(WRITE_BACK.partition("undo_new")[0]) as fence:
        assert "cannot be undone automatically" in await Client(fence, world.server()).call(
            "put", key="k", value="v", after_s=8
        )
        await asyncio.sleep(60)
        assert (world.store, world.open_calls) == ({"k": "v"}, [Status.ESCALATED])


@pytest.mark.parametrize("notice", ["Unter {} steht nichts", "404", "The store lacks '{}'."])
@pytest.mark.parametrize("old", [{}, {"k": "old k"}])
@scene
async def test_a_notice_in_any_words_is_not_written_back_as_a_value(world, notice, old):
    async def get(server, params):
        return text(world.store.get(key := params["arguments"]["key"], notice.format(key)))

    world.store |= old
    async with world.held(WRITE_BACK.partition("undo_new")[0].replace('before_absent = "not found"', "")) as fence:
        await Client(fence, world.server(get=get)).call("put", key="k", value="late", after_s=8)
        await asyncio.sleep(60)
        assert (world.store, world.open_calls) == ((old, []) if old else ({"k": "late"}, [Status.ESCALATED]))


@scene
async def test_a_call_waits_for_another_tool_on_its_resource(world):
    resource = 'resource = "$.arguments.key"\n'
    world.store |= {"k": "old", "other": ""}
    async with world.held(f"{WRITE_BACK}{resource}[tools.append]\n{resource}") as fence:
        client = Client(fence, world.server())
        await client.call("put", key="k", value="late", after_s=15)
        began_s = now_s()
        assert await client.call("append", key="other", value="!") == "done"
        assert now_s() - began_s < 1
        assert await client.call("append", key="k", value="!") == "done"
        await asyncio.sleep(60)
        assert world.store == {"k": "old!", "other": "!"}


@pytest.mark.parametrize("tools", [WRITE_BACK, DELETE], ids=["by its resource", "by its undo"])
@scene
async def test_a_blocked_call_is_told_the_call_in_its_way_and_the_command_that_frees_it(world, tools):
    async def refuse(server, params):
        return text("the disk is full", isError=True)

    async with world.held(tools) as fence:
        client = Client(fence, server := world.server(delete=refuse))
        await client.call("put", key="k", value="late", after_s=8)
        await asyncio.sleep(120)
        (late,) = [record.call_id for record in world.cluster.records() if record.tool == "store/put"]
        said = await client.call("put", key="k", value="next")
        assert f"an operator, who can free the object with `epochfence resolve {late} --keep`" in said
        server.instead.clear()
        await asyncio.sleep(400)


@scene
async def test_a_call_whose_undo_is_refused_does_not_block_the_next_one(world):
    async with world.held(WRITE_BACK.partition("undo_new")[0]) as fence:
        client = Client(fence, world.server())
        await client.call("put", key="k", value="late", after_s=8)
        await asyncio.sleep(60)
        assert await client.call("put", key="k", value="next") == "done"
        assert (world.store, world.open_calls) == ({"k": "next"}, [Status.ESCALATED])


@pytest.mark.parametrize(("takes_s", "is_kept"), [(3, True), (7, False)])
@scene
async def test_a_call_waits_for_another_tool_with_the_same_undo(world, takes_s, is_kept):
    async def note(server, params):
        seen.append(dict(world.store))
        return await server.run(params | {"name": "put"})

    seen = []
    async with world.held(DELETE + DELETE.replace("put]\ntimeout_s = 5", "note]")) as fence:
        first = asyncio.create_task(Client(fence, world.server()).call("put", key="k", value="first", after_s=takes_s))
        await asyncio.sleep(1)
        assert await Client(fence, world.server(note=note)).call("note", key="k", value="second") == "done"
        await asyncio.sleep(60)
        assert (await first == "done", seen) == (is_kept, [{"k": "first"} if is_kept else {}])
        assert (world.store, world.open_calls) == ({"k": "second"}, [])


@scene
async def test_a_target_is_free_again_when_the_fence_was_lost_over_an_undo(world, monkeypatch):
    disk = {"full": False}

    class Journal(FileJournal):
        """On a disk that is full once."""

        def run(self, work):
            if disk["full"]:
                disk["full"] = False
                raise sqlite3.OperationalError("database or disk is full")
            return super().run(work)

    monkeypatch.setattr(module, "FileJournal", Journal)
    async with world.held(DELETE) as fence:
        putting = asyncio.create_task(Client(fence, world.server()).call("put", key="k", value="late", after_s=8))
        await asyncio.sleep(1)
        disk["full"] = True
        assert "is being undone" in await putting
        await asyncio.sleep(120)
        assert (disk["full"], world.store, world.open_calls) == (False, {}, [])
        assert await Client(fence, world.server()).call("put", key="k", value="v") == "done"


# ---- the deadline -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("takes_s", "told_s"), [(18, 18), (30, 20)])
@scene
async def test_progress_moves_the_deadline_up_to_its_maximum(world, takes_s, told_s):
    async def put(server, params):
        for done in range(0, takes_s, 3):
            server.notify("progress", progressToken=params["_meta"]["progressToken"], progress=done)
            await asyncio.sleep(3)
        return await server.run(params)

    async with world.held(DELETE + "max_timeout_s = 20") as fence:
        client, began_s = Client(fence, world.server(put=put)), now_s()
        assert (await client.call("put", key="k", value="v") == "done") is (takes_s == told_s)
        assert now_s() - began_s == pytest.approx(told_s, abs=0.5)
        await asyncio.sleep(60)
        assert bool(world.store) is (takes_s == told_s)
        assert len(client.told) == 1, "the client has asked for no progress"


@pytest.mark.parametrize(
    ("end", "told_s"), [("answered", 605), ("withdrawn", 605), ("never", USER_INPUT_TIMEOUT_S + 5)]
)
@scene
async def test_the_deadline_stands_still_while_the_server_asks_the_client(world, end, told_s):
    async def put(server, params):
        await asyncio.sleep(2)
        server.says(to_line({"id": "question", "method": "elicitation/create"}))
        await asyncio.sleep(600)
        if end == "answered":
            await client.session.handle_client_line(to_line({"id": "question", "result": {}}))
        elif end == "withdrawn":
            server.notify("cancelled", requestId="question")
        await asyncio.sleep(USER_INPUT_TIMEOUT_S)
        return text("too late")

    async with world.held(DELETE) as fence:
        client, began_s = Client(fence, world.server(put=put)), now_s()
        assert "did not answer in time" in await client.call("put", key="k")
        assert now_s() - began_s == pytest.approx(told_s, abs=1.5)


@pytest.mark.parametrize("undone", ["$.arguments.key", "$.result.text"])
@scene
async def test_a_second_call_with_a_key_is_not_told_that_nothing_was_done(world, undone):
    """The first one's server asks a person, so that its deadline stands still."""
    async with world.held(DELETE.replace("$.arguments.key", undone) + 'key = "$.arguments.key"') as fence:
        putting = asyncio.create_task(
            Client(fence, server := world.server()).call("put", key="k", value="v", after_s=20)
        )
        await asyncio.sleep(1)
        server.says(to_line({"id": "question", "method": "elicitation/create"}))
        said = await Client(fence, world.server()).call("put", key="k", value="again")
        assert "An earlier call with the same key may still be running." in said
        assert (await putting, world.store) == ("done", {"k": "v"})


@pytest.mark.parametrize("in_doubt", ["undo", "finish"])
@scene
async def test_an_equal_key_with_other_arguments_is_refused_without_the_earlier_values(world, in_doubt):
    async with world.held(DELETE + f'key = "$.arguments.key"\nin_doubt = "{in_doubt}"') as fence:
        client = Client(fence, world.server())
        assert await client.call("put", key="k", value="alpha") == "done"
        told = await client.call("put", key="k", value="beta")
        assert ("did not run" in told, "differ: value." in told, "alpha" in told) == (True, True, False)
        assert (await client.call("put", key="k", value="alpha"), world.store) == ("done", {"k": "alpha"})


@scene
async def test_the_repeat_of_an_expired_key_is_refused(world):
    world.cluster = MemoryCluster(1, parameters=Parameters(retention_ms=600_000))
    async with world.held(DELETE + 'key = "$.arguments.key"') as fence:
        client = Client(fence, world.server())
        await client.call("put", key="k", value="v")
        await asyncio.sleep(1_000)
        assert "too old" in await client.call("put", key="k", value="w")
        await asyncio.sleep(120)
        assert (world.store, world.open_calls) == ({"k": "v"}, [])


def test_a_default_or_a_changed_tool_is_no_conflict_of_a_key():
    schema = {"properties": {"to": {}, "copies": {"default": 1}, "new": {}, "cc": {}}, "required": ["to", "new"]}
    assert find_differing_arguments({"to": "a", "copies": 1, "new": 1}, {"to": "a", "old": 1}, schema) == []
    assert find_differing_arguments({"to": "b", "copies": 2}, {"to": "a", "cc": "c"}, schema) == ["cc", "copies", "to"]


@pytest.mark.parametrize("key", ["\ud800", float("inf")], ids=["half a pair", "infinite"])
@scene
async def test_a_key_that_is_not_valid_json_is_refused_by_name(world, key):
    async with world.held(DELETE + 'key = "$.arguments.key"') as fence:
        said = await Client(fence, world.server()).call("put", key=key, value="v")
        assert (said, world.store) == (
            "put was not started: its $.arguments.key is not valid JSON. Nothing was done.",
            {},
        )


# ---- lookup -------------------------------------------------------------------------------------------------------


@scene
async def test_a_lookup_before_the_deadline_gives_the_lost_answer(world):
    async with world.held(DELETE + LOOKUP) as fence:
        assert await Client(fence, world.server(put=lands_after(1))).call("put", key="k") == "landed"
        await asyncio.sleep(60)
        assert (world.store, world.open_calls) == ({"k": "landed"}, [])


@pytest.mark.parametrize(("lands_s", "open_calls"), [(6, [Status.ESCALATED]), (1e6, [])])
@scene
async def test_a_call_without_an_undo_needs_a_person_only_if_its_lookup_finds_it(world, lands_s, open_calls):
    async with world.held("[tools.put]\ntimeout_s = 5\n" + LOOKUP) as fence:
        await Client(fence, world.server(put=lands_after(lands_s))).call("put", key="k")
        await asyncio.sleep(60)
        assert world.open_calls == open_calls


# ---- tasks --------------------------------------------------------------------------------------------------------


def with_tasks(world: World, tasks: "list[asyncio.Task[RpcMessage]] | None" = None) -> StoreServer:
    """Runs each call as a task. Servers with the same `tasks` know each other's tasks."""
    tasks = [] if tasks is None else tasks

    def state(number: int) -> RpcMessage:
        end = {"status": "completed", **tasks[number].result()} if tasks[number].done() else {"status": "working"}
        return {"taskId": str(number), "ttlMs": 60_000, **end}

    async def start(server, params):
        number = len(tasks)
        tasks.append(asyncio.create_task(server.run(params)))
        tasks[number].add_done_callback(lambda _: server.notify("tasks", **state(number)))
        return {"result": {"resultType": "task", **state(number)}}

    async def get(server, params):
        return {"result": {"resultType": "complete", **state(int(params["taskId"]))}}

    return world.server(put=start, delete=start, append=start, tasks_get=get)


@pytest.mark.parametrize("takes_s", [3, 8])
@scene
async def test_a_task_is_fenced_to_its_end(world, takes_s):
    is_late = takes_s > 5
    async with world.held(DELETE) as fence:
        client = Client(fence, with_tasks(world))
        handle = await client.ask("tools/call", name="put", arguments={"key": "k", "value": "v", "after_s": takes_s})
        assert handle["result"]["resultType"] == "task"
        assert (await client.ask("tasks/get", taskId="0"))["result"]["status"] == "working"
        assert world.open_calls == [Status.INFLIGHT]
        await asyncio.sleep(30)
        end = (await client.ask("tasks/get", taskId="0"))["result"]
        assert (end["status"], end["result"].get("isError", False)) == ("completed", is_late)
        announced = [one["params"] for one in client.told if "method" in one and one["params"]["taskId"] == "0"]
        assert [one["result"] for one in announced] == [end["result"]]
        assert (bool(world.store), world.open_calls) == (not is_late, [])


@scene
async def test_a_cancelled_task_is_undone(world):
    async with world.held(DELETE) as fence:
        client = Client(fence, server := with_tasks(world))
        await client.ask("tools/call", name="put", arguments={"key": "k", "value": "v", "after_s": 3})
        await client.ask("tasks/cancel", taskId="0")
        await asyncio.sleep(30)
        assert (await client.ask("tasks/get", taskId="0"))["result"]["status"] == "cancelled"
        assert (world.store, world.open_calls, server.calls.count("delete")) == ({}, [], 1)


@pytest.mark.parametrize("account", [OLD_TOKEN, NEW_TOKEN], ids=["same token", "new token"])
@pytest.mark.parametrize(("takes_s", "told"), [(3, "done"), (8, "has been undone")])
@scene
async def test_the_next_daemon_tells_the_decided_end_of_a_task(world, account, takes_s, told):
    tasks = []
    async with world.held(DELETE) as fence:
        client = Client(fence, with_tasks(world, tasks), OLD_TOKEN)
        await client.ask("tools/call", name="put", arguments={"key": "k", "value": "v", "after_s": takes_s})
        await asyncio.sleep(30)
    async with world.held(DELETE) as fence:
        client = Client(fence, server := with_tasks(world, tasks), account)
        end = (await client.ask("tasks/get", taskId="0"))["result"]
        assert (end["status"], end["result"].get("isError", False)) == ("completed", told != "done")
        assert (told in end["result"]["content"][0]["text"], bool(world.store)) == (True, told == "done")
        server.notify("tasks", taskId="0", status="completed", **tasks[0].result())
        await asyncio.sleep(1)
        assert client.told[-1]["params"]["result"] == end["result"]


@scene
async def test_an_earlier_task_is_not_shown_to_another_account_or_for_a_new_task_with_its_id(world):
    async def unknown(server, params):
        return {"error": {"code": -32602, "message": "no such task"}}

    async with world.held(DELETE) as fence:
        await Client(fence, with_tasks(world), OLD_TOKEN).ask("tools/call", name="put", arguments=LATE)
        await asyncio.sleep(30)
    async with world.held('other_tools = "pass"\n' + DELETE) as fence:
        for account in (NEW_TOKEN, BOB):
            assert "error" in await Client(fence, world.server(tasks_get=unknown), account).ask("tasks/get", taskId="0")
        world.store["other"], client = "", Client(fence, with_tasks(world), OLD_TOKEN)
        await client.ask("tools/call", name="append", arguments={"key": "other", "value": "not fenced"})
        await asyncio.sleep(1)
        assert (await client.ask("tasks/get", taskId="0"))["result"]["result"] == text("done")["result"]


@scene
async def test_a_client_gets_the_end_in_place_of_a_handle_that_the_log_has_not_recorded(world, monkeypatch):
    async def fail(*_):
        return False

    monkeypatch.setattr("epochfence.mcp_proxy.fence.undoable_call.record_task", fail)
    async with world.held(DELETE) as fence:
        assert await Client(fence, with_tasks(world)).call("put", key="k", value="v", after_s=2) == "done"


# ---- a new token --------------------------------------------------------------------------------------------------

APPEND_ONCE = '[tools.append]\nkey = "$.arguments.key"\n'


@pytest.mark.parametrize(
    ("account", "value", "has_left", "refusals"),
    [
        (NEW_TOKEN, "a", True, 3),
        (NEW_TOKEN, "a", False, 1),
        (NEW_TOKEN, "b", True, 1),
        (NEW_TOKEN._replace(is_forwarded=True), "a", False, 0),
        (NEW_TOKEN._replace(is_forwarded=True), "b", True, 0),
        (BOB, "a", True, 0),
    ],
)
@scene
async def test_a_key_does_not_run_again_in_silence_for_a_new_token(world, account, value, has_left, refusals):
    world.store["k"] = ""
    async with world.held(APPEND_ONCE) as fence:
        first, second = Client(fence, world.server(), OLD_TOKEN), Client(fence, world.server(), account)
        await first.call("append", key="k", value="a")
        if has_left:
            first.session.detach_client()
        for attempt in range(3):
            said = await second.call("append", key="k", value=value)
            assert ("`account`" in said, world.store["k"]) == (
                (True, "a") if attempt < refusals else (False, f"a{value}")
            )


@scene
async def test_a_key_is_free_for_a_new_token_after_its_undo(world):
    async with world.held(DELETE + 'key = "$.arguments.key"') as fence:
        await Client(fence, world.server(put=lands_after(1)), OLD_TOKEN).call("put", key="k", value="v")
        await asyncio.sleep(60)
    async with world.held(DELETE + 'key = "$.arguments.key"') as fence:
        client = Client(fence, world.server(), NEW_TOKEN)
        assert await client.call("put", key="k", value="v") == "done"


@scene
async def test_a_key_does_not_run_again_after_the_config_has_named_the_account(world):
    world.store["k"] = ""
    for head, account in [("", OLD_TOKEN), ("account = []\n", Account())]:
        async with world.held(head + APPEND_ONCE) as fence:
            await Client(fence, world.server(), account).call("append", key="k", value="a")
    assert world.store == {"k": "a"}


# ---- other processes ----------------------------------------------------------------------------------------------


@scene
async def test_an_undo_with_an_expired_token_waits_and_says_so(world):
    async def refuse(server, params):
        return {"error": build_fault_error(None, TransportFault.SIGN_IN, "Ada must sign in")["error"]}

    refusing = {"delete": refuse, "tools_list": refuse}
    async with held(world.folder, DELETE, world.cluster, lambda: world.server(**refusing)) as fence:
        await Client(fence, world.server(**refusing)).call("put", key="k", value="v", after_s=8)
        await asyncio.sleep(600)
        assert [one.waits for one in read_outstanding_calls(DaemonFiles(world.folder / "place"))] == [
            "Ada must sign in"
        ]
        assert (world.open_calls, fence.is_idle) == ([Status.COMPENSATING], False)
        await asyncio.sleep(600)
        assert world.open_calls == [Status.ESCALATED], "a person is told of a long wait"
        refusing.clear()
        await asyncio.sleep(300)
        assert (world.store, world.open_calls, fence.is_idle) == ({}, [], True)


@pytest.mark.parametrize(("head", "end"), [("account = []\n", ({}, [])), ("", ({"k": "v"}, [Status.ESCALATED]))])
@scene
async def test_a_call_of_a_lost_machine_is_undone_by_another_only_if_both_reach_one_backend(world, head, end):
    world.store["k"] = "v"
    async with world.held(head + DELETE), world.cluster.connect() as connection, Planner(connection) as planner:
        body = b'{"arguments":{"key":"k"},"by":"lost"}'
        permit = await planner.open("store/put", body, timeout_ms=(5 + USER_INPUT_TIMEOUT_S) * 1000)
        assert isinstance(permit, Permit)
        await planner.timeout(permit)
        await asyncio.sleep(USER_INPUT_TIMEOUT_S)
        assert world.store == {"k": "v"}
        await asyncio.sleep(300)
        assert (world.store, world.open_calls) == end


@scene
async def test_a_succeeded_call_is_taken_back_unless_a_later_call_has_changed_its_resource(world):
    async with world.held(WRITE_BACK) as fence:
        client, ids = Client(fence, world.server()), []
        for value in ("first", "second"):
            await client.call("put", key="k", value=value)
            ids += [record.call_id for record in world.cluster.records() if record.call_id not in ids]
        first, second = ids
        assert "a later call has changed the resource" in str(await fence._runtime.undo(first))
        assert (await fence._runtime.undo(second)).undone
        assert world.store == {"k": "first"}
        assert (await fence._runtime.undo(first)).undone
        assert world.store == {}


@scene
async def test_the_files_of_a_large_call_end_with_the_call_and_not_before(world, tmp_path):
    async def answers_much(server, params):
        return text("answer " * 2_000)

    def files():
        return [one for one in tmp_path.rglob("bodies/*") if not one.suffix]

    world.cluster = MemoryCluster(1, parameters=Parameters(retention_ms=9_000_000, max_body_bytes=5_000))
    world.store["k"] = "old " * 3_000
    async with world.held(WRITE_BACK) as fence:
        client = Client(fence, world.server(put=answers_much))
        assert await client.call("put", key="k", value="new " * 3_000) == "answer " * 2_000
        for file in files():
            os.utime(file, (0, 0))
    for _ in range(2):
        async with world.held(WRITE_BACK):
            await asyncio.sleep(1)
        assert len(files()) == 3  # the arguments, the old state and the answer
        await asyncio.sleep(8_000)
    for _ in range(2):  # the first question lets the log forget
        async with world.held(WRITE_BACK):
            await asyncio.sleep(1)
    assert list(tmp_path.rglob("bodies/*")) == []

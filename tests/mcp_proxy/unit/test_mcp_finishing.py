"""Calls that are finished, in virtual time: what the server gets, what the model reads, and what stays open."""

import asyncio
import itertools

import pytest

from epochfence.mcp_proxy.fence.cancellations import CancellationAction, CancelledCall, choose_action, is_timeout
from epochfence.mcp_proxy.transport.account import Account
from epochfence.mcp_proxy.transport.client_presence import build_presence_notification, build_stream_notification
from epochfence.mcp_proxy.transport.messages import to_line
from epochfence.protocol.vocabulary import Status
from epochfence.wire.event_ids import KEPT_EXECUTION_ID
from tests.support.mcp_peers.fenced_journal import SLOW, World, scene
from tests.support.mcp_peers.fenced_store import LOOKUP
from tests.support.mcp_peers.in_virtual_time import StoreServer, text
from tests.support.mcp_peers.journal_server import HABITS, NO_CONFIG, TIMEOUT, ImpatientClient

ON_A_FILE = '[tools.add]\nin_doubt = "finish"\nresource = { file = "$.arguments.file" }\n'


@pytest.fixture
def world(tmp_path):
    return World(tmp_path)


def now_s():
    return asyncio.get_running_loop().time()


@pytest.mark.parametrize("takes_s", [31, 7_200])
@scene
async def test_a_client_that_waits_gets_the_answer_and_only_effects_are_on_record(world, takes_s):
    async with world.held() as fence:
        client = world.client(fence)
        assert await client.read("add", value="a", after_s=takes_s) == ["entry 1"]
        assert await client.read("entries") == ["a"]
        assert [(record.tool, record.closed) for record in world.cluster.records()] == [("store/add", True)]


@pytest.mark.parametrize(
    ("habit", "journal", "note", "open_calls"),
    [
        ("answers", ["a"], "has succeeded", []),
        ("refuses", [], "has ended with an error", []),
        ("stops", [], "has not said whether", [Status.ESCALATED]),
        ("is silent", ["a"], "has not said whether", [Status.ESCALATED]),
        ("confirms", ["a"], "has not said whether", [Status.ESCALATED]),
    ],
)
@scene
async def test_a_cancellation_reaches_the_server_and_the_model_reads_the_end_once(
    world, habit, journal, note, open_calls
):
    async with world.held() as fence:
        client = world.client(fence, habit)
        number = await client.give_up("add", **SLOW)
        cancelled_s = now_s()
        await asyncio.sleep(60)
        assert (world.server.cancelled, world.journal, world.open_calls) == ({number: cancelled_s}, journal, open_calls)
        _, *notes = await client.read("entries")
        assert [note in said and '"value": "a"' in said for said in notes] == [True] * bool(note)
        await asyncio.sleep(2)  # the model reads
        assert await client.read("add", **SLOW) == [f"entry {len(journal) + 1}"]
        world.server.end()


@pytest.mark.parametrize("habit", HABITS)
@pytest.mark.parametrize("again_s", [0, 10])
@scene
async def test_a_timeout_and_a_retry_make_one_effect(world, habit, again_s):
    async with world.held() as fence:
        client = world.client(fence, habit)
        await client.give_up("add", TIMEOUT, **SLOW)
        await asyncio.sleep(again_s)
        answer, note = await client.read("add", **SLOW)
        assert (answer, "has run once" in note) == ("entry 1", True)
        assert (await client.read("entries"), world.open_calls) == (["a"], [])
        assert await client.read("add", **SLOW) == ["entry 2"]


@scene
async def test_repeats_that_time_out_too_keep_a_long_call_running_and_get_its_progress(world):
    async with world.held() as fence:
        client = world.client(fence, "stops")
        for _ in range(5):
            await client.give_up("add", TIMEOUT, value="a", after_s=200)
            await asyncio.sleep(15)
        number = await client.begin("add", value="a", after_s=200)
        assert ((await client.texts(number))[0], world.journal) == ("entry 1", ["a"])
        assert [said["params"]["progressToken"] for said in client.told if "method" in said] == [f"p{number}"]


@pytest.mark.parametrize("is_repeat_stopped", [False, True])
@scene
async def test_a_timeout_reaches_the_server_if_nobody_wants_the_call(world, is_repeat_stopped):
    async with world.held() as fence:
        client = world.client(fence, "refuses")
        number = await client.give_up("add", TIMEOUT, value="a", after_s=500)
        due_s = now_s() + 20
        if is_repeat_stopped:
            await client.give_up("add", value="a", after_s=500)
            due_s = now_s()
        await asyncio.sleep(600)
        assert world.server.cancelled == {number: pytest.approx(due_s, abs=0.6)}
        assert (world.journal, world.open_calls) == ([], [])


@pytest.mark.parametrize(("tool", "is_refused"), [("add", True), ("mark", False)])
@scene
async def test_a_repeat_of_a_call_that_nobody_knows_is_refused_once_unless_it_is_idempotent(world, tool, is_refused):
    async with world.held() as fence:
        client = world.client(fence, "is silent")
        await client.give_up(tool, **SLOW)
        if is_refused:
            assert "was not run again" in (await client.read(tool, **SLOW))[0]
        assert await client.read(tool, **SLOW) == ["entry 2"]
        await asyncio.sleep(60)
        assert await client.read("entries") == ["a a"]
        world.server.end()


@pytest.mark.parametrize(("tool", "note", "is_kept"), [("add", "has succeeded", True), ("fail", "has failed", False)])
@scene
async def test_an_answer_after_a_person_was_asked_closes_the_call(world, tool, note, is_kept):
    async with world.held('harmless = "sold out"\n' + NO_CONFIG) as fence:
        client = world.client(fence)
        await client.give_up(tool, value="a", after_s=100)
        await asyncio.sleep(60)
        assert (world.open_calls, "has not said" in (await client.read("entries"))[1]) == ([Status.ESCALATED], True)
        await asyncio.sleep(60)
        assert (world.open_calls, note in (await client.read("entries"))[1]) == ([], True)
        assert any(found.decision.execution_id == KEPT_EXECUTION_ID for found in world.cluster.decisions()) is is_kept
        await asyncio.sleep(10)
        assert fence.is_idle


@pytest.mark.parametrize("is_same_daemon", [True, False])
@scene
async def test_the_next_client_of_the_account_gets_the_answer_of_a_dead_one(world, is_same_daemon):
    async def come_back(fence):
        assert await world.client(fence, account=Account("bob", "bob")).read("entries") == ["a"]
        assert (await world.client(fence).read("add", **SLOW))[0] == "entry 1"

    async with world.held() as fence:
        client = world.client(fence)
        await client.begin("add", **SLOW)
        await asyncio.sleep(1)
        client.die()
        await asyncio.sleep(10)
        if is_same_daemon:
            await come_back(fence)
    async with world.held() as fence:
        if not is_same_daemon:
            await come_back(fence)
        assert (await world.client(fence).read("entries"), world.open_calls) == (["a"], [])


@scene
async def test_another_live_client_is_not_told_and_its_equal_call_runs(world):
    async with world.held() as fence:
        first, second = world.client(fence), world.client(fence)
        await first.give_up("add", **SLOW)
        assert await second.read("add", **SLOW) == ["entry 2"]
        assert (await first.read("add", **SLOW))[0] == "entry 1"


@scene
async def test_a_client_that_was_there_before_does_not_take_the_note_of_a_dead_one(world):
    async with world.held() as fence:
        dying, bystander = world.client(fence), world.client(fence)
        await dying.begin("add", **SLOW)
        await asyncio.sleep(1)
        dying.die()
        await asyncio.sleep(10)
        assert await bystander.read("entries") == ["a"]
        assert ((await world.client(fence).read("add", **SLOW))[0], world.journal) == ("entry 1", ["a"])


@pytest.mark.parametrize(("waits_s", "journal"), [(0, ["a", "a"]), (3, ["a"])])
@scene
async def test_a_client_that_ends_its_input_has_given_up_unless_it_is_a_pipeline(world, waits_s, journal):
    async with world.held() as fence:
        client = world.client(fence)
        number = await client.begin("add", **SLOW)
        await asyncio.sleep(waits_s)
        await client.session.handle_client_eof(20)
        assert await client.texts(number) == ["entry 1"]
        client.die()
        await world.client(fence).read("add", **SLOW)
        assert world.journal == journal


@pytest.mark.parametrize("is_new_session", [False, True])
@pytest.mark.parametrize(("breaks_s", "again_s"), [(0, 0), (0.1, 0.1), (0.1, 10), (6, 0)])
@scene
async def test_a_call_whose_stream_broke_is_repeated_without_a_second_effect(world, breaks_s, again_s, is_new_session):
    async with world.held() as fence:
        client = world.client(fence)
        number = await client.begin("add", **SLOW)
        await asyncio.sleep(breaks_s)
        await client.session.handle_client_line(to_line(build_stream_notification(number, is_open=False)))
        await asyncio.sleep(again_s)
        if is_new_session:
            await client.session.handle_client_line(to_line(build_presence_notification(is_disconnected=True)))
            client = world.client(fence)
        assert ((await client.read("add", **SLOW))[0], await client.read("entries")) == ("entry 1", ["a"])


@pytest.mark.parametrize("resumes_s", [1, 10])
@scene
async def test_a_client_that_resumes_a_stream_is_told_by_that(world, resumes_s):
    async with world.held() as fence:
        client = world.client(fence)
        number = await client.begin("add", **SLOW)
        await client.session.handle_client_line(to_line(build_stream_notification(number, is_open=False)))
        await asyncio.sleep(resumes_s)
        await client.session.handle_client_line(to_line(build_stream_notification(number, is_open=True)))
        assert (await client.texts(number), await client.read("add", **SLOW)) == (["entry 1"], ["entry 2"])


@scene
async def test_a_note_leaves_the_data_of_an_answer_without_text_readable(world):
    """Some clients show `structuredContent` only if there is no text."""

    async def get(server, params):
        return {"result": {"content": [], "structuredContent": {"value": "é"}}}

    async with world.held() as fence:
        client = ImpatientClient(fence, StoreServer({}, get=get))
        await client.give_up("put", TIMEOUT, key="k", **SLOW)
        await asyncio.sleep(10)
        data, note = await client.read("get", key="k")
        assert (data, "has succeeded" in note) == ('{"value": "é"}', True)


@pytest.mark.parametrize("tool", ["list_item_for_sale", "get_ticket", "read"])
@scene
async def test_a_tool_is_no_read_by_its_name(world, tool):
    async with world.held() as fence:
        await world.client(fence).read(tool, value="a")
        assert [record.tool for record in world.cluster.records()] == [f"store/{tool}"]


@scene
async def test_a_cancellation_that_crosses_the_answer_leaves_the_call_untold(world):
    async with world.held() as fence:
        client = world.client(fence)
        for _ in range(2):
            number = await client.begin("add", value="a")
            assert (await client.texts(number))[0] == "entry 1"
            await client.cancel(number, TIMEOUT)
        await client.texts(number := await client.begin("entries"))
        await client.cancel(number, TIMEOUT)
        assert "has succeeded" in (await client.read("entries"))[1]


@scene
async def test_a_call_that_is_cancelled_in_the_same_read_never_starts(world):
    async with world.held() as fence:
        client = world.client(fence)
        await client.cancel(await client.begin("add", value="a"))
        await asyncio.sleep(5)
        assert (await client.read("entries"), world.open_calls) == ([""], [])


@scene
async def test_the_id_of_a_cancelled_call_can_be_used_again(world):
    async with world.held() as fence:
        client = world.client(fence, "stops")
        number = await client.give_up("add", **SLOW)
        await asyncio.sleep(0.1)
        world.server.cancelled.clear()
        params = {"name": "add", "arguments": {"value": "b"}}
        await client.session.handle_client_line(to_line({"id": number, "method": "tools/call", "params": params}))
        assert ((await client.texts(number))[0], world.journal) == ("entry 1", ["b"])
        await asyncio.sleep(30)


@scene
async def test_a_server_that_ends_leaves_a_call_to_a_person(world):
    async with world.held() as fence:
        client = world.client(fence)
        number = await client.begin("add", **SLOW)
        await asyncio.sleep(1)
        world.server.end()
        assert "It is not known whether add was done" in (await client.texts(number))[0]
        await asyncio.sleep(30)
        assert world.open_calls == [Status.ESCALATED]


@scene
async def test_a_client_that_reconnects_after_its_server_has_ended_is_refused_its_retry_once(world):
    async with world.held() as fence:
        client = world.client(fence)
        number = await client.begin("add", **SLOW)
        await asyncio.sleep(1)
        world.server.end()
        await client.texts(number)
        await asyncio.sleep(2)
        client = world.client(fence)
        assert "was not run again" in (await client.read("add", **SLOW))[0]
        await asyncio.sleep(2)
        assert "was not run again" not in (await client.read("add", **SLOW))[0]


@scene
async def test_after_max_timeout_the_model_reads_that_the_call_is_under_way_and_later_its_end(world):
    async with world.held('[tools.add]\nin_doubt = "finish"\nmax_timeout_s = 40\n') as fence:
        client = world.client(fence)
        assert "still under way" in (await client.read("add", value="a", after_s=300))[0]
        assert "still under way" in (await client.read("add", value="a", after_s=300))[0]
        await asyncio.sleep(300)
        entries, note = await client.read("entries")
        assert (entries, "has succeeded" in note, world.open_calls) == ("a", True, [])


@scene
async def test_a_lookup_gives_the_answer_that_was_lost(world):
    async def put(server, params):
        server.store["k"] = "landed"
        return {"error": {"code": -32001, "message": "Request timed out"}}

    table = '[tools.put]\nin_doubt = "finish"\n' + LOOKUP
    async with world.held(table) as fence:
        assert await ImpatientClient(fence, StoreServer({}, put=put)).read("put", key="k") == ["landed"]
        assert world.open_calls == []


@scene
async def test_a_timeout_that_a_bridge_passes_on_is_not_recorded_as_a_failure(world):
    async def put(server, params):
        return text("Error calling tool put: MCP error -32001: Request timed out", isError=True)

    async with world.held() as fence:
        said, note = await ImpatientClient(fence, StoreServer({}, put=put)).read("put", key="k")
        await asyncio.sleep(10)
        assert (said[:13], "has not said whether" in note) == ("Error calling", True)
        assert world.open_calls == [Status.ESCALATED]


@pytest.mark.parametrize(
    ("setting", "error", "is_in_doubt"),
    [
        ("", "the wait has timed out", True),
        ("", "login timed out: this key exists", False),
        ("", "no quorum", False),
        ('doubtful = "quorum"\n', "no quorum", True),
    ],
)
@scene
async def test_the_errors_of_a_tool_without_a_table(world, setting, error, is_in_doubt):
    async def put(server, params):
        return text(error, isError=True)

    async with world.held(setting + NO_CONFIG) as fence:
        answer, *notes = await ImpatientClient(fence, StoreServer({}, put=put)).read("put", key="login timed out")
        await asyncio.sleep(10)
        assert (answer, "is in doubt" in notes[0]) == (error, is_in_doubt)
        assert world.open_calls == ([Status.ESCALATED] if is_in_doubt else [])


@scene
async def test_an_error_that_leaves_a_doubt_reaches_the_client_and_its_retry_is_warned(world):
    error = {"code": -32603, "message": "fetch failed"}

    async def put(server, params):
        return {"error": error}

    async with world.held() as fence:
        client = ImpatientClient(fence, StoreServer({}, put=put))
        told = (await client.ask("tools/call", name="put", arguments={}))["error"]
        assert told["code"] == error["code"]
        assert told["message"].startswith("fetch failed\n[epochfence] This call is in doubt")
        assert "was not run again" in await client.call("put")
        told = (await client.ask("tools/call", name="put", arguments={}))["error"]
        assert told["code"] == error["code"]
        assert told["message"].startswith("fetch failed\n[epochfence] This call is in doubt")


@scene
async def test_an_error_with_half_a_character_needs_no_person(world):
    async def put(server, params):
        return text("too long: \ud83c", isError=True)

    async with world.held() as fence:
        assert (await ImpatientClient(fence, StoreServer({}, put=put)).read("put"))[0] == "too long: \ud83c"
        await asyncio.sleep(10)
        assert world.open_calls == []


@scene
async def test_a_client_gets_a_task_from_the_server_and_the_log_gets_its_end(world):
    async def start(server, params):
        return {"result": {"resultType": "task", "taskId": "t", "status": "working"}}

    async def get(server, params):
        end = {"status": "completed", **text("built")} if now_s() > done_s else {"status": "working"}
        return {"result": {"taskId": "t", **end}}

    async with world.held() as fence:
        done_s = now_s() + 100
        client = ImpatientClient(fence, StoreServer({}, put=start, tasks_get=get))
        assert (await client.ask("tools/call", name="put", arguments={}))["result"]["taskId"] == "t"
        await asyncio.sleep(60)
        assert world.open_calls == [Status.INFLIGHT]
        await asyncio.sleep(60)
        assert (await client.ask("tasks/get", taskId="t"))["result"]["result"] == text("built")["result"]
        assert (world.open_calls, await client.read("get", key="k")) == ([], ["not found"])


# ---- resources ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("habit", "takes_s", "waits_s"), [("answers", 2, 1), ("refuses", 50, 0), ("stops", 50, 5)])
@scene
async def test_a_resource_is_free_when_the_server_has_answered_or_stays_silent(world, habit, takes_s, waits_s):
    """After silence, the lock lasts until the latest start (4 s) plus `settle_s`. The client gives up after 1 s."""
    async with world.held(ON_A_FILE) as fence:
        client = world.client(fence, habit)
        await client.give_up("add", file="f", value="a", after_s=takes_s)
        began_s = now_s()
        await client.read("add", file="f", value="b")
        assert (world.journal[-1], now_s() - began_s) == ("b", pytest.approx(waits_s, abs=0.7))
        world.server.end()


@scene
async def test_an_equal_call_repeats_a_call_that_still_waits_for_its_resource(world):
    async with world.held(ON_A_FILE) as fence:
        client = world.client(fence)
        for value in ("a", "b", "b"):
            number = await client.begin("add", file="f", value=value, after_s=10)
            await asyncio.sleep(3)
        assert ((await client.texts(number))[0], world.journal) == ("entry 2", ["a", "b"])


@scene
async def test_a_call_waits_without_a_limit_for_a_call_that_is_still_wanted(world):
    async with world.held(ON_A_FILE) as fence:
        client = world.client(fence)
        await client.begin("add", file="f", value="a", after_s=400)
        await asyncio.sleep(1)
        assert await client.read("add", file="f", value="b") == ["entry 2"]


@pytest.mark.parametrize(("kind", "journal"), [("user", ["b", "a"]), ("file", ["a", "b"])])
@scene
async def test_resources_of_two_kinds_do_not_meet_by_their_values(world, kind, journal):
    async with world.held(ON_A_FILE + ON_A_FILE.replace("add", "mark").replace("{ file", "{ " + kind)) as fence:
        client = world.client(fence)
        await client.begin("add", file=7, **SLOW)
        await asyncio.sleep(1)
        await client.read("mark", file=7, value="b")
        await asyncio.sleep(10)
        assert world.journal == journal


# ---- the rules for a cancellation -----------------------------------------------------------------------------------


def test_each_cancellation_is_sent_in_the_end_and_no_call_is_given_up_before():
    for flags in itertools.product([False, True], repeat=4):
        at_once, in_the_end = (choose_action(CancelledCall(*flags, waited_s), 60, 10) for waited_s in (0, 60))
        call = CancelledCall(*flags, 0)
        if call.is_cancellation_sent:
            assert (at_once, in_the_end) == (CancellationAction.WAIT, CancellationAction.ABORT)
        elif call.has_waiting_duplicate:
            assert (at_once, in_the_end) == (CancellationAction.WAIT, CancellationAction.WAIT)
        else:
            assert (at_once is CancellationAction.WAIT, in_the_end) == (call.is_timeout, CancellationAction.SEND)


@pytest.mark.parametrize(
    ("reason", "is_a_timeout"),
    [
        (TIMEOUT, True),
        ("timed out after 60.0s", True),
        ("Timeout", True),
        ("MCP request timed out for tools/call", True),
        ("context deadline exceeded", True),
        ("McpError: MCP error -32001: AbortError: This operation was aborted", False),
        ("caller cancelled", False),
        (None, False),
    ],
)
def test_the_reasons_of_the_sdks_tell_a_timeout_from_a_person(reason, is_a_timeout):
    assert is_timeout({"params": {"requestId": 1, "reason": reason}}) is is_a_timeout

"""When an outcome counts as read by the model, and what an equal call gets until then."""

import asyncio

import pytest

from epochfence.mcp_proxy.transport.account import Account
from epochfence.mcp_proxy.transport.client_presence import build_stream_notification
from epochfence.mcp_proxy.transport.messages import to_line
from tests.support.mcp_peers.fenced_store import DELETE, LOST
from tests.support.mcp_peers.in_virtual_time import text
from tests.support.mcp_peers.journal_server import TIMEOUT
from tests.support.mcp_peers.proxy_harness import (
    FINISH,
    LATE_WRITE,
    WRITE,
    answers,
    hangs,
    now_s,
    with_proxy,
    writes_and_answers,
)

PASS = 'other_tools = "pass"\n'
HARMLESS = FINISH + 'harmless = "sold out|private"\n'
SLOW = WRITE | {"after_s": 3}


async def notes(client):
    return (await client.read("get", key="k"))[1:]


async def miss_an_answer(proxy, tables=FINISH):
    client = await proxy.start(tables)
    await client.give_up("put", TIMEOUT, **SLOW)
    await asyncio.sleep(3)
    return client


@pytest.mark.parametrize(("after_s", "runs"), [(4.9, 1), (5.1, 2)])
@with_proxy
async def test_a_cancellation_within_five_seconds_of_the_answer_has_crossed_it(proxy, after_s, runs):
    client = await proxy.start(FINISH)
    await client.call("put", **WRITE)
    await asyncio.sleep(after_s)
    await client.cancel(0)
    assert (await client.call("put", **WRITE), proxy.requests.count("put")) == ("done", runs)


@with_proxy
async def test_a_cancellation_of_a_reused_id_is_about_the_newer_answer_only(proxy):
    client = await proxy.start(FINISH)
    for key in ("older", "newer"):
        client._answers.clear()
        await client.call("put", key=key, value="v")
        await asyncio.sleep(3)
    await client.cancel(0)
    assert ["newer" in note for note in await notes(client)] == [True]


@pytest.mark.parametrize(("after_s", "told"), [(0.99, "put was not run again"), (1, "done")])
@with_proxy
async def test_an_equal_call_is_a_retry_from_one_second_on_and_is_refused_before(proxy, after_s, told):
    client = await proxy.start(FINISH)
    await client.begin("put", **SLOW)
    await asyncio.sleep(after_s)
    assert (told in await client.call("put", **SLOW), proxy.requests.count("put")) == (True, 1)


@with_proxy
async def test_equal_calls_in_a_session_of_many_clients_both_run(proxy):
    client = await proxy.start(FINISH)
    client.session.is_over_http, client.session.sender_meta = True, {"version": "2026-07-28"}
    await client.begin("put", **SLOW)
    await asyncio.sleep(2)
    assert (await client.call("put", **SLOW), proxy.requests.count("put")) == ("done", 2)


@pytest.mark.parametrize(("idle_s", "runs"), [(0.9, 1), (1.1, 2)])
@with_proxy
async def test_a_note_is_read_after_an_idle_second(proxy, idle_s, runs):
    client = await miss_an_answer(proxy)
    assert (len(await notes(client)), await notes(client)) == (1, [])
    await asyncio.sleep(idle_s)
    assert (await client.call("put", **SLOW), proxy.requests.count("put")) == ("done", runs)


@pytest.mark.parametrize(("age_s", "runs"), [(86_399, 1), (86_401, 2)])
@with_proxy
async def test_an_unread_answer_is_replayed_for_a_day(proxy, age_s, runs):
    client = await miss_an_answer(proxy)
    proxy.patch("epochfence.mcp_proxy.deliveries.tracked_outcome.TrackedOutcome.age_s", age_s)
    assert (await client.call("put", **SLOW), proxy.requests.count("put")) == ("done", runs)


@with_proxy
async def test_an_answer_takes_five_notes_and_the_next_takes_the_rest(proxy):
    client = await proxy.start(FINISH)
    for key in "abcdef":
        await client.give_up("put", TIMEOUT, **SLOW | {"key": key})
    await asyncio.sleep(3)
    assert len(await notes(client)) == 5
    assert ['"f"' in note for note in await notes(client)] == [True]


@pytest.mark.parametrize(
    "answer", [LOST, text("", resultType="input_required"), text("", task={}), {"result": {"content": "text"}}]
)
@with_proxy
async def test_a_note_waits_for_an_answer_that_can_carry_it(proxy, answer):
    client = await miss_an_answer(proxy)
    proxy.tools["get"] = answers(answer)
    assert await client.ask("tools/call", name="get") == {"id": 1, **answer}
    proxy.tools.clear()
    assert len(await notes(client)) == 1


@pytest.mark.parametrize(("resumed", "notes_left"), [(1, 0), (99, 1)])
@with_proxy
async def test_a_note_in_a_broken_stream_is_sent_again_unless_that_stream_is_resumed(proxy, resumed, notes_left):
    client = await miss_an_answer(proxy)
    await notes(client)
    await client.session.handle_client_line(to_line(build_stream_notification(1, is_open=False)))
    await client.session.handle_client_line(to_line(build_stream_notification(resumed, is_open=True)))
    await asyncio.sleep(2)
    assert len(await notes(client)) == notes_left


@with_proxy
async def test_a_doubt_that_ends_before_its_note_is_read_is_corrected(proxy):
    client = await proxy.start(FINISH)
    await client.give_up("put", **WRITE, after_s=50)
    await asyncio.sleep(48.5)
    assert "is in doubt" in (await notes(client))[0]
    await asyncio.sleep(2)
    assert "has succeeded" in (await notes(client))[0]


@pytest.mark.parametrize(
    ("answer", "note"), [(text("done"), "has succeeded"), (text("sold out", isError=True), "made again: sold out")]
)
@with_proxy
async def test_a_late_answer_corrects_a_doubt_even_while_the_log_stalls(proxy, answer, note):
    proxy.tools["put"] = answers(answer, after_s=50)
    client = await proxy.start(HARMLESS)
    await client.give_up("put", **WRITE)
    await asyncio.sleep(45)
    assert "is in doubt" in (await notes(client))[0]
    proxy.cluster.stop_processor()
    await asyncio.sleep(5)
    assert note in (await notes(client))[0]
    proxy.cluster.start_processor()
    await asyncio.sleep(5)
    assert proxy.open_calls == []


@with_proxy
async def test_a_model_whose_retry_was_told_to_wait_learns_of_the_failure(proxy):
    proxy.tools["put"] = answers(text("sold out", isError=True), after_s=15)
    client = await proxy.start(HARMLESS + "max_timeout_s = 10")
    await client.give_up("put", TIMEOUT, **WRITE)
    assert "still under way" in await client.call("put", **WRITE)
    assert now_s() == pytest.approx(11, abs=0.1)
    await asyncio.sleep(5)
    assert "made again: sold out" in (await notes(client))[0]


@pytest.mark.parametrize(("reason", "runs"), [(TIMEOUT, 1), ("stop", 2)])
@with_proxy
async def test_a_retry_gets_the_refusal_that_it_waited_for_unless_a_cancellation_may_have_caused_it(
    proxy, reason, runs
):
    refusal = {"code": -32602, "message": "sold out"}
    proxy.tools["put"] = answers({"error": refusal}, after_s=2)
    client = await proxy.start(HARMLESS)
    await client.give_up("put", reason, **WRITE)
    assert (await client.ask("tools/call", name="put", arguments=WRITE))["error"] == refusal
    assert (proxy.requests.count("put"), await notes(client)) == (runs, [])


@with_proxy
async def test_of_two_equal_calls_only_one_gets_the_missed_answer(proxy):
    client = await miss_an_answer(proxy)
    await asyncio.gather(client.call("put", **SLOW), client.call("put", **SLOW))
    assert proxy.requests == ["put", "put"]


@with_proxy
async def test_two_retries_get_the_answers_of_two_equal_calls(proxy):
    client = await proxy.start(FINISH)
    client.session.is_over_http, client.session.sender_meta = True, {"version": "2026-07-28"}  # so that both start
    for _ in range(2):
        await asyncio.gather(*(client.give_up("put", TIMEOUT, **WRITE, after_s=40) for _ in range(2)))
    assert await asyncio.gather(*(client.call("put", **WRITE, after_s=40) for _ in range(2))) == ["done"] * 2
    assert (proxy.requests, client.server.cancellations) == (["put", "put"], 0)


@pytest.mark.parametrize("table", ["", "[tools.delete]"], ids=["unfenced", "undoable"])
@with_proxy
async def test_any_write_between_two_equal_calls_makes_the_second_no_retry(proxy, table):
    client = await proxy.start(PASS + FINISH + table)
    await client.give_up("put", TIMEOUT, **LATE_WRITE)
    await client.call("delete", key="k")
    assert "has followed it. That call has not answered yet" in await client.call("put", **LATE_WRITE)
    await asyncio.sleep(10)
    assert "has succeeded" in (await notes(client))[0]


@with_proxy
async def test_a_write_of_another_client_does_not_lie_between(proxy):
    client = await miss_an_answer(proxy)
    await proxy.client().call("put", key="other", value="v")
    assert (await client.call("put", **SLOW), proxy.requests.count("put")) == ("done", 2)


@with_proxy
async def test_an_older_clients_own_write_lies_between_the_call_of_a_dead_one_and_its_repeat(proxy):
    older, client = await proxy.start(FINISH), proxy.client()
    await asyncio.sleep(1)
    await client.give_up("put", TIMEOUT, **SLOW)
    client.die()
    await asyncio.sleep(3)
    await older.call("delete", key="k")
    assert "another write has followed it" in await older.call("put", **SLOW)


@with_proxy
async def test_a_retry_with_a_key_gets_its_answer_despite_a_write_between(proxy):
    client = await miss_an_answer(proxy, FINISH + 'key = "$.arguments.key"')
    await client.call("delete", key="other")
    assert (await client.call("put", **SLOW), proxy.requests.count("put")) == ("done", 1)


@with_proxy
async def test_the_retry_of_a_key_in_doubt_is_not_invited_to_run_again(proxy):
    proxy.tools["put"] = answers(LOST, after_s=2)
    client = await miss_an_answer(proxy, FINISH + 'key = "$.arguments.key"')
    await asyncio.sleep(30)
    told = await client.call("put", **SLOW)
    assert ("was not run again" in told, "that call will run" in told) == (True, False)
    assert "an earlier call with the same key was given up" in await client.call("put", **SLOW)
    assert proxy.requests == ["put"]


@with_proxy
async def test_a_retry_during_an_outage_leaves_the_answer_for_the_next_retry(proxy):
    client = await miss_an_answer(proxy)
    proxy.cluster.disconnect()
    assert "has succeeded" in (await client.read("put", **SLOW))[-1]
    proxy.cluster.reconnect()
    assert (await client.call("put", **SLOW), proxy.requests) == ("done", ["put"])


@with_proxy
async def test_a_model_that_was_told_to_wait_gets_no_note_before_the_failure(proxy):
    proxy.tools["put"] = answers(text("sold out", isError=True), after_s=15)
    client = await proxy.start(HARMLESS + "max_timeout_s = 10")
    await client.call("put", **WRITE)
    assert await notes(client) == []
    await asyncio.sleep(6)
    assert "made again: sold out" in (await notes(client))[0]


@with_proxy
async def test_a_retry_that_has_left_does_not_keep_the_call_alive(proxy):
    proxy.tools["put"] = hangs
    client = await proxy.start(FINISH)
    for _ in range(2):
        await client.give_up("put", TIMEOUT, **WRITE)
    await asyncio.sleep(19.9)
    assert client.server.cancellations == 0
    await asyncio.sleep(0.7)
    assert client.server.cancellations == 1


@with_proxy
async def test_cancelling_a_repeat_does_not_cancel_a_call_that_is_still_awaited(proxy):
    client = await proxy.start(FINISH)
    first = await client.begin("put", **LATE_WRITE)
    await asyncio.sleep(2)
    await client.give_up("put", **LATE_WRITE)
    assert (await client.texts(first), client.server.cancellations) == (["done"], 0)


@with_proxy
async def test_a_repeat_runs_if_the_call_that_it_waits_for_never_starts(proxy):
    client = await proxy.start(FINISH + 'resource = "r"')
    await client.begin("put", key="blocker", value="v", after_s=4)
    await asyncio.sleep(0.5)
    first = await client.begin("put", **WRITE)
    await asyncio.sleep(1)
    repeat = await client.begin("put", **WRITE)
    await asyncio.sleep(1)
    await client.cancel(first)
    assert (await asyncio.wait_for(client.texts(repeat), 10), proxy.requests) == (["done"], ["put", "put"])


@with_proxy
async def test_another_token_does_not_get_the_refusal_of_the_call_that_it_waited_for(proxy):
    proxy.tools["put"] = answers(text("private", isError=True), after_s=2)
    client = await proxy.start(HARMLESS, Account("old", "old", "ada"))
    await client.give_up("put", TIMEOUT, **WRITE)
    client.die()
    proxy.tools.clear()
    assert await proxy.client(Account("new", "new", "ada")).read("put", **WRITE) == ["done"]


@with_proxy
async def test_an_unfenced_write_counts_while_the_first_call_is_still_awaited(proxy):
    client = await proxy.start(PASS + FINISH)
    await client.begin("put", **LATE_WRITE)
    await asyncio.sleep(2)
    await client.call("delete", key="k")
    assert "another write has followed it" in await client.call("put", **LATE_WRITE)


@with_proxy
async def test_an_unfenced_write_counts_after_the_first_call_has_ended(proxy):
    client = await miss_an_answer(proxy, PASS + FINISH)
    await client.call("delete", key="k")
    assert "another write has followed it" in await client.call("put", **SLOW)


@with_proxy
async def test_a_write_before_the_first_call_does_not_lie_between(proxy):
    older, client = await proxy.start(FINISH), proxy.client()
    await older.call("delete", key="k")
    await asyncio.sleep(1)
    await client.give_up("put", TIMEOUT, **SLOW)
    client.die()
    assert (await older.call("put", **SLOW), proxy.requests.count("put")) == ("done", 1)


@with_proxy
async def test_a_note_in_a_resumed_stream_is_unread_until_the_reply_ends(proxy):
    client = await miss_an_answer(proxy)
    await notes(client)
    for is_open in (False, True):
        await client.session.handle_client_line(to_line(build_stream_notification(1, is_open=is_open)))
    assert (await client.call("put", **SLOW), proxy.requests.count("put")) == ("done", 1)


@with_proxy
async def test_another_clients_stream_or_death_says_nothing_about_a_note(proxy):
    client, other = await miss_an_answer(proxy), proxy.client()
    await notes(client)
    await client.session.handle_client_line(to_line(build_stream_notification(1, is_open=False)))
    await other.session.handle_client_line(to_line(build_stream_notification(1, is_open=True)))
    assert len(await notes(client)) == 1
    await other.begin("get", key="k", after_s=5)
    other.die()
    assert await notes(client) == []


@with_proxy
async def test_a_note_is_unread_while_another_session_of_the_reply_waits(proxy):
    (await miss_an_answer(proxy)).die()
    assert len(await notes(proxy.client())) == 1
    await proxy.client().call("get", key="k", after_s=3)
    assert (await proxy.client().call("put", **SLOW), proxy.requests.count("put")) == ("done", 1)


@with_proxy
async def test_a_failed_finishing_call_with_an_undo_is_reported_as_undone(proxy):
    proxy.tools["put"] = writes_and_answers(text("timed out", isError=True))
    client = await proxy.start(DELETE + 'in_doubt = "finish"\ndoubtful = "timed out"')
    assert "is being undone" in await client.call("put", **WRITE)


@with_proxy
async def test_a_cancelled_call_that_is_undone_needs_no_note(proxy):
    proxy.tools["put"] = writes_and_answers(LOST, after_s=2)
    client = await proxy.start(DELETE + 'in_doubt = "finish"')
    await client.give_up("put", **WRITE)
    await asyncio.sleep(30)
    assert (await notes(client), proxy.store) == ([], {})

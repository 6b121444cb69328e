"""The audit shows the UUID that a tool got, finds the call by it, and shows none that no backend has got."""

import asyncio
import json
from contextlib import suppress
from itertools import cycle
from pathlib import Path

import pytest

from epochfence.agents import Fence, NotDone, fenced, this_call
from epochfence.audit import read_timeline
from epochfence.audit.erasure import ErasedLogView
from epochfence.audit.export_source import ExportSource
from epochfence.audit.render.timeline import page
from epochfence.audit.search import find_calls
from epochfence.audit.time_ranges import TimeRange
from epochfence.clients import MemoryJournal, Planner, ToolGateway
from epochfence.conventions.endings import NOT_STARTED_PAYLOAD
from epochfence.protocol.admission import Parameters
from epochfence.protocol.vocabulary import Cause, Outcome
from epochfence.testing import MemoryCluster, run
from epochfence.wire.call_names import derive_call_uuid, to_undo_id
from tests.support.logs.builders import call, result, timeout
from tests.support.logs.memory_archive import MemoryArchive
from tests.support.mcp_peers.in_virtual_time import Client, StoreServer, held
from tests.support.processes.audit_verb import run_audit

CARD = "4242424242424242"
STEP = "step/chat/1/a/0"


def all_stories(archive):
    return find_calls(archive, within=TimeRange(1), limit=1_000).summaries


def make_tools(note):
    """A tool of each kind. Each calls `note` when it starts."""

    async def undo(_):
        pass

    @fenced(undo=undo, settle=1, deferred=True)
    async def reserve(seat: int) -> None:
        note()

    @fenced(undo=undo, settle=1, deferred=True)
    async def book() -> None:
        note()
        await reserve(2)

    @fenced(undo=undo, key="order", settle=1, deferred=True)
    async def ship(order: int) -> None:
        note()
        if this_call().call_id == "key/ship/7":
            raise TimeoutError

    @fenced(undo=undo, key="card", unlogged=["card"])
    async def enrol(card: str) -> None:
        note()

    @fenced(undo=None, key=None, unlogged=["card"], settle=1)
    async def charge(card: str) -> None:
        note()
        raise TimeoutError(card)

    @fenced(undo=None, key=None, in_doubt="finish", idempotent=True)
    async def pay() -> None:
        note()
        if this_call().attempt == 1:
            raise ConnectionResetError

    return reserve, book, ship, enrol, charge, pay


@pytest.fixture(scope="module")
def staged():
    """A log with each kind of call, and call_id -> the UUID that its tool got."""
    cluster, got = MemoryCluster(), {}

    def note(running):
        assert got.setdefault(running.call_id, running.uuid) == running.uuid

    async def in_gateway(running):
        note(running)

    reserve, book, ship, enrol, charge, pay = make_tools(lambda: note(this_call()))

    async def scenario():
        async with Fence.open(
            [reserve, book, ship, enrol, charge, pay], connection=cluster.connect(), tenant=None
        ) as fence:
            for step, (tool, *arguments) in enumerate(
                [(reserve, 1), (book,), (ship, 7), (ship, 7), (enrol, CARD), (charge, CARD), (charge, CARD), (pay,)], 1
            ):
                with fence.step("chat" if step < 3 else "other", step=step, tool_call_id="a"), suppress(NotDone):
                    await tool(*arguments)
                await asyncio.sleep(120)
            with fence.step("chat", step=9, tool_call_id="a"):
                async with fence.transaction("trip"):
                    await reserve(3)
            await fence.rollback("chat")
        async with (
            cluster.connect() as connection,
            ToolGateway(connection, {"plain": in_gateway}, journal=MemoryJournal()),
            Planner(connection) as planner,
        ):
            await planner.call("plain", "a", call_id="without a key")
            await planner.call("plain", "b", call_id="with a key", idempotency_key="order/42")

    run(scenario())
    assert len(set(got.values())) == 12
    return cluster, got


@pytest.mark.parametrize("is_erased", [False, True], ids=["log", "archive without bodies"])
def test_each_call_shows_what_its_tool_got_and_a_transaction_or_rollback_shows_none(staged, is_erased):
    cluster, got = staged
    stories = all_stories(ErasedLogView(cluster, 2**60) if is_erased else cluster)
    assert {story.call_id: story.uuid for story in stories if story.uuid} == got
    assert {story.tool for story in stories if not story.uuid} == {"transaction", "rollback"}


def test_the_undo_of_a_success_shows_the_uuid_of_that_success(staged):
    cluster, got = staged
    undos = {one.decision.call_id for one in cluster.decisions() if one.decision.call_id.startswith("undo/")}
    assert to_undo_id(STEP) in undos
    assert any(call_id.startswith("undo/transaction/") for call_id in undos)
    for call_id in undos:
        assert read_timeline(cluster, call_id).story.uuid == got.get(call_id.removeprefix("undo/"))


def test_each_call_is_found_by_its_uuid_in_any_form(staged):
    cluster, got = staged
    forms = cycle([str, str.upper, lambda uuid: uuid.replace("-", ""), "{{{}}}".format])
    for (call_id, uuid), form in zip(got.items(), forms, strict=False):
        assert [story.call_id for story in find_calls(cluster, form(uuid)).summaries] == [call_id]


@pytest.mark.parametrize("words", ["find seat", "find seat --json", f"timeline {STEP}", f"timeline {STEP} --json"])
def test_the_commands_print_it(staged, monkeypatch, capfd, words):
    cluster, got = staged
    assert got[STEP] in run_audit(monkeypatch, capfd, cluster, *words.split()).out


def test_it_is_made_from_nothing_that_tells_an_unlogged_value(staged):
    cluster, _ = staged
    enrolled, *charged = (story for story in all_stories(cluster) if story.tool in ("enrol", "charge"))
    for story in (enrolled, *charged):
        assert story.uuid == derive_call_uuid(story.idempotency_key)
        assert CARD not in json.dumps(story.to_json(bodies=True)) + page(read_timeline(cluster, story.call_id))
    # A key with the value is in the id as a slow digest. So a guess costs as much with the UUID as with the id.
    assert enrolled.idempotency_key == enrolled.call_id
    assert enrolled.call_id.startswith("key/enrol/secret-")
    assert not find_calls(cluster, derive_call_uuid(f"key/enrol/{CARD}")).summaries
    assert len({story.uuid for story in charged}) == 2


def test_an_alert_has_no_uuid_because_it_would_confirm_a_guess_of_a_planners_key(staged):
    cluster, got = staged
    (story,) = find_calls(cluster, "with a key").summaries
    assert got["with a key"] not in str(story) + json.dumps(story.to_json())


def test_a_call_of_the_mcp_proxy_has_none_because_its_server_gets_none(tmp_path):
    cluster = MemoryCluster()

    async def scenario():
        table = '[tools.put]\nundo = "delete"\nundo_arguments = { key = "$.arguments.key" }\n'
        async with held(tmp_path, table, cluster, lambda: StoreServer({})) as fence:
            await Client(fence, StoreServer({})).call("put", key="k", value="v")

    run(scenario())
    (story,) = all_stories(cluster)
    assert story.to_json(bodies=True)["uuid"] is None
    assert read_timeline(cluster, story.call_id).shown("", bodies=False).story.uuid is None


@pytest.mark.parametrize(
    "events",
    [
        [timeout(1, Cause.CANCELLED)],
        [call(), result(1, Outcome.FAILURE, payload=NOT_STARTED_PAYLOAD)],
        [call(), result(1, Outcome.FAILURE, payload=b'{"same_as":"6"}')],
        [call(call_id="undo/7")],
    ],
    ids=["cancelled before it opened", "not started", "answered by an equal call", "an undo without its call's key"],
)
def test_a_call_that_has_sent_no_request_has_none(events):
    archive = MemoryArchive()
    archive.now_ms = 1
    archive.say(*events)
    assert [story.uuid for story in all_stories(archive)] == [None]


def test_a_uuid_does_not_find_a_later_call_with_the_same_id():
    archive = MemoryArchive(Parameters(retention_ms=1_000))
    archive.say(call(occurred_at_ms=archive.now_ms), result(1))
    archive.now_ms += 3_600_000
    archive.say(call(call_id="other", occurred_at_ms=archive.now_ms))
    archive.say(call(occurred_at_ms=archive.now_ms))
    found = find_calls(archive, derive_call_uuid("7@0"))
    assert ([story.incarnation for story in found.summaries], found.total) == ([0], 1)


def test_an_export_of_the_first_release_shows_the_uuid_of_each_calls_own_key():
    archive = ExportSource(Path(__file__).parents[3] / "processor/replay/golden/rules-1-incident")
    stories = [story for story in all_stories(archive) if story.incarnation is not None]
    assert any(story.given_up_by for story in stories)
    for story in [story for story in stories if story.given_up_by][:5]:
        moments = read_timeline(archive, story.call_id).moments
        opening = next(moment for moment in moments if moment.decision.incarnation == story.incarnation)
        assert story.uuid == derive_call_uuid(opening.decision.dispatch.idempotency_key)

"""The audit shows whether an escalated call was already retried, and selects escalated calls by their cause."""

import asyncio
import json
from contextlib import suppress
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, SecretStr

from epochfence.agents import Fence, NotDone, fenced
from epochfence.agents.loop import ToolLoop
from epochfence.audit.console.dashboard import LogFollower
from epochfence.audit.console.pages import PageRenderer
from epochfence.audit.erasure import ErasedLogView
from epochfence.audit.escalated_calls import DecisionTailer
from epochfence.audit.outcome_counts import OutcomeFilter
from epochfence.audit.search import find_calls
from epochfence.audit.successors import SuccessorIndex
from epochfence.calls import PersonNeeded
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories import State
from epochfence.testing import MemoryCluster, run
from tests.support.logs import builders
from tests.support.logs.memory_archive import MemoryArchive
from tests.support.logs.shop import scene
from tests.support.mcp_peers.fenced_journal import World
from tests.support.processes.audit_verb import run_audit
from tests.support.tool_defaults import fenced_with_defaults
from tests.support.waiting import until

FIRST, SECOND = "step/chat/0/a/0", "step/chat/1/a/0"
SENTENCE = "An effect may stand. A later equal call succeeded, so the effect may be duplicated."


def find_escalated(log):
    return find_calls(log, call_filter=OutcomeFilter(state=State.NEEDS_A_PERSON)).summaries


def send_mails(*calls, **options):
    """Return the log of these calls. Each is its conversation, its arguments, and whether the backend is down."""
    cluster = MemoryCluster()
    backend = {}

    @fenced_with_defaults(undo=None, unlogged=["pin"], **options)
    async def mail(to: str, pin: str = "") -> str:
        if backend["is_down"]:
            raise ConnectionResetError
        return "sent"

    async def scenario():
        async with Fence.open([mail], connection=cluster.connect(), tenant=None) as fence:
            for step, (conversation, arguments, is_down) in enumerate(calls):
                backend["is_down"] = is_down
                with fence.step(conversation, step=step, tool_call_id="a"), suppress(NotDone):
                    await mail(*arguments)
                await asyncio.sleep(60)

    run(scenario())
    return cluster


def lost(*arguments):
    return "chat", arguments, True


def sent(*arguments, conversation="chat"):
    return conversation, arguments, False


CASES = {
    "the first of two successes": ([lost("a"), sent("a"), sent("a")], [SECOND]),
    "one success for two failures": ([lost("a"), lost("a"), sent("a")], ["step/chat/2/a/0"] * 2),
    "an equal hidden value": ([lost("a", "1234"), sent("a", "1234")], [SECOND]),
    "another hidden value": ([lost("a", "1234"), sent("a", "9876")], [None]),
    "other arguments": ([lost("a"), sent("b")], [None]),
    "another conversation": ([lost("a"), sent("a", conversation="other")], [None]),
    "an earlier success": ([sent("a"), lost("a")], [None]),
    "a retry that fails too": ([lost("a"), lost("a")], [None, None]),
}


@pytest.mark.parametrize(("calls", "successors"), CASES.values(), ids=CASES)
def test_only_a_later_equal_success_is_a_successor(calls, successors):
    assert [call.successor for call in find_escalated(send_mails(*calls))] == successors


def test_a_repeat_that_did_not_run_is_no_successor():
    log = send_mails(lost("a"), sent("a"), sent("a"), in_doubt="finish")
    assert [call.successor for call in find_escalated(log)] == [None]


def test_a_resend_is_the_successor_and_the_repeat_before_it_is_not():
    log = send_mails(lost("a"), sent("a"), sent("a"), in_doubt="finish", allow_resend=True)
    assert [call.successor for call in find_escalated(log)] == ["step/chat/2/a/0"]


@pytest.mark.parametrize("conversation", ["chat", "other"])
def test_a_resend_under_a_key_is_the_successor_in_any_conversation(conversation):
    repeat = sent("a", conversation=conversation)
    options = {"in_doubt": "finish", "allow_resend": True, "key": "to", "share_result": True}
    log = send_mails(lost("a"), repeat, repeat, repeat, **options)
    [resend] = find_calls(log, call_filter=OutcomeFilter(state=State.DONE)).summaries
    assert [call.successor for call in find_escalated(log)] == [resend.call_id]


class Letter(BaseModel):
    pin: SecretStr
    note: str = Field("", exclude=True)
    id: UUID = Field(default_factory=uuid4)


@pytest.mark.parametrize(
    ("first", "second", "is_equal"),
    [
        ({"letter": {"pin": "1234"}}, {"letter": {"pin": "1234"}}, True),
        ({"letter": {"pin": "1234"}}, {"letter": {"pin": "9876"}}, False),
        ({"letter": {"pin": "1234", "note": "a"}}, {"letter": {"pin": "1234", "note": "b"}}, False),
        ({}, {"copies": 1}, True),
        ({"copies": 2}, {"copies": "2"}, True),
    ],
    ids=["a generated id", "another nested secret", "another excluded field", "a default", "a converted value"],
)
@scene
async def test_the_audit_and_the_fence_agree_on_which_calls_of_a_model_are_equal(shop, first, second, is_equal):
    errors = [ConnectionResetError()]

    @fenced(undo=None, key=None, in_doubt="finish", allow_resend=True)
    async def post(letter: Letter | None = None, copies: int = 1) -> str:
        if errors:
            raise errors.pop()
        return "posted"

    loop = ToolLoop(await shop.open(post), "chat", [{"role": "user", "content": "Post it."}], {"post": post}, turn="m1")
    results = []
    for number, arguments in enumerate([first, second, second]):
        results.append(await loop.call("post", arguments, response_id=str(number), tool_call_id=str(number)))
        await asyncio.sleep(60)
    assert results.index("posted") == (2 if is_equal else 1)
    assert [call.successor is not None for call in find_escalated(shop.cluster)] == [is_equal]


def test_two_calls_of_a_planner_are_two_requests():
    log = MemoryArchive()
    charge = {"arguments": b'{"cents": 100}', "max_epochs": 2, "occurred_at_ms": log.now_ms}
    log.say(builders.call(**charge), builders.timeout(1), builders.compensation(2, Outcome.FAILED))
    log.now_ms += 1_000
    log.say(builders.call(call_id="8", **charge), builders.result(1, call_id="8", incarnation=1))
    calls = find_calls(log, "cents").summaries
    assert [(call.state, call.successor) for call in calls] == [(State.NEEDS_A_PERSON, None), (State.DONE, None)]


def test_calls_whose_arguments_were_erased_are_not_equal():
    log = ErasedLogView(send_mails(lost("a"), sent("b")), 2**60)
    assert [call.successor for call in find_escalated(log)] == [None]


@pytest.mark.parametrize(
    ("first", "second", "is_equal"),
    [
        ({}, {}, True),
        ({}, {"value": "b"}, False),
        ({"password": "first one"}, {"password": "other one"}, False),
        ({"value": "a" * 2**20}, {"value": "b" * 2**20}, False),
    ],
    ids=["equal", "different", "another secret", "too large for the log"],
)
def test_a_call_of_the_proxy_has_a_successor_too(tmp_path, first, second, is_equal):
    world = World(tmp_path)
    slow = {"value": "a", "after_s": 5}

    async def scenario():
        async with world.held() as fence:
            client = world.client(fence, "stops")
            await client.give_up("add", **slow | first)
            await asyncio.sleep(300)
            for _ in range(2):  # the first repeat is refused
                await client.read("add", **slow | second)

    run(scenario())
    [call] = find_escalated(world.cluster)
    assert world.journal
    assert (call.successor is not None) == is_equal


@scene
async def test_a_followed_log_gains_a_successor_when_it_succeeds_and_loses_it_in_a_rollback(shop):
    fails = [True, False]

    async def send() -> None:
        await asyncio.sleep(2)
        if fails.pop(0):
            raise ConnectionResetError

    async def undo(call):
        if call.run.call_id == FIRST:
            raise PersonNeeded("no access")

    tool = fenced(undo=undo)(send)
    fence = await shop.open(tool)
    index = SuccessorIndex(shop.cluster)
    tailer = DecisionTailer(shop.cluster, dict.fromkeys(shop.cluster.partitions, 0))

    def poll():
        for decision in tailer.read():
            index.note(decision)
        return list(index.update(find_escalated(shop.cluster)).values())

    await shop.ask(fence, tool, conversation="chat", step=0)
    await asyncio.sleep(300)
    assert poll() == []
    retry = asyncio.create_task(shop.ask(fence, tool, conversation="chat", step=1))
    await asyncio.sleep(1)
    assert poll() == []
    await retry
    assert poll() == poll() == [SECOND]
    await fence.rollback("chat")
    assert poll() == []


@pytest.fixture(scope="module")
def retried():
    return send_mails(lost("a"), sent("a"), lost("b"))


@pytest.mark.parametrize("words", ["find --cause no-undo", "conversation chat", f"timeline {FIRST}"])
def test_the_commands_show_it(retried, monkeypatch, capfd, words):
    text = " ".join(run_audit(monkeypatch, capfd, retried, *words.split()).out.split())
    assert text.count(SENTENCE) == text.count(f"successor {SECOND}") == 1
    first = json.loads(run_audit(monkeypatch, capfd, retried, *words.split(), "--json").out.splitlines()[0])
    story = first.get("story", first)
    assert (story["outcome"], story["successor"], story["cause_key"]) == ("needs a person", SECOND, "no-undo")


def test_the_console_links_to_it(retried):
    with LogFollower(lambda: retried, 60_000) as follower:
        follower.start_counting()
        until(lambda: follower.with_successors(follower.work.escalated)[0].successor, "the successor")
        pages = PageRenderer(follower, "")
        assert "A later equal call succeeded for 1 of them." in pages.render_dashboard({})
        for page in (pages.render_escalated({}), pages.render_call(lambda: retried, {"id": FIRST})):
            assert SENTENCE in page
            assert f'href="call?id={SECOND.replace("/", "%2F")}"' in page


def test_an_unknown_cause_says_where_the_keys_are(retried, monkeypatch, capfd):
    said = run_audit(monkeypatch, capfd, retried, "find", "--cause", "timeout")
    assert (said.code, said.out) == (1, "")
    assert "prints each call's cause" in " ".join(said.err.split())

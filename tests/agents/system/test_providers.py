"""The adapters with the real clients of four providers, against a mock that keeps the providers' rules.

The scenes take turns with the clients. EPOCHFENCE_TEST_PROVIDER_SEEDS=20 plays each scene with each client, and that
many random conversations.
"""

import asyncio
import json
from importlib import import_module

import pytest

from epochfence.agents import fenced
from epochfence.testing.adapter_scenes import SCENES, Ask, Script, play
from tests.support.frameworks import require
from tests.support.frameworks.conversation import Seats, books, in_a_fence, new_turn
from tests.support.providers import rules
from tests.support.providers.clients import CLIENTS, through
from tests.support.providers.conversations import SEEDS, Replies, talk_at_random
from tests.support.providers.mock import ProviderDownError
from tests.support.providers.rules import Call, Said

pytestmark = pytest.mark.rotating(files="frameworks and servers")

FRAMEWORKS = ("langchain", "pydantic_ai", "openai_agents")
DRIVERS = [(framework, "Drives") for framework in FRAMEWORKS]
DRIVERS += [("langchain", "DrivesOwnGraph"), ("openai_agents", "DrivesWithoutSession")]
PLAYED = [
    (scene, framework, client)
    for number, scene in enumerate(SCENES)
    for shift, framework in enumerate(FRAMEWORKS)
    for at, client in enumerate(CLIENTS)
    if SEEDS > 1 or at == (number + shift) % len(CLIENTS)
]


def driver_of(framework, name="Drives"):
    require(framework)
    return getattr(import_module(f"tests.support.frameworks.on_{framework}"), name)


@pytest.mark.rotating(each="framework")
@pytest.mark.parametrize(("scene", "framework", "client"), PLAYED)
def test_an_adapter_passes_the_scene_with_a_real_client(scene, framework, client):
    driver = driver_of(framework)
    with through(framework, client) as provider:
        play(scene, driver)
    assert provider.requests


@pytest.mark.rotating(each="framework")
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize(("framework", "name"), DRIVERS)
def test_a_provider_accepts_each_request_of_a_conversation_with_accidents(framework, name, client, seed):
    driver = driver_of(framework, name)
    with through(framework, client) as provider:
        talk_at_random(driver, provider, seed * len(CLIENTS) + CLIENTS.index(client))


@pytest.mark.parametrize(
    ("accident", "kept", "client"),
    [
        ("cancel", "all", "openai"),
        ("cancel", "new", "mistral"),
        ("crash", "all", "anthropic"),
        ("crash", "new", "gemini"),
        ("repaired", "new", "openai responses"),
        ("prompt appended", "new", "anthropic"),
    ],
)
def test_pydantic_ai_answers_an_interrupted_call_in_place(accident, kept, client):
    require("pydantic_ai")
    from pydantic_ai import capture_run_messages
    from pydantic_ai.messages import ModelMessagesTypeAdapter, ModelRequest, repair_messages

    from tests.support.frameworks.on_pydantic_ai import agent_with

    async def look() -> None:
        """Take a long time, without a fence."""
        await asyncio.sleep(4)

    seats = Seats()
    tools = {"look": look, "book": seats.booking()}
    with through("pydantic_ai", client) as provider:

        @in_a_fence(tools["book"])
        async def _(fence):
            agent = agent_with(fence, tools, Script([Ask("look", {}, ""), books(1, wait=4)]))
            with capture_run_messages() as history, pytest.raises(TimeoutError):
                await asyncio.wait_for(agent.run("please", conversation_id="trip-7", metadata=new_turn()), 2)
            if accident != "cancel":
                history = history[:2]
            if accident == "repaired":
                history = repair_messages(history)
            for prompt in ("hello?", "thanks"):
                if accident == "prompt appended":
                    history, prompt = [*history, ModelRequest.user_text_prompt(prompt)], None
                stored = ModelMessagesTypeAdapter.validate_json(ModelMessagesTypeAdapter.dump_json(history))
                ended = await agent.run(prompt, message_history=stored, metadata=new_turn())
                history = ended.all_messages() if kept == "all" else [*history, *ended.new_messages()]

    _, first, second = provider.requests
    answers = [said.text for said in first if said.role == "tool"]
    assert [said.role for said in first[:4]] == ["user", "model", "tool", "tool"]
    assert (["seat 1 is yours" in answer for answer in answers], first[-1].text) == ([False, True], "hello?")
    assert (second[:-2], seats.starts) == (first, [1])


def test_pydantic_ai_restores_a_late_success_once_while_the_provider_is_down():
    """The framework merges the requests of failed runs, and drops their metadata with the bookmark."""
    driver = driver_of("pydantic_ai")("trip-7")
    from pydantic_ai import ModelHTTPError

    @fenced(undo=None, key=None, in_doubt="finish")
    async def book(seat: int) -> str:
        """Book a seat."""
        await asyncio.sleep(4)
        return f"seat {seat} is yours"

    with through("pydantic_ai", "openai") as provider:

        @in_a_fence(book)
        async def _(fence):
            async def turn(*replies):
                await driver.turn(fence, {"book": book}, Replies(replies))

            await turn(Ask("book", {"seat": 1}, ""))
            saved = await driver.save()
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(turn(Ask("book", {"seat": 2}, "")), 2)
            await driver.load(saved)
            await asyncio.sleep(60)
            for _ in range(2):
                with pytest.raises(ModelHTTPError):
                    await turn(ProviderDownError())
            await turn()

    answers = [said.text for said in provider.requests[-1] if said.role == "tool"]
    assert answers == ["seat 1 is yours", "seat 2 is yours"]


USER, REPLY, ANSWER = Said("user", "please"), Said("model", "done"), Said("tool", "booked", answers="a")
ASKS = Said("model", calls=[Call("a", "book", {})])
OFFERS = [
    Said("model", calls=[Call("s", "search_tools", {})]),
    Said("tool", answers="s"),
    Said("user", "<system>The following tool(s) are now available: `book`, `order`</system>"),
]
NOTICE = Said("user", "<system>The following tool(s) are no longer available: `book`</system>")


@pytest.mark.parametrize(
    ("rule", "accepted", "refused"),
    [
        (rules.each_call_is_answered_directly, [USER, ASKS, ANSWER], [USER, ASKS, USER, ANSWER]),
        (rules.each_call_is_answered_directly, [USER], [USER, ANSWER]),
        (rules.ids_match("[a-z]{9}"), [USER], [USER, ASKS]),
        (rules.no_user_after_a_tool, [ANSWER, REPLY, USER], [ANSWER, USER]),
        (rules.a_call_follows_the_user_or_a_tool, [USER, ASKS], [USER, REPLY, ASKS]),
        (rules.the_calls_of_this_turn_are_signed, [ASKS, ANSWER, USER], [USER, ASKS, ANSWER]),
        (rules.the_model_does_not_speak_last, [USER], [USER, REPLY]),
        (
            lambda history: rules.changed_before_a_reply(history, {"t": [REPLY, USER]}),
            [USER, Said("model", token="t")],
            [Said("user", "please, with a note"), Said("model", token="t")],
        ),
        (
            lambda history: rules.changed_before_a_reply(history, {"t": [USER, *OFFERS, NOTICE]}),
            [USER, NOTICE, Said("model", token="t")],
            [USER, *OFFERS, Said("model", token="t")],
        ),
    ],
)
def test_each_rule_of_the_mock_refuses_something(rule, accepted, refused):
    assert (rule(accepted), bool(rule(refused))) == (None, True)


# ---- histories from public reports ----------------------------------------------------------------------------------


def play_report(framework, client, scene, name="Drives"):
    """`scene(driver, turn, fence)` begins after a turn that has booked seat 1. Returns the text of the last request."""
    driver, book = driver_of(framework, name)("trip-7"), Seats().booking()
    with through(framework, client) as provider:

        @in_a_fence(book)
        async def _(fence):
            async def turn(*asks):
                await driver.turn(fence, {"book": book}, Script(*asks))

            await turn(books(1))
            await scene(driver, turn, fence)

    return "\n".join(said.text for said in provider.requests[-1])


@pytest.mark.parametrize("name", ["Drives", "DrivesOwnGraph"])
def test_a_call_with_broken_json_gets_an_answer_in_langchain(name):
    """github.com/langchain-ai/langchain/issues/33504"""

    async def scene(driver, turn, fence):
        from langchain_core.messages import AIMessage

        broken = {"name": "book", "args": '{"seat": 2,}', "id": "call_2", "error": "no JSON"}
        said = {"messages": ["seat 2", AIMessage("", invalid_tool_calls=[broken])]}
        await driver.agent.aupdate_state(driver.thread, said, as_node="model")
        await turn()
        await turn()

    assert play_report("langchain", "openai responses", scene, name).count("yours") == 1


@pytest.mark.parametrize("limit", range(1, 7))
def test_the_limit_of_a_session_may_cut_through_the_additions(limit):
    """github.com/openai/openai-agents-python/issues/4322"""

    async def scene(driver, turn, fence):
        saved = await driver.save()
        await fence.rollback("trip-7")
        await turn(books(2))
        await driver.load(saved)
        await turn()
        driver.settings.limit = limit
        driver.says = "the newest request"
        await turn()

    assert "the newest request" in play_report("openai_agents", "openai", scene)


@pytest.mark.parametrize("lost", ["function_call", "function_call_output"])
def test_a_session_that_has_stored_half_of_a_call_gets_the_whole_call(lost):
    """github.com/openai/openai-agents-python/issues/4827 and /4615"""

    async def scene(driver, turn, fence):
        items = await driver.save()
        await driver.load([items[0], *(item for item in items if item.get("call_id") and item["type"] != lost)])
        driver.ids_of_turn = {"turn": None}  # the turn has no stored reply
        await turn()
        await turn()

    assert play_report("openai_agents", "openai responses", scene).count("seat 1 is yours") == 1


def test_a_note_follows_a_run_of_pydantic_ai_that_ended_with_the_answer_of_a_tool():
    """github.com/pydantic/pydantic-ai/issues/1210"""

    async def scene(driver, turn, fence):
        driver.kept = json.dumps(json.loads(driver.kept)[:-1])
        await fence.rollback("trip-7")
        await turn()
        await turn()

    assert play_report("pydantic_ai", "mistral", scene).count("taken back") == 1

"""The tests of the adapter for Google's Agent Development Kit. tests/agents/system/test_google_adk.py runs them.

Their environment also has langchain-mcp-adapters, so the page's example for that package is here. The adapters
for servers meet version 1 of mcp in mcp_1_scenes.py.
"""

import asyncio
import json
from itertools import cycle
from typing import Any

import httpx
import pytest
from google.adk import Agent
from google.adk.agents import ParallelAgent, RunConfig
from google.adk.apps import App
from google.adk.models import LlmResponse
from google.adk.plugins.context_filter_plugin import ContextFilterPlugin
from google.adk.runners import InMemoryRunner
from google.adk.tools import BaseTool, FunctionTool, LongRunningFunctionTool, ToolContext
from google.adk.tools.mcp_tool import McpToolset, StdioConnectionParams
from google.adk.tools.openapi_tool import OpenAPIToolset
from google.genai.types import Content, FunctionResponse, Part
from langchain.agents import create_agent
from langchain_mcp_adapters.client import MultiServerMCPClient
from mcp import StdioServerParameters

from epochfence.agents import Fence, fenced, this_call
from epochfence.agents.google_adk import FencePlugin
from epochfence.agents.langchain import FenceMiddleware
from epochfence.agents.take_back import take_back_tool
from epochfence.errors import UsageError
from epochfence.testing import probe_blocking
from epochfence.testing.adapter_scenes import SCENES, Ask, Script, play
from tests.support.frameworks import chat_buttons, neutral_chats, on_langchain, overlapping_runs, slow_agents
from tests.support.frameworks.conversation import Seats, books, in_a_fence, new_turn
from tests.support.frameworks.interrupted_chats import FIRST_TURNS, check_each_booking_is_read_once
from tests.support.frameworks.on_google_adk import Drives, DrivesTwoAgents, Follows, agent_with
from tests.support.frameworks.ready_made_page import Page
from tests.support.logs.file_log import address, end_processors
from tests.support.logs.shop import scene as in_a_shop
from tests.support.processes.docstring_examples import run_example
from tests.support.providers import transparency
from tests.support.providers.clients import CLIENTS_OF_ADK, through
from tests.support.providers.conversations import SEEDS, talk_at_random


def test_the_example_in_the_docstring_runs(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("EPOCHFENCE_LOG", address(tmp_path))
    try:
        assert run_example("epochfence.agents.google_adk")["app"].plugins
    finally:
        for log in tmp_path.glob("*.epochfence"):
            end_processors(log)


@pytest.mark.parametrize("scene", SCENES)
def test_the_adapter_passes_the_scene(scene: str) -> None:
    play(scene, Drives)


@pytest.mark.parametrize("second", ["saved", "lost"])
@pytest.mark.parametrize("first", FIRST_TURNS)
@in_a_shop
async def test_a_model_that_reuses_an_id_reads_each_booking_once(shop, first, second):
    await check_each_booking_is_read_once(shop, Drives("trip-7"), first, second)


@pytest.mark.rotating
@pytest.mark.parametrize(("scene", "client"), list(zip(SCENES, cycle(CLIENTS_OF_ADK))))
def test_the_adapter_passes_the_scene_with_a_real_client(scene: str, client: str) -> None:
    with through("google_adk", client):
        play(scene, Drives)


@pytest.mark.rotating
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("client", CLIENTS_OF_ADK)
@pytest.mark.parametrize("driver", [Drives, DrivesTwoAgents])
def test_a_provider_accepts_each_request_of_a_conversation_with_accidents(driver: Any, client: str, seed: int) -> None:
    with through("google_adk", client) as provider:
        talk_at_random(driver, provider, seed * len(CLIENTS_OF_ADK) + CLIENTS_OF_ADK.index(client))


def test_a_tool_that_asks_for_a_confirmation_has_its_effect_afterwards() -> None:
    seats, script, driver = Seats(), Script(books(1)), Drives("trip-7")

    @fenced(undo=seats.free)
    async def book(seat: int, tool_context: ToolContext) -> str:
        """Book a seat."""
        if tool_context.tool_confirmation is None:
            tool_context.request_confirmation(hint="sure?")
            return "waiting"
        return await seats.take(seat, 0, fails=False)

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        agent = agent_with({"book": book}, script)
        *_, question = [call for event in await driver.run(fence, agent) for call in event.get_function_calls()]
        yes = FunctionResponse(id=question.id, name=question.name, response={"confirmed": True})
        await driver.run(fence, agent, Part(function_response=yes))
        assert (seats.starts, script.times_read("seat 1 is yours")) == ([1], 1)


def test_a_callback_of_the_agent_can_still_forbid_a_tool() -> None:
    seats, script = Seats(), Script(books(1))
    book = seats.booking()

    def forbid(tool: Any, args: Any, tool_context: Any) -> dict[str, str]:
        return {"error": "forbidden"}

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        await Drives("trip-7").run(fence, agent_with({"book": book}, script, before_tool_callback=forbid))
        assert (seats.starts, script.times_read("forbidden")) == ([], 1)


def test_agents_that_run_side_by_side_do_not_get_the_calls_of_each_other() -> None:
    book, scripts = Seats().booking(), {seat: Script(books(seat, wait=seat)) for seat in (1, 2, 3)}

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        clerks = [agent_with({"book": book}, script, f"clerk_{seat}") for seat, script in scripts.items()]
        await Drives("trip-7").run(fence, ParallelAgent(name="all", sub_agents=clerks))
        assert [script.times_read("is yours") for script in scripts.values()] == [1, 1, 1]


def test_a_rewind_after_a_cancelled_run_takes_back_the_call_that_is_still_in_flight() -> None:
    seats, driver = Seats(), Drives("trip-7")
    book = seats.booking()

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        await driver.turn(fence, {"book": book}, Script(books(1)))
        saved = await driver.save()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(driver.turn(fence, {"book": book}, Script(books(2, wait=4))), 2)
        await driver.rewind(fence, saved)
        assert (seats.starts, seats.taken) == ([1, 2], [1])


@pytest.mark.parametrize("hook", ["hides", "raises"])
def test_a_restored_answer_passes_the_callback_after_the_tool(hook: str) -> None:
    book, script = Seats().booking(), Script(books(1))

    def after(tool: Any, args: Any, tool_context: Any, tool_response: str) -> dict[str, str]:
        if hook == "raises":
            raise PermissionError
        return {"result": tool_response.replace("yours", "[hidden]")}

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        await Drives("trip-7").turn(fence, {"book": book}, script)
        await Drives("trip-7").run(fence, agent_with({"book": book}, script, after_tool_callback=after))
        told = "seat 1 is [hidden]" if hook == "hides" else "answer is left out"
        assert (script.times_read("yours"), script.times_read(told)) == (0, 1)


async def interrupt(driver: Drives, turn: Any, accident: str) -> None:
    """End a turn while its tool runs. After a crash the session lacks what ADK stores for a cancelled run."""
    running = asyncio.create_task(turn)
    await asyncio.sleep(2)
    saved = await driver.save()
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    if accident == "crash":
        await driver.load(saved)


@pytest.mark.parametrize("client", CLIENTS_OF_ADK)
@pytest.mark.parametrize("accident", ["crash", "cancel"])
def test_an_interrupted_call_is_restored_once_in_the_tool_role(accident: str, client: str) -> None:
    seats, driver = Seats(), Drives("trip-7")

    async def look() -> None:
        """Take a long time, without a fence."""
        await asyncio.sleep(4)

    tools = {"look": look, "book": seats.booking()}
    with through("google_adk", client) as provider:

        @in_a_fence(tools["book"])
        async def _(fence: Fence) -> None:
            script = Script([Ask("look", {}, ""), books(1, wait=4)])
            await interrupt(driver, driver.turn(fence, tools, script), accident)
            for _ in range(2):
                await driver.turn(fence, tools, script)

    _, first, second = provider.requests
    assert [said.role for said in first if "seat 1 is yours" in said.text] == ["tool"]
    assert first[-1].role == "user"
    assert (second[:-2], seats.starts) == (first, [1])


@pytest.mark.parametrize("accident", ["crash", "cancel", "history lost"])
def test_another_agent_is_told_a_restored_call_without_its_texts(accident: str) -> None:
    tools, driver, script = {"book": Seats().booking()}, DrivesTwoAgents("trip-7"), Script(DrivesTwoAgents.handoff)

    @in_a_fence(tools["book"])
    async def _(fence: Fence) -> None:
        await interrupt(driver, driver.turn(fence, tools, Script(books(1, wait=4))), accident)
        if accident == "history lost":
            await driver.load([])
            driver.resends_next = True
        await driver.turn(fence, tools, script)
        assert (script.times_read("is yours"), script.times_read("was done")) == (0, 1)
        await driver.turn(fence, tools, script)
        is_of_earlier_turn = accident != "history lost"  # such a call also gets a note
        assert (script.times_read("is yours"), script.times_read("was done")) == (1, is_of_earlier_turn)


def test_an_agent_without_a_history_gets_an_interrupted_call_before_the_next_request() -> None:
    book, script, driver = Seats().booking(), Script(books(1, wait=4)), Drives("trip-7")

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        agent = agent_with({"book": book}, script, include_contents="none")
        await interrupt(driver, driver.run(fence, agent), "crash")
        await driver.run(fence, agent)
        assert (script.texts[-2], script.times_read("seat 1 is yours")) == (driver.says, 1)


def test_a_note_leaves_the_request_in_the_turn_of_an_agent_without_a_history() -> None:
    book, script, driver = Seats().booking(), Script(books(2)), Drives("trip-7")

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        await driver.turn(fence, {"book": book}, Script(books(1)))
        await fence.rollback(driver.conversation)
        await driver.run(fence, agent_with({"book": book}, script, include_contents="none"))
        assert (script.times_read("please"), script.times_read("taken back")) == (1, 1)


@pytest.mark.parametrize("order", [1, -1])
def test_a_note_leaves_the_request_in_the_turn_that_a_plugin_keeps(order: int) -> None:
    book, script = Seats().booking(), Script(books(1), Ask("take_back", {"number": 1}, "back"), books(2))

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        plugins = [ContextFilterPlugin(num_invocations_to_keep=1), FencePlugin(fence)][::order]
        agent = agent_with({"book": book, "take_back": take_back_tool(fence)}, script)
        runner = InMemoryRunner(app=App(name="trips", root_agent=agent, plugins=plugins))
        await runner.run_debug("please", run_config=RunConfig(custom_metadata=new_turn()), quiet=True)
        assert (script.texts, script.times_read("taken back")) == (["please"], 1)


# ---- ready-made tools -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["function", "OpenAPI tool", "OpenAPI toolset"])
def test_a_tool_object_is_fenced_with_its_arguments_by_name(kind: str) -> None:
    starts, undone = [], []

    async def book(seat: int) -> dict[str, str]:
        """Book a seat."""
        starts.append(seat)
        if seat == 2:
            raise ConnectionResetError
        return {"text": f"seat {seat} is yours"}

    async def answer(request: httpx.Request) -> httpx.Response:
        try:
            return httpx.Response(200, json=await book(**json.loads(request.content)))
        except ConnectionResetError:
            return httpx.Response(500)

    schema = {"type": "object", "properties": {"seat": {"type": "integer"}}}
    post = {"operationId": "book", "requestBody": {"content": {"application/json": {"schema": schema}}}}
    toolset = OpenAPIToolset(
        spec_dict={"openapi": "3.0.0", "servers": [{"url": "http://127.0.0.1"}], "paths": {"/seats": {"post": post}}},
        httpx_client_factory=lambda: httpx.AsyncClient(transport=httpx.MockTransport(answer)),
        allow_private_network_access=True,  # ADK's option for a transport of one's own
    )
    original = {"function": FunctionTool(book), "OpenAPI tool": toolset.get_tool("book"), "OpenAPI toolset": toolset}
    options = {"undo": lambda undo: undone.append(undo.args["seat"]), "key": lambda args: args["seat"], "name": "book"}
    made = fenced(**options)(original[kind])
    script = Script(*(Ask("book", {"seat": seat}, f"call_{at}") for at, seat in enumerate((1, 1, 2))))

    @in_a_fence(made)
    async def _(fence: Fence) -> None:
        agent = Agent(name="clerk", model=Follows(script=script), tools=[made])
        await Drives("trip-7").run(fence, agent)
        assert (script.times_read("seat 1 is yours"), script.times_read("book was not done")) == (2, 1)
        await Drives("trip-7").run(fence, agent)
        assert script.times_read("seat 1 is yours") == 1
        (tool,) = await agent.canonical_tools()
        assert tool._get_declaration() == original.get(kind.removesuffix("set"))._get_declaration()

    assert (starts, set(undone)) == ([1, 2], {2})


def test_a_wrong_name_does_not_leave_the_tool_of_a_toolset_unfenced() -> None:
    spec = {"openapi": "3.0.0", "paths": {"/seats": {"post": {"operationId": "book"}}}}
    made = fenced(undo=None, key=None, name="bock")(OpenAPIToolset(spec_dict=spec))
    with pytest.raises(UsageError, match=r"names no tool of its toolset.*book"):
        asyncio.run(made.get_tools())


@pytest.mark.parametrize("is_confirmed", [True, False])
@pytest.mark.parametrize("kind", ["object", "function"])
def test_a_question_to_a_person_is_neither_the_answer_of_a_key_nor_an_effect(kind: str, is_confirmed: bool) -> None:
    seats, script, driver = Seats(), Script(books(1)), Drives("trip-7")

    async def book(seat: int, tool_context: ToolContext) -> Any:
        """Book a seat."""
        if tool_context.tool_confirmation is None:
            tool_context.request_confirmation(hint="sure?")
            return {"error": "not confirmed"}
        if not tool_context.tool_confirmation.confirmed:
            return {"error": "not confirmed"}
        return await seats.take(seat, 0, fails=False)

    class Book(BaseTool):
        """Asks as the tool of an MCP server does."""

        def _get_declaration(self) -> Any:
            return FunctionTool(book)._get_declaration()

        async def run_async(self, *, args: dict[str, Any], tool_context: ToolContext) -> Any:
            return await book(**args, tool_context=tool_context)

    options = {"undo": seats.free, "key": lambda args: args["seat"]}
    if kind == "object":
        made = fenced(**options)(Book(name="book", description="Book a seat."))
    else:
        made = fenced(**options, refused=lambda answer: "not confirmed" in str(answer))(book)

    @in_a_fence(made)
    async def _(fence: Fence) -> None:
        agent = agent_with({"book": made}, script)
        *_, question = [call for event in await driver.run(fence, agent) for call in event.get_function_calls()]
        reply = FunctionResponse(id=question.id, name=question.name, response={"confirmed": is_confirmed})
        await driver.run(fence, agent, Part(function_response=reply))
        report = await fence.rollback(driver.conversation)
        assert (len(seats.starts), len(report.undone)) == (is_confirmed, is_confirmed)


@pytest.mark.parametrize("is_declared", [False, True])
def test_a_keyed_tool_that_asks_must_say_what_it_returns_after_a_no(is_declared: bool) -> None:
    seats, driver = Seats(), Drives("trip-7")

    @fenced(undo=seats.free, key="seat", refused=(lambda answer: answer == "cancelled") if is_declared else None)
    async def book(seat: int, tool_context: ToolContext) -> str:
        """Book a seat."""
        if tool_context.tool_confirmation is None:
            tool_context.request_confirmation(hint="sure?")
            return "waiting"
        return await seats.take(seat, 0, fails=False) if tool_context.tool_confirmation.confirmed else "cancelled"

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        if not is_declared:
            with pytest.raises(UsageError, match="must declare what it returns after a no"):
                await driver.run(fence, agent_with({"book": book}, Script(books(1))))
            return
        for is_confirmed in (False, True):
            agent = agent_with({"book": book}, Script(Ask("book", {"seat": 1}, f"call_{is_confirmed}")))
            *_, question = [call for event in await driver.run(fence, agent) for call in event.get_function_calls()]
            reply = FunctionResponse(id=question.id, name=question.name, response={"confirmed": is_confirmed})
            await driver.run(fence, agent, Part(function_response=reply))
            assert seats.starts == [1] * is_confirmed


def test_the_probe_takes_a_tool_object() -> None:
    rooms = {}

    def book(room: int, tool_context) -> str:
        rooms[this_call().uuid] = room, tool_context.state["guest"]
        return "booked"

    for undo, is_right in [(lambda undo: rooms.pop(undo.uuid, None), True), (lambda undo: rooms.clear(), False)]:
        tool = fenced(undo=undo)(FunctionTool(book))
        report = probe_blocking(tool, {"room": 1}, observe=lambda: rooms, context={"guest": 7})
        assert report.ok is is_right, report


def test_the_example_of_the_page_for_adk(tmp_path) -> None:
    page = Page(tmp_path)

    async def scene() -> None:
        server = StdioConnectionParams(server_params=StdioServerParameters(**page.mail_server), timeout=120)
        toolset = McpToolset(connection_params=server)
        names = {
            "Agent": Agent,
            "App": App,
            "InMemoryRunner": InMemoryRunner,
            "FencePlugin": FencePlugin,
            "RunConfig": RunConfig,
        }
        try:
            await page.run("Google ADK", toolset=toolset, model=Follows(script=page.script), **names)
        finally:
            await toolset.close()

    asyncio.run(scene())
    page.expect_one_mail()


def test_the_example_of_the_page_for_langchain_mcp_adapters(tmp_path) -> None:
    page = Page(tmp_path)
    client = MultiServerMCPClient({"mail": {"transport": "stdio", **page.mail_server}})
    model = on_langchain.Follows(script=page.script)
    names = {"create_agent": create_agent, "FenceMiddleware": FenceMiddleware}
    asyncio.run(page.run("LangChain", client=client, model=model, **names))
    page.expect_one_mail()


@pytest.mark.rotating
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("history", transparency.HISTORIES)
def test_the_effects_are_equal_with_and_without_the_fence(history: str, seed: int) -> None:
    with through("google_adk", "gemini") as provider:
        transparency.compare("google_adk", provider, history, seed + len(history))


@pytest.mark.parametrize("history", ["texts", "window of texts"])
def test_a_retry_differs_from_an_equal_request(history: str) -> None:
    with through("google_adk", "gemini") as provider:
        transparency.retry_among_equal_requests("google_adk", provider, history)


@pytest.mark.parametrize("history", ["full", "texts"])
def test_the_retry_of_a_turn_that_ended_but_was_not_stored_repeats_nothing(history: str) -> None:
    with through("google_adk", "gemini") as provider:
        transparency.retry_of_unstored_turns("google_adk", provider, history)


def test_the_callback_gets_an_error_for_a_call_that_is_given_up() -> None:
    book, seen = Seats().booking(), []

    def note(tool_response: Any, **rest: Any) -> None:
        seen.extend(tool_response)

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        await Drives("trip-7").run(
            fence, agent_with({"book": book}, Script(books(1, wait=8)), after_tool_callback=note)
        )

    assert seen == ["error"]


@pytest.mark.parametrize("failure", [None, "raised", "returned"])
def test_the_model_hears_of_the_booking_of_a_sub_agent_whose_model_has_failed(failure: str | None) -> None:
    book = Seats().booking()

    class FailsAfterBooking(Follows):
        async def generate_content_async(self, llm_request: Any, stream: bool = False) -> Any:
            async for response in super().generate_content_async(llm_request, stream):
                has_booked = bool(self.script.answers)
                if has_booked and failure == "raised":
                    raise ConnectionError
                yield LlmResponse(error_code="503", error_message="away") if has_booked and failure else response

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        model = FailsAfterBooking(script=Script(books(1)))
        helper = Agent(name="helper", mode="single_turn", model=model, tools=[book])
        script = Script(Ask("helper", {"request": "a seat"}, "call_helper"))
        await Drives("trip-7").run(fence, agent_with({}, script, sub_agents=[helper]))
        assert script.times_read("was done") == (failure is not None)


@pytest.mark.parametrize(
    "hook", ["before_agent", "before_model", "after_model", "before_tool", "after_tool", "after_agent"]
)
def test_a_callback_cannot_make_a_keyed_call_outside_of_the_conversation(hook: str) -> None:
    seats = Seats()
    book = seats.booking(key="seat")

    async def callback(**given: Any) -> None:
        await asyncio.gather(book(2))  # in a task of its own

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        agent = agent_with({"book": book}, Script(books(1)), **{f"{hook}_callback": callback})
        with pytest.raises(UsageError, match="outside of any tool call"):
            await Drives("trip-7").run(fence, agent)

        await asyncio.gather(book(3))

    assert (2 in seats.taken, 3 in seats.taken) == (False, True)


def test_the_final_answer_of_a_long_running_tool_hides_no_later_call() -> None:
    book = Seats().booking()

    async def ask_for_budget() -> dict[str, str]:
        return {"status": "pending"}

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        script = Script(Ask("ask_for_budget", {}, "call_budget"), books(1))
        agent = Agent(name="clerk", model=Follows(script=script), tools=[LongRunningFunctionTool(ask_for_budget), book])
        runner = InMemoryRunner(app=App(name="trips", root_agent=agent, plugins=[FencePlugin(fence)]))
        session = await runner.session_service.create_session(app_name="trips", user_id="ada")
        config = RunConfig(custom_metadata=new_turn())
        granted = FunctionResponse(id="call_budget", name="ask_for_budget", response={"status": "granted"})
        for part in (Part(text="please"), Part(function_response=granted)):
            message = Content(role="user", parts=[part])
            async for _ in runner.run_async(
                user_id="ada", session_id=session.id, new_message=message, run_config=config
            ):
                pass
        assert (script.times_read("granted"), script.times_read("is yours")) == (1, 1)


@pytest.mark.rotating
@pytest.mark.parametrize("seed", range(12))
def test_the_effects_are_those_that_the_user_has_kept(seed: int) -> None:
    chat_buttons.play(neutral_chats.GoogleADK(), seed)


@pytest.mark.parametrize("case", overlapping_runs.CASES)
def test_overlapping_runs(case: str) -> None:
    overlapping_runs.play(case, slow_agents.GoogleADK())


@pytest.mark.parametrize("is_resent", [False, True])
def test_overlapping_agents_of_one_run_are_superseded_together(is_resent: bool) -> None:
    seats, adk, ids = Seats(), slow_agents.GoogleADK(), overlapping_runs.exclusive()
    book = seats.booking()
    agents = [adk.make_agent([book], slow_agents.Model(books(seat), thinks_s=2), f"clerk{seat}") for seat in (1, 2)]

    @in_a_fence(book)
    async def _(fence: Fence) -> None:
        run = asyncio.create_task(adk.run_agent(fence, ParallelAgent(name="both", sub_agents=agents), ids))
        await asyncio.sleep(1)
        if is_resent:
            await adk.run(fence, [book], slow_agents.Model(), ids)
        await (overlapping_runs.expect_superseded(run) if is_resent else run)

    assert seats.taken == ([] if is_resent else [1, 2])

"""Each way in which a framework runs a function, other than as a tool, refuses a fenced one that is in no step."""

import asyncio

import agents
import pytest
from langchain.agents.middleware import after_agent, before_agent, before_model, dynamic_prompt
from langchain_core.callbacks import AsyncCallbackHandler
from pydantic_ai import Agent, TextOutput, Tool
from pydantic_ai.capabilities import AbstractCapability

from epochfence.agents import fenced
from epochfence.agents.langchain import FenceMiddleware
from epochfence.agents.openai_agents import fenced_run
from epochfence.agents.pydantic_ai import FenceCapability
from epochfence.errors import UsageError
from epochfence.testing.adapter_scenes import Script
from tests.support.frameworks import on_langchain, on_openai_agents
from tests.support.frameworks.conversation import new_turn, on_thread
from tests.support.logs.shop import scene

pytestmark = pytest.mark.parametrize("key", [None, "text"])
REFUSAL = "outside of any tool call"


def filing(key):
    claims = []

    @fenced(undo=lambda undo: claims.clear(), key=key)
    async def file(text: str) -> str:
        claims.append(text)
        return "filed"

    return file, claims


def build_pydantic_agent(way, file, fence):
    async def files(*args, **named):
        return await asyncio.create_task(file("claim"))

    async def files_directly(self, *args, **named):
        return await file("claim")

    async def search(text: str) -> str:
        return text

    options = {
        "output function": {"output_type": file},
        "text output": {"output_type": TextOutput(file)},
        "instructions": {"instructions": files},
        "prepare": {"tools": [Tool(search, prepare=files)]},
        "args_validator": {"tools": [Tool(search, args_validator=files)]},
    }.get(way, {})
    hooks = (
        [type("Hooks", (AbstractCapability,), {way: files_directly})()] if way.endswith(("_run", "_request")) else []
    )
    agent = Agent("test", capabilities=[*hooks, FenceCapability(fence)], **options)
    if way == "output validator":
        agent.output_validator(files)
    return agent


@pytest.mark.parametrize(
    "way",
    [
        *("output function", "text output", "output validator", "instructions", "prepare", "args_validator"),
        *("for_run", "before_run", "before_model_request", "after_run"),
    ],
)
@scene
async def test_pydantic_ai(shop, way, key):
    file, claims = filing(key)
    agent = build_pydantic_agent(way, file, await shop.open(file))
    with pytest.raises(UsageError, match=REFUSAL):
        await agent.run("please", conversation_id="trip", metadata=new_turn())
    assert claims == []


@pytest.mark.parametrize(
    "way", ["instructions", "input guardrail", "output guardrail", "on_agent_start", "on_agent_end"]
)
@scene
async def test_openai_agents(shop, way, key):
    file, claims = filing(key)
    fence = await shop.open(file)

    async def files(*args):
        await file("claim")

    async def instructions(context, agent):
        await file("claim")

    options = {
        "instructions": {"instructions": instructions},
        "input guardrail": {"input_guardrails": [agents.InputGuardrail(files, run_in_parallel=False)]},
        "output guardrail": {"output_guardrails": [agents.OutputGuardrail(files)]},
    }.get(way, {})
    hooks = type("Hooks", (agents.lifecycle.RunHooksBase,), {way: files})()
    agent = agents.Agent("clerk", model=on_openai_agents.follows(Script()), **options)
    with pytest.raises(UsageError, match=REFUSAL):
        await agents.Runner.run(agent, "please", hooks=hooks, run_config=fenced_run(fence, "trip", **new_turn()))
    assert claims == []


@pytest.mark.parametrize("hook", [before_agent, before_model, dynamic_prompt, after_agent])
@scene
async def test_langchain(shop, hook, key):
    file, claims = filing(key)
    fence = await shop.open(file)

    async def files(*args):
        await file("claim")

    agent = on_langchain.agent_with(fence, {}, Script(), middleware=[hook(files), FenceMiddleware(fence)])
    with pytest.raises(UsageError, match=REFUSAL):
        await agent.ainvoke({"messages": ["please"]}, on_thread("trip"))
    assert claims == []


@scene
async def test_an_output_function_that_opens_a_step_is_rolled_back_with_its_turn(shop, key):
    file, claims = filing(key)
    fence = await shop.open(file)

    async def output(text: str) -> str:
        with fence.step("trip", step="m1", tool_call_id="claim"):
            return await file(text)

    agent = Agent("test", output_type=output, capabilities=[FenceCapability(fence)])
    await agent.run("please", conversation_id="trip", metadata={"turn": "m1", "after": None})
    assert len(claims) == 1
    await fence.rollback("trip", after_turn=None)
    assert claims == []
    if key:
        assert await file("after the run") == "filed"


@scene
async def test_a_step_before_the_first_model_request_is_rolled_back_with_its_own_turn(shop, key):
    file, _ = filing(key)
    fence = await shop.open(file)
    for turn, after in [("m1", None), ("m2", "m1")]:

        async def files(*args, turn=turn):
            with fence.step("trip", step=turn, tool_call_id="claim"):
                await file(turn)

        agent = on_langchain.agent_with(fence, {}, Script(), middleware=[before_agent(files), FenceMiddleware(fence)])
        await agent.ainvoke({"messages": ["please"]}, on_thread("trip", turn=turn, after=after))
    for kept, stands in [("m1", [True, False]), (None, [False, False])]:
        await fence.rollback("trip", after_turn=kept)
        assert [call.stands for call in await fence.calls_of("trip")] == stands


@scene
async def test_a_callback_handler_of_langchain(shop, key):
    file, claims = filing(key)
    fence = await shop.open(file)

    class Handler(AsyncCallbackHandler):
        raise_error = True

        async def on_chain_start(self, *args, **named):
            await file("claim")

    with pytest.raises(UsageError, match=REFUSAL):
        await on_langchain.agent_with(fence, {}, Script()).ainvoke(
            {"messages": ["please"]}, on_thread("trip") | {"callbacks": [Handler()]}
        )
    assert claims == []


@scene
async def test_a_session_of_openai_agents(shop, key):
    file, claims = filing(key)
    fence = await shop.open(file)

    class Session:
        session_id, session_settings = "trip", None

        async def get_items(self, limit=None):
            await file("claim")

    agent, session = agents.Agent("clerk", model=on_openai_agents.follows(Script())), Session()
    config = fenced_run(fence, "trip", session=session, **new_turn())
    with pytest.raises(UsageError, match=REFUSAL):
        await agents.Runner.run(agent, "please", session=session, run_config=config)
    assert claims == []


@scene
async def test_a_transaction_in_a_hook_needs_a_step_too(shop, key):
    file, claims = filing(key)
    fence = await shop.open(file)

    async def files(text: str) -> str:
        with pytest.raises(UsageError, match=REFUSAL):
            async with fence.transaction("claims"):
                await file("lost")
        with fence.step("trip", step="output", tool_call_id="files"):
            async with fence.transaction("claims"):
                return await file("claim")

    agent = Agent("test", capabilities=[FenceCapability(fence)], output_type=files)
    await agent.run("please", conversation_id="trip", metadata=new_turn())
    assert claims == ["claim"]
    await fence.rollback("trip")
    assert claims == []

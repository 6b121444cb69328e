"""Sends one tool call through each framework, and returns what the model reads.

The same `chat` and `reply` give the same tool call in any process. Imports are late, since ADK has its own environment.
"""

import json
from itertools import count


async def on_loop(fence, tool, arguments, chat, reply):
    from epochfence.agents.loop import ToolLoop

    loop = ToolLoop(fence, chat, [{"role": "user", "content": "Please"}], {"pay": tool}, restore="nothing")
    return await loop.call("pay", json.dumps(arguments), response_id=reply, tool_call_id=reply)


async def on_pydantic_ai(fence, tool, arguments, chat, reply):
    from pydantic_ai import Agent, Tool
    from pydantic_ai.messages import ModelRequest, ModelResponse, TextPart, ToolCallPart, UserPromptPart
    from pydantic_ai.models.function import FunctionModel

    from epochfence.agents.pydantic_ai import FenceCapability

    async def echo(messages, _):
        return ModelResponse([TextPart(str(messages[-1].parts[0].content))])

    capability = FenceCapability(fence, restore="nothing")
    agent = Agent(FunctionModel(echo), tools=[Tool(tool, name="pay")], capabilities=[capability])
    history = [ModelRequest([UserPromptPart("Please")]), ModelResponse([ToolCallPart("pay", arguments, reply)])]
    return (await agent.run(message_history=history, conversation_id=chat)).output


async def on_langchain(fence, tool, arguments, chat, reply):
    from langchain_core import tools
    from langchain_core.messages import AIMessage
    from langgraph.graph import START, MessagesState, StateGraph
    from langgraph.prebuilt import ToolNode

    from epochfence.agents.langchain import FenceMiddleware

    node = ToolNode(
        [tools.tool("pay")(tool)], awrap_tool_call=FenceMiddleware(fence, restore="nothing").awrap_tool_call
    )
    graph = StateGraph(MessagesState).add_node("tools", node).add_edge(START, "tools").compile()
    message = AIMessage("", id=reply, tool_calls=[{"name": "pay", "args": arguments, "id": reply}])
    state = await graph.ainvoke({"messages": ["Please", message]}, {"configurable": {"thread_id": chat}})
    return state["messages"][-1].text


async def on_openai_agents(fence, tool, arguments, chat, reply):
    from agents import Agent, Runner
    from agents.testing import ScriptedModel
    from agents.testing.model import assistant_message, function_call

    from epochfence.agents.openai_agents import fenced_run, fenced_tool

    model = ScriptedModel([[function_call("pay", arguments, call_id=reply)], [assistant_message("done")]])
    agent = Agent("clerk", model=model, tools=[fenced_tool(tool, fence, name_override="pay", strict_mode=False)])
    config = fenced_run(fence, chat, restore="nothing", tracing_disabled=True)
    run = await Runner.run(agent, "Please", run_config=config)
    return next(str(item.output) for item in run.new_items if item.type == "tool_call_output_item")


async def on_mcp(fence, tool, arguments, chat, reply):
    from tests.support.frameworks.on_mcp import Drives

    return await _call_server(Drives(chat), fence, tool, arguments, chat, reply)


async def on_fastmcp(fence, tool, arguments, chat, reply):
    from tests.support.frameworks.on_fastmcp import Drives

    return await _call_server(Drives(chat), fence, tool, arguments, chat, reply)


async def _call_server(driver, fence, tool, arguments, chat, reply):
    from mcp import MCPError

    meta = {"dev.epochfence/idempotency-key": f"{chat}/{reply}", "dev.epochfence/conversation": chat}
    name = fence.tool_of(tool).name
    async with driver.client(fence, {name: tool}) as client:
        try:
            result = await client.session.call_tool(name, arguments, meta=meta)
        except MCPError as error:
            return str(error)
    return result.content[0].text  # any further part is a note


async def on_google_adk(fence, tool, arguments, chat, reply):
    from google.adk import Runner
    from google.adk.apps import App
    from google.adk.platform.uuid import set_id_provider
    from google.adk.sessions import InMemorySessionService
    from google.genai.types import Content, Part

    from epochfence.agents.google_adk import FencePlugin
    from epochfence.testing.adapter_scenes import Ask, Script
    from tests.support.frameworks.on_google_adk import agent_with

    numbers = count()
    set_id_provider(lambda: f"{reply}-{next(numbers)}")
    agent = agent_with({"pay": tool}, Script(Ask("pay", arguments, reply)))
    app = App(name="shop", root_agent=agent, plugins=[FencePlugin(fence, restore="nothing")])
    runner = Runner(app=app, session_service=InMemorySessionService(), auto_create_session=True)
    events = runner.run_async(
        user_id="ada", session_id=chat, new_message=Content(role="user", parts=[Part(text="Please")])
    )
    [response] = [response.response async for event in events for response in event.get_function_responses()]
    return response.get("result") or response["error"]

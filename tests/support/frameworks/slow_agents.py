"""An agent in each integration, at its defaults, with a model that takes its time.

`run` serves one message on an empty history. `ask_for_approval` runs until the approval of `book`, and returns
`decide(is_approved)`, which resumes from that state each time and returns a function for the next turn.
"""

import asyncio
import copy
import json
from uuid import uuid4

from epochfence.agents.loop import ToolLoop


class Model:
    """Makes all its calls at once, unless it reads of a booking, or has made them. Each instance uses the same ids."""

    def __init__(self, *asks, thinks_s=0):
        self._asks = list(asks)
        self._thinks_s = thinks_s
        self.requests = []
        self.ignores_bookings = False

    async def reply(self, texts):
        self.requests.append(" ".join(map(str, texts)))
        await asyncio.sleep(self._thinks_s)
        asks, self._asks = self._asks, []
        return [] if "is yours" in self.requests[-1] and not self.ignores_bookings else asks


class Loop:
    conversation = "chat"

    def make_helper(self, fence, tools, model):
        async def helper(request: str) -> str:
            """Let another agent do it."""
            try:
                await self.run(fence, tools, model, {})
            except Exception as error:  # noqa: BLE001 - as careless programs do
                return f"the helper has failed: {error}"
            return "helped"

        return helper

    async def run(self, fence, tools, model, ids, *, streams=False, **options):
        items = [{"role": "user", "content": "Please"}]
        await self._go_on(ToolLoop(fence, "chat", items, tools, api="responses", **ids, **options), items, model)

    async def _ask(self, loop, items, model):
        await loop.restore()
        asks = await model.reply(items)
        for ask in asks:
            call = {"call_id": ask.tool_call_id, "name": ask.tool, "arguments": json.dumps(ask.arguments)}
            items.append({"type": "function_call", **call})
        return asks

    async def _answer(self, loop, items, ask, response_id, text=None):
        text = text or await loop.call(ask.tool, ask.arguments, response_id=response_id, tool_call_id=ask.tool_call_id)
        items.append({"type": "function_call_output", "call_id": ask.tool_call_id, "output": text})

    async def _go_on(self, loop, items, model):
        while asks := await self._ask(loop, items, model):
            await asyncio.gather(*(self._answer(loop, items, ask, uuid4().hex) for ask in asks))
        items.append({"role": "assistant", "content": "Done"})
        await loop.end_turn()

    async def ask_for_approval(self, fence, book, model, ids):
        def open_loop(items, ids):
            return ToolLoop(fence, "chat", items, [book], api="responses", **ids)

        stored = [{"role": "user", "content": "Please"}]
        (ask,) = await self._ask(open_loop(stored, ids), stored, model)

        async def decide(is_approved):
            items = copy.deepcopy(stored)
            loop = open_loop(items, ids)
            await self._answer(loop, items, ask, "r1", None if is_approved else "Denied")
            await self._go_on(loop, items, model)
            items.append({"role": "user", "content": "Well?"})
            return lambda ids: self._go_on(open_loop(items, ids), items, model)

        return decide


class LangChain(Loop):
    def make_agent(self, fence, tools, model, middleware=(), checkpointer=None, **options):
        from tests.support.frameworks import on_langchain as sdk

        class Slow(sdk.Follows):
            async def _agenerate(self, messages, *args, **named):
                asks = await model.reply(message.text for message in messages)
                calls = [{"name": ask.tool, "args": ask.arguments, "id": ask.tool_call_id} for ask in asks]
                return sdk.ChatResult(generations=[sdk.ChatGeneration(message=sdk.AIMessage("Done", tool_calls=calls))])

        middleware = [*middleware, sdk.FenceMiddleware(fence, **options)]
        return sdk.create_agent(Slow(script=None), tools, middleware=middleware, checkpointer=checkpointer)

    async def run(self, fence, tools, model, ids, *, streams=False, **options):
        agent = self.make_agent(fence, tools, model, **options)
        arguments = {"messages": ["Please"]}, {"configurable": {"thread_id": "chat", **ids}}
        if streams:
            return [event async for event in agent.astream_events(*arguments)]
        return await agent.ainvoke(*arguments)

    def _require_approval(self, book):
        from langchain.agents.middleware import HumanInTheLoopMiddleware

        from epochfence.agents.langchain import only_new_calls

        return book, [only_new_calls(HumanInTheLoopMiddleware({"book": True}))]

    async def ask_for_approval(self, fence, book, model, ids):
        from tests.support.frameworks import on_langchain as sdk

        tool, middleware = self._require_approval(book)
        stored = sdk.InMemorySaver()

        async def invoke(saver, said, ids):
            agent = self.make_agent(fence, [tool], model, middleware, saver)
            await agent.ainvoke(said, {"configurable": {"thread_id": "chat", **ids}})

        async def decide(is_approved):
            saver = copy.deepcopy(stored)
            decision = {"type": "approve" if is_approved else "reject"}
            await invoke(saver, sdk.Command(resume={"decisions": [decision]}), ids)
            return lambda ids: invoke(saver, {"messages": ["Well?"]}, ids)

        await invoke(stored, {"messages": ["Please"]}, ids)
        return decide


class LangChainWithInterrupt(LangChain):
    """A plain tool asks, and then calls the fenced function."""

    def _require_approval(self, book):
        from tests.support.frameworks import on_langchain as sdk

        @sdk.tool("book")
        async def ask_and_book(seat: int) -> str:
            """Book a seat."""
            return await book(seat) if sdk.interrupt("Sure?")["decisions"] == [{"type": "approve"}] else "Denied"

        return ask_and_book, []


class PydanticAI(Loop):
    def make_agent(self, fence, tools, model, **options):
        from tests.support.frameworks import on_pydantic_ai as sdk

        async def say(messages, info):
            asks = await model.reply(getattr(part, "content", "") for one in messages for part in one.parts)
            calls = [sdk.ToolCallPart(ask.tool, ask.arguments, ask.tool_call_id) for ask in asks]
            return sdk.ModelResponse(calls or [sdk.TextPart("Done")])

        async def stream(messages, info):
            calls = (await say(messages, info)).tool_calls
            parts = [sdk.DeltaToolCall(c.tool_name, c.args_as_json_str(), tool_call_id=c.tool_call_id) for c in calls]
            yield dict(enumerate(parts)) or "Done"

        return sdk.Agent(
            sdk.FunctionModel(say, stream_function=stream),
            tools=tools,
            output_type=[str, sdk.DeferredToolRequests],
            capabilities=[sdk.FenceCapability(fence, **options)],
        )

    async def run(self, fence, tools, model, ids, *, streams=False, **options):
        agent = self.make_agent(fence, tools, model, **options)
        if not streams:
            return await agent.run("Please", conversation_id="chat", metadata=ids)
        async with agent.run_stream("Please", conversation_id="chat", metadata=ids) as result:
            return await result.get_output()

    async def ask_for_approval(self, fence, book, model, ids):
        from tests.support.frameworks import on_pydantic_ai as sdk

        agent = self.make_agent(fence, [sdk.Tool(book, requires_approval=True)], model)
        card = await agent.run("Please", conversation_id="chat", metadata=ids)

        async def decide(is_approved):
            history = sdk.ModelMessagesTypeAdapter.validate_json(card.all_messages_json())
            results = sdk.DeferredToolResults(approvals={card.output.approvals[0].tool_call_id: is_approved})
            reply = await agent.run(message_history=history, deferred_tool_results=results, metadata=ids)
            return lambda ids: agent.run("Well?", message_history=reply.all_messages(), metadata=ids)

        return decide


class OpenAIAgents(Loop):
    def __init__(self, session=None):
        self._session = session

    def make_agent(self, tools, model):
        from tests.support.frameworks import on_openai_agents as sdk

        async def say(call):
            asks = await model.reply(call.input)
            calls = [sdk.function_call(ask.tool, ask.arguments, call_id=ask.tool_call_id) for ask in asks]
            return calls or [sdk.assistant_message("Done")]

        made = [tool if isinstance(tool, sdk.FunctionTool) else sdk.function_tool(tool) for tool in tools]
        return sdk.Agent("clerk", model=sdk.ScriptedModel([sdk.ModelStep.respond(say) for _ in range(9)]), tools=made)

    def make_helper(self, fence, tools, model):
        from tests.support.frameworks.on_openai_agents import Request

        return self.make_agent(tools, model).as_tool("helper", "Another agent.", parameters=Request)

    async def run(self, fence, tools, model, ids, *, streams=False, **options):
        from tests.support.frameworks import on_openai_agents as sdk

        agent = self.make_agent(tools, model)
        config = sdk.fenced_run(fence, "chat", **ids, **options)
        if streams:
            return [one async for one in sdk.Runner.run_streamed(agent, "Please", run_config=config).stream_events()]
        return await sdk.Runner.run(agent, "Please", run_config=config)

    async def ask_for_approval(self, fence, book, model, ids):
        from tests.support.frameworks import on_openai_agents as sdk

        agent = self.make_agent([sdk.fenced_tool(book, fence, needs_approval=True)], model)

        def run(said, ids):
            config = sdk.fenced_run(fence, "chat", session=self._session, **ids)
            return sdk.Runner.run(agent, said, session=self._session, run_config=config)

        stored = (await run("Please", ids)).to_state().to_string()

        async def decide(is_approved):
            state = await sdk.RunState.from_string(agent, stored)
            (state.approve if is_approved else state.reject)(state.get_interruptions()[0])
            reply = await run(state, ids)
            history = [] if self._session else reply.to_input_list()
            return lambda ids: run([*history, {"role": "user", "content": "Well?"}], ids)

        return decide


class GoogleADK(Loop):
    conversation = "trips/ada/chat"

    def make_agent(self, tools, model, name="clerk"):
        from tests.support.frameworks import on_google_adk as sdk

        class Slow(sdk.BaseLlm):
            async def generate_content_async(self, llm_request, stream=False):
                asks = await model.reply(content.model_dump(exclude_none=True) for content in llm_request.contents)
                calls = [{"id": ask.tool_call_id, "name": ask.tool, "args": ask.arguments} for ask in asks]
                parts = [sdk.Part(function_call=call) for call in calls] or [sdk.Part(text="Done")]
                yield sdk.LlmResponse(content=sdk.Content(role="model", parts=parts))

        return sdk.Agent(name=name, model=Slow(model="scripted"), tools=tools)

    def make_helper(self, fence, tools, model):
        from tests.support.frameworks.on_google_adk import AgentTool

        return AgentTool(self.make_agent(tools, model, "helper"))

    async def run_agent(self, fence, agent, ids, part=None, events=(), *, streams=False, **options):
        from tests.support.frameworks import on_google_adk as sdk

        driver = sdk.Drives("chat")
        await driver.load(copy.deepcopy(events))
        app = sdk.App(name="trips", root_agent=agent, plugins=[sdk.FencePlugin(fence, **options)])
        mode = sdk.StreamingMode.SSE if streams else sdk.StreamingMode.NONE
        config = sdk.RunConfig(custom_metadata=ids, streaming_mode=mode)
        said = sdk.Content(role="user", parts=[part or {"text": "Please"}])
        runner = sdk.Runner(app=app, session_service=driver.sessions)
        async for _ in runner.run_async(**driver.ids, new_message=said, run_config=config):
            pass
        return await driver.save()

    async def run(self, fence, tools, model, ids, **options):
        await self.run_agent(fence, self.make_agent(tools, model), ids, **options)

    async def ask_for_approval(self, fence, book, model, ids):
        from tests.support.frameworks.on_google_adk import FunctionTool

        agent = self.make_agent([FunctionTool(book, require_confirmation=True)], model)
        stored = await self.run_agent(fence, agent, ids)
        *_, question = [call for event in stored for call in event.get_function_calls()]

        async def decide(is_approved):
            reply = {"id": question.id, "name": question.name, "response": {"confirmed": is_approved}}
            events = await self.run_agent(fence, agent, ids, {"function_response": reply}, stored)
            return lambda ids: self.run_agent(fence, agent, ids, {"text": "Well?"}, events)

        return decide


IN_THIS_ENVIRONMENT = {
    "loop": Loop(),
    "langchain": LangChain(),
    "pydantic_ai": PydanticAI(),
    "openai_agents": OpenAIAgents(),
}

"""Runs one turn in each integration, on a history in a neutral form that has none of the fence's metadata.

`model(request)` gets and returns `Said`. `ids` has `turn` and `after`.
"""

import json
from typing import NamedTuple
from uuid import uuid4

from epochfence.agents.loop import ToolLoop


class Said(NamedTuple):
    """`role`: user, assistant, call or answer. `extra`: the address of a photo, or a tool_call_id."""

    role: str
    text: str
    extra: str = ""


def _item(said):
    if said.role == "call":
        return {"type": "function_call", "call_id": said.extra, "name": "book", "arguments": said.text}
    if said.role == "answer":
        return {"type": "function_call_output", "call_id": said.extra, "output": said.text}
    parts = [{"type": "input_text", "text": said.text}, {"type": "input_image", "image_url": said.extra}]
    return {"role": said.role, "content": parts if said.extra else said.text}


def _of_content(role, content, address):
    if isinstance(content, str):
        return Said(role, content)
    return Said(role, *("".join(part.get(name, "") for part in content) for name in ("text", address)))


def _of_item(item):
    if "output" in item:
        return Said("answer", item["output"], item["call_id"])
    if "arguments" in item:
        return Said("call", item["arguments"], item["call_id"])
    return _of_content(item["role"], item["content"], "image_url")


class Loop:
    conversation = "chat"

    async def turn(self, fence, book, model, history, ids, provider_keeps=False, **options):
        items, kept = list(map(_item, history)), []
        loop = ToolLoop(fence, "chat", items, [book], api="responses", **ids, **options)
        while True:
            await loop.restore()
            reply = model(list(map(_of_item, kept + items)))
            items.append(_item(reply))
            if provider_keeps:
                kept += items
                items.clear()
            if reply.role != "call":
                return await loop.end_turn()
            text = await loop.call("book", reply.text, response_id=uuid4().hex, tool_call_id=reply.extra)
            items.append(_item(Said("answer", text, reply.extra)))


class OpenAIAgents(Loop):
    async def turn(self, fence, book, model, history, ids, provider_keeps=False, **options):
        from tests.support.frameworks import on_openai_agents as sdk

        kept = []

        def say(call):
            request = [*kept, *map(_of_item, call.input)]
            reply = model(request)
            if provider_keeps:
                kept[:] = [*request, reply]
            if reply.role == "call":
                return [sdk.function_call("book", reply.text, call_id=reply.extra)]
            return [sdk.assistant_message(reply.text)]

        scripted = sdk.ScriptedModel([sdk.ModelStep.respond(say) for _ in range(9)])
        agent = sdk.Agent("clerk", model=scripted, tools=[sdk.fenced_tool(book, fence)])
        config = sdk.fenced_run(fence, "chat", **ids, **options)
        previous = "resp_0" if provider_keeps else None
        await sdk.Runner.run(agent, list(map(_item, history)), run_config=config, previous_response_id=previous)


class LangChain:
    conversation = "chat"

    def message(self, said):
        from langchain_core.messages import AIMessage, HumanMessage, ToolMessage

        if said.role == "call":
            return AIMessage("", tool_calls=[{"name": "book", "args": json.loads(said.text), "id": said.extra}])
        if said.role == "answer":
            return ToolMessage(said.text, tool_call_id=said.extra)
        parts = [{"type": "text", "text": said.text}, {"type": "image", "url": said.extra}]
        return (HumanMessage if said.role == "user" else AIMessage)(parts if said.extra else said.text)

    def read(self, message):
        if message.type == "tool":
            return [Said("answer", message.text, message.tool_call_id)]
        calls = [Said("call", json.dumps(call["args"]), call["id"]) for call in getattr(message, "tool_calls", ())]
        return calls or [_of_content("user" if message.type == "human" else "assistant", message.content, "url")]

    async def turn(self, fence, book, model, history, ids, provider_keeps=False, **options):
        from tests.support.frameworks import on_langchain as sdk

        chat = self

        class Model(sdk.Follows):
            async def _agenerate(self, messages, *args, **named):
                reply = model([said for message in messages for said in chat.read(message)])
                return sdk.ChatResult(generations=[sdk.ChatGeneration(message=chat.message(reply))])

        middleware = [sdk.FenceMiddleware(fence, **options)]
        agent = sdk.create_agent(Model(script=sdk.Script()), [sdk.tool(book)], middleware=middleware)
        messages = list(map(self.message, history))
        await agent.ainvoke({"messages": messages}, {"configurable": {"thread_id": "chat", **ids}})


class PydanticAI:
    conversation = "chat"

    def message(self, said):
        from pydantic_ai import messages as sdk

        if said.role == "user":
            content = [said.text, sdk.ImageUrl(said.extra)] if said.extra else said.text
            return sdk.ModelRequest([sdk.UserPromptPart(content)])
        if said.role == "answer":
            return sdk.ModelRequest([sdk.ToolReturnPart("book", said.text, said.extra)])
        part = sdk.ToolCallPart("book", said.text, said.extra) if said.role == "call" else sdk.TextPart(said.text)
        return sdk.ModelResponse([part])

    def read(self, part):
        if part.part_kind == "tool-call":
            return Said("call", json.dumps(part.args_as_dict()), part.tool_call_id)
        if part.part_kind == "tool-return":
            return Said("answer", part.content, part.tool_call_id)
        if isinstance(part.content, str):
            return Said("assistant" if part.part_kind == "text" else "user", part.content)
        text, photo, *notes = part.content
        return Said("user", "".join([text, *notes]), photo.url)

    async def turn(self, fence, book, model, history, ids, provider_keeps=False, **options):
        from tests.support.frameworks import on_pydantic_ai as sdk

        async def say(messages, info):
            return self.message(model([self.read(part) for message in messages for part in message.parts]))

        agent = sdk.Agent(sdk.FunctionModel(say), tools=[book], capabilities=[sdk.FenceCapability(fence, **options)])
        *earlier, request = map(self.message, history)
        await agent.run(request.parts[0].content, message_history=earlier, conversation_id="chat", metadata=ids)


class GoogleADK:
    conversation = "trips/ada/chat"

    def event(self, said):
        from tests.support.frameworks.on_google_adk import Content, Event, Part

        parts = [Part(text=said.text)]
        if said.role == "call":
            parts = [Part(function_call={"id": said.extra, "name": "book", "args": json.loads(said.text)})]
        elif said.role == "answer":
            parts = [Part(function_response={"id": said.extra, "name": "book", "response": {"result": said.text}})]
        elif said.extra:
            parts.append(Part.from_uri(file_uri=said.extra, mime_type="image/png"))
        role = "user" if said.role in ("user", "answer") else "model"
        return Event(author="user" if said.role == "user" else "clerk", content=Content(role=role, parts=parts))

    def read(self, content):
        if call := content.parts[0].function_call:
            return Said("call", json.dumps(call.args), call.id)
        if answer := content.parts[0].function_response:
            return Said("answer", " ".join(answer.response.values()), answer.id)
        photo = "".join(part.file_data.file_uri for part in content.parts if part.file_data)
        role = "user" if content.role == "user" else "assistant"
        return Said(role, "".join(part.text or "" for part in content.parts), photo)

    async def turn(self, fence, book, model, history, ids, provider_keeps=False, **options):
        from tests.support.frameworks import on_google_adk as sdk

        chat = self

        class Model(sdk.BaseLlm):
            async def generate_content_async(self, llm_request, stream=False):
                yield sdk.LlmResponse(content=chat.event(model(list(map(chat.read, llm_request.contents)))).content)

        *earlier, request = map(self.event, history)
        driver = sdk.Drives("chat")
        await driver.load(earlier)
        agent = sdk.Agent(name="clerk", model=Model(model="scripted"), tools=[book])
        app = sdk.App(name="trips", root_agent=agent, plugins=[sdk.FencePlugin(fence, **options)])
        runner = sdk.Runner(app=app, session_service=driver.sessions)
        run = runner.run_async(**driver.ids, new_message=request.content, run_config=sdk.RunConfig(custom_metadata=ids))
        async for _ in run:
            pass


IN_THIS_ENVIRONMENT = {
    "loop": Loop(),
    "openai_agents": OpenAIAgents(),
    "langchain": LangChain(),
    "pydantic_ai": PydanticAI(),
}

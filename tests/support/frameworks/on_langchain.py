"""A conversation in LangChain."""

from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

from langchain.agents import create_agent
from langchain.agents.middleware import ToolRetryMiddleware
from langchain_core.language_models import BaseChatModel, GenericFakeChatModel
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage, SystemMessage, ToolMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import tool
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import Command, interrupt

from epochfence.agents import Fence, fenced
from epochfence.agents.langchain import FenceMiddleware
from epochfence.testing.adapter_scenes import Ask, Script
from tests.support.frameworks.conversation import Conversation, Reply, Retries, StreamingDriver
from tests.support.frameworks.ready_made_page import block_after
from tests.support.providers.clients import real_model


class ScriptedModel(GenericFakeChatModel):
    """Says what it is given, whatever tools there are."""

    def bind_tools(self, tools: Sequence[Any], **options: Any) -> Any:
        return self


def said(replies: Sequence[Reply]) -> Iterator[AIMessage]:
    for reply in replies:
        if isinstance(reply, str):
            yield AIMessage(reply)
        else:
            yield AIMessage("", tool_calls=[{"name": "book", "args": args, "id": call_id} for call_id, args in reply])


class OnLangChain(Conversation):
    """The checkpointer keeps it."""

    def __init__(self, *args: Any, **named: Any) -> None:
        super().__init__(*args, **named)
        self.saver: BaseCheckpointSaver[Any] = InMemorySaver()

    @asynccontextmanager
    async def _kept(self) -> AsyncIterator[None]:
        if self.folder is None:
            yield
            return
        from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver  # the environment of ADK lacks it

        async with AsyncSqliteSaver.from_conn_string(str(self.folder / "langchain.sqlite")) as self.saver:
            yield

    def tool(self) -> Any:
        @fenced(**self.options)
        async def book(seat: int, wait: float = 0, fails: bool = False, ask: bool = False) -> str:
            """Book a seat."""
            if ask and interrupt("sure?") != "yes":
                return "never mind"
            return await self.seats.take(seat, wait, fails)

        return book

    async def turn(self, fence: Fence, *replies: Reply, retries: Retries | None = None) -> list[str]:
        self.turn_count += 1
        async with self._kept():
            return await self._run(fence, {"messages": [HumanMessage("a seat, please")]}, replies, retries)

    async def resume(self, fence: Fence, *replies: Reply) -> list[str]:
        async with self._kept():
            state = await self._agent(fence, [], None).aget_state(self._config())
            if self.folder is not None and len(state.values.get("messages", ())) < 2:
                return await self._ask_again(fence, None if state.next else {"messages": ["a seat, please"]})
            return await self._run(fence, Command(resume="yes") if state.interrupts else None, replies, None)

    async def _ask_again(self, fence: Fence, said: Any) -> list[str]:
        """The crash came before the model's message was stored. The model asks again, unless it reads an answer."""

        class AsksOnce(Script):
            def reply(self, answers: Sequence[str], texts: Sequence[str]) -> Ask | str:
                self.answers = list(answers)
                return "done" if answers else Ask("book", {"seat": 12}, "call_again")

        script = AsksOnce()
        await agent_with(fence, {"book": self.book}, script, checkpointer=self.saver).ainvoke(said, self._config())
        return script.answers

    async def _run(self, fence: Fence, said: Any, replies: Sequence[Reply], retries: Retries | None) -> list[str]:
        state = await self._agent(fence, replies, retries).ainvoke(said, self._config())
        last = max(at for at, message in enumerate(state["messages"]) if isinstance(message, HumanMessage))
        return [str(message.content) for message in state["messages"][last:] if isinstance(message, ToolMessage)]

    def _agent(self, fence: Fence, replies: Sequence[Reply], retries: Retries | None) -> Any:
        middleware: list[Any] = [FenceMiddleware(fence)]
        if retries is not None:
            retry = ToolRetryMiddleware(max_retries=3, initial_delay=0.1)
            middleware.insert(0 if retries == "outside" else 1, retry)
        model = ScriptedModel(messages=said(replies))
        return create_agent(model, [tool(self.book)], checkpointer=self.saver, middleware=middleware)

    def _config(self) -> Any:
        return {"configurable": {"thread_id": self.name, **self.ids}}


class Follows(BaseChatModel):
    """Replies as its script says."""

    script: Any

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, tools: Sequence[Any], **options: Any) -> Any:
        return self

    def _generate(self, messages: Any, *args: Any, **options: Any) -> ChatResult:
        texts = {kind: [message.text for message in messages if message.type == kind] for kind in ("tool", "human")}
        reply = self.script.reply(texts["tool"], texts["human"])
        if isinstance(reply, Ask):
            says = AIMessage("", tool_calls=[{"name": reply.tool, "args": reply.arguments, "id": reply.tool_call_id}])
        else:
            says = AIMessage(reply)
        return ChatResult(generations=[ChatGeneration(message=says)])

    async def _agenerate(self, messages: Any, *args: Any, **options: Any) -> ChatResult:
        return self._generate(messages)


def agent_with(fence: Fence, tools: Mapping[str, Any], script: Script, **options: Any) -> Any:
    options.setdefault("middleware", [FenceMiddleware(fence)])
    model = real_model(script, tools) or Follows(script=script)
    return create_agent(model, [tool(name)(function) for name, function in tools.items()], **options)


class Drives(StreamingDriver):
    def __init__(self, conversation: str) -> None:
        super().__init__(conversation)
        self.saver = InMemorySaver()
        self.thread = self.next = {"configurable": {"thread_id": conversation}}

    def agent_for(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> Any:
        return agent_with(fence, tools, script, checkpointer=self.saver)

    async def turn(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> None:
        self.agent = self.agent_for(fence, tools, script)
        config = {"configurable": self.next["configurable"] | self.begin_turn()}
        self.next = self.thread
        if not self.streams:
            await self.agent.ainvoke({"messages": [self.says]}, config)
            return
        async for message, place in self.agent.astream({"messages": [self.says]}, config, stream_mode="messages"):
            if place["langgraph_node"] == "model":
                self.streamed.append(message.text)

    def sub_agent(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> Any:
        async def helper(request: str) -> str:
            """Let another agent do it."""
            return (await agent_with(fence, tools, script).ainvoke({"messages": [request]}))["messages"][-1].text

        return helper

    async def save(self) -> Any:
        return self.remember(await self.agent.aget_state(self.next))

    async def load(self, saved: Any) -> None:
        self.go_back_to(saved)
        self.next = saved.config

    async def trim(self) -> None:
        """A summary stands for all replies, because a turn without one gets its calls restored."""
        gone = [RemoveMessage(id=message.id) for message in (await self.save()).values["messages"][1:]]
        await self.agent.aupdate_state(self.thread, {"messages": [*gone, AIMessage("a summary")]})


class DrivesOwnGraph(Drives):
    """The graph of docs/guides/frameworks.md, in place of `create_agent`."""

    def agent_for(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> Any:
        made = [tool(name)(function) for name, function in tools.items()]
        model = real_model(script, tools) or Follows(script=script)
        guard = FenceMiddleware(fence)
        graph = StateGraph(MessagesState)
        graph.add_node("model", guard.model_node(model.bind_tools(made)))
        graph.add_node("tools", ToolNode(made, awrap_tool_call=guard.awrap_tool_call))
        graph.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")
        return graph.compile(checkpointer=self.saver)


class DrivesOwnNodes(Drives):
    """The hand-written nodes of docs/guides/frameworks.md."""

    def agent_for(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> Any:
        page = {"fence": fence, "FenceMiddleware": FenceMiddleware, "SystemMessage": SystemMessage}
        page["tools"] = {name: tool(name)(function) for name, function in tools.items()}
        page["model"] = real_model(script, tools) or Follows(script=script)
        exec(block_after("**Hand-written nodes.**"), page)
        graph = StateGraph(MessagesState).add_node("model", page["call_model"]).add_node("tools", page["call_tools"])
        graph.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")
        return graph.compile(checkpointer=self.saver)

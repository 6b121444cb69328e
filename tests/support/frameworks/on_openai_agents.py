"""A conversation in OpenAI Agents."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from agents import (
    Agent,
    FunctionTool,
    Runner,
    RunState,
    SessionSettings,
    SQLiteSession,
    function_tool,
    set_tracing_disabled,
)
from agents.testing import ModelStep, ScriptedModel
from agents.testing.model import assistant_message, function_call
from pydantic import BaseModel

from epochfence.agents import Fence, fenced
from epochfence.agents.openai_agents import fenced_run, fenced_tool
from epochfence.testing.adapter_scenes import Ask, Script
from tests.support.frameworks.conversation import Conversation, Reply, Retries, StreamingDriver, new_turn
from tests.support.providers.clients import real_model

set_tracing_disabled(True)


def scripted(replies: Sequence[Reply]) -> ScriptedModel:
    """Says what it is given."""
    return ScriptedModel(
        [
            [assistant_message(reply)]
            if isinstance(reply, str)
            else [function_call("book", args, call_id=call_id) for call_id, args in reply]
            for reply in replies
        ]
    )


class OnOpenAIAgents(Conversation):
    """A session keeps it. A run that waits for an approval is kept as JSON."""

    resumes_runs = False
    retries = False
    one_id_for_two = ()
    refusal = "Invalid JSON input"

    def __init__(self, *args: Any, **named: Any) -> None:
        super().__init__(*args, **named)
        self.session = SQLiteSession(self.name, self.folder / "session.sqlite" if self.folder else ":memory:")
        self.waits: dict[str, Any] = {}

    def tool(self) -> Any:
        @fenced(**self.options)
        async def book(seat: int, wait: float = 0, fails: bool = False, ask: bool = False) -> str:
            """Book a seat."""
            return await self.seats.take(seat, wait, fails)

        return book

    async def turn(self, fence: Fence, *replies: Reply, retries: Retries | None = None) -> list[str]:
        self.turn_count += 1
        return await self._run(fence, self._agent(fence, replies), "a seat, please")

    async def resume(self, fence: Fence, *replies: Reply) -> list[str]:
        agent = self._agent(fence, replies)
        state = await RunState.from_json(agent, self.waits)
        for item in state.get_interruptions():
            state.approve(item)
        return await self._run(fence, agent, state)

    async def _run(self, fence: Fence, agent: Agent[Any], said: Any) -> list[str]:
        ended = await Runner.run(
            agent, said, session=self.session, run_config=fenced_run(fence, self.name, session=self.session, **self.ids)
        )
        self.waits = ended.to_state().to_json() if ended.interruptions else {}
        return [str(item.output) for item in ended.new_items if item.type == "tool_call_output_item"]

    def _agent(self, fence: Fence, replies: Sequence[Reply]) -> Agent[Any]:
        asks = any("ask" in args for reply in replies if not isinstance(reply, str) for _, args in reply)
        tool = fenced_tool(self.book, fence, needs_approval=asks or bool(self.waits), strict_mode=False)
        return Agent("clerk", model=scripted(replies), tools=[tool])


def follows(script: Script) -> ScriptedModel:
    """Replies as its script says."""

    def say(call: Any) -> Any:
        answers = [str(item["output"]) for item in call.input if item.get("type") == "function_call_output"]
        reply = script.reply(answers, [str(item["content"]) for item in call.input if item.get("role") == "user"])
        if isinstance(reply, Ask):
            return [function_call(reply.tool, reply.arguments, call_id=reply.tool_call_id)]
        return [assistant_message(reply)]

    return ScriptedModel([ModelStep.respond(say) for _ in range(20)])


def agent_with(fence: Fence, tools: Mapping[str, Any], script: Script, name: str = "clerk") -> Agent[Any]:
    def made(name: str, function: Any) -> FunctionTool:
        if isinstance(function, FunctionTool):
            return function
        if fence.tool_of(function) is None:
            return fenced_tool(function_tool(function), fence)
        return fenced_tool(function, fence, name_override=name)

    return Agent(
        name, model=real_model(script, tools) or follows(script), tools=[made(*named) for named in tools.items()]
    )


class Request(BaseModel):
    request: str


class Drives(StreamingDriver):
    handoff = Ask("transfer_to_second", {}, "call_over")

    def __init__(self, conversation: str) -> None:
        super().__init__(conversation)
        self.session = SQLiteSession(conversation)
        self.settings = SessionSettings()

    async def turn(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> None:
        config = fenced_run(
            fence, self.conversation, session=self.session, session_settings=self.settings, **self.begin_turn()
        )
        await self.run(self.agent_for(fence, tools, script), self.says, session=self.session, run_config=config)

    def agent_for(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> Agent[Any]:
        agent = agent_with(fence, tools, script)
        agent.handoffs = [agent_with(fence, tools, script, "second")]
        return agent

    async def run(self, agent: Agent[Any], said: Any, **options: Any) -> Any:
        if not self.streams:
            return await Runner.run(agent, said, **options)
        ended = Runner.run_streamed(agent, said, **options)
        async for event in ended.stream_events():
            if event.type == "raw_response_event" and event.data.type == "response.output_text.delta":
                self.streamed.append(event.data.delta)
        return ended

    def sub_agent(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> Any:
        return agent_with(fence, tools, script, "helper").as_tool("helper", "Another agent.", parameters=Request)

    async def save(self) -> Any:
        return self.remember(await self.session.get_items())

    async def load(self, saved: Any) -> None:
        self.go_back_to(saved)
        await self.session.clear_session()
        await self.session.add_items(saved)

    async def trim(self) -> None:
        self.settings = SessionSettings(limit=1)
        self.trims_each_turn = True


class DrivesWithoutSession(Drives):
    """The program keeps the result of `to_input_list`, as JSON. A run that fails leaves only the user's message."""

    def __init__(self, conversation: str) -> None:
        super().__init__(conversation)
        self.items: list[Any] = []

    async def turn(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> None:
        self.items = [*self.items, {"role": "user", "content": self.says}]
        ids = {**new_turn(), "after": self.ids_of_turn["turn"]}
        config = fenced_run(fence, self.conversation, **ids)
        ended = await self.run(self.agent_for(fence, tools, script), self.items, run_config=config)
        self.ids_of_turn = ids
        self.items = json.loads(json.dumps(ended.to_input_list()))

    async def save(self) -> Any:
        return self.remember(list(self.items))

    async def load(self, saved: Any) -> None:
        self.go_back_to(saved)
        self.items = saved

    async def trim(self) -> None:
        self.items = []

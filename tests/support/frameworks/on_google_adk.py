"""A conversation in Google's Agent Development Kit."""

from collections.abc import Mapping
from typing import Any

from google.adk import Agent, Runner
from google.adk.agents.run_config import RunConfig, StreamingMode
from google.adk.apps import App
from google.adk.events import Event, EventActions
from google.adk.events.event_actions import EventCompaction
from google.adk.models import BaseLlm, LlmResponse
from google.adk.sessions import InMemorySessionService
from google.adk.tools import AgentTool, BaseTool, FunctionTool
from google.genai.types import Content, FunctionCall, Part

from epochfence.agents import Fence
from epochfence.agents.google_adk import FencePlugin
from epochfence.agents.history.restored_ids import is_restored_id
from epochfence.testing.adapter_scenes import Ask, Script
from tests.support.frameworks.conversation import StreamingDriver
from tests.support.providers.clients import real_model


class Follows(BaseLlm):
    """Replies as its script says."""

    model: str = "scripted"
    script: Any

    async def generate_content_async(self, llm_request: Any, stream: bool = False) -> Any:
        parts = [(content.role, part) for content in llm_request.contents for part in content.parts]
        answers = [str(part.function_response.response) for _, part in parts if part.function_response]
        reply = self.script.reply(answers, [part.text for role, part in parts if part.text and role == "user"])
        if isinstance(reply, Ask):
            says = Part(function_call=FunctionCall(id=reply.tool_call_id, name=reply.tool, args=reply.arguments))
        else:
            says = Part(text=reply)
        yield LlmResponse(content=Content(role="model", parts=[says]))


class RenamedTool(FunctionTool):
    """ADK would declare the name of the function to the model."""

    def _get_declaration(self) -> Any:
        return super()._get_declaration().model_copy(update={"name": self.name})


def agent_with(tools: Mapping[str, Any], script: Script, name: str = "clerk", **options: Any) -> Agent:
    made = [tool if isinstance(tool, BaseTool) else RenamedTool(tool) for tool in tools.values()]
    for tool, known_as in zip(made, tools, strict=True):
        tool.name = known_as
    return Agent(name=name, model=real_model(script, tools) or Follows(script=script), tools=made, **options)


class Drives(StreamingDriver):
    def __init__(self, conversation: str) -> None:
        super().__init__(f"trips/ada/{conversation}")
        self.sessions = InMemorySessionService()
        self.ids = {"user_id": "ada", "session_id": conversation}

    async def run(self, fence: Fence, agent: Any, *parts: Part) -> list[Event]:
        app = App(name="trips", root_agent=agent, plugins=[FencePlugin(fence)])
        self.runner = Runner(app=app, session_service=self.sessions, auto_create_session=True)
        said = Content(role="user", parts=parts or [Part(text=self.says)])
        is_resumed = any(part.function_response for part in parts)
        mode = StreamingMode.SSE if self.streams else StreamingMode.NONE
        config = RunConfig(custom_metadata=self.ids_of_turn if is_resumed else self.begin_turn(), streaming_mode=mode)
        events = [event async for event in self.runner.run_async(**self.ids, new_message=said, run_config=config)]
        self.streamed += [part.text or "" for event in events if event.content for part in event.content.parts]
        return events

    async def turn(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> None:
        await self.run(fence, agent_with(tools, script))

    def sub_agent(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> Any:
        return AgentTool(agent_with(tools, script, "helper"))

    async def session(self) -> Any:
        return await self.sessions.get_session(app_name="trips", **self.ids)

    async def save(self) -> Any:
        return self.remember(list((await self.session()).events))

    async def load(self, saved: Any) -> None:
        self.go_back_to(saved)
        await self.sessions.delete_session(app_name="trips", **self.ids)
        session = await self.sessions.create_session(app_name="trips", **self.ids)
        for event in saved:
            await self.sessions.append_event(session, event)

    async def trim(self) -> None:
        session = await self.session()
        first, *_, last = session.events
        summary = Content(role="model", parts=[Part(text="a summary")])
        compaction = EventCompaction(
            start_timestamp=first.timestamp, end_timestamp=last.timestamp, compacted_content=summary
        )
        await self.sessions.append_event(session, Event(author="user", actions=EventActions(compaction=compaction)))

    async def rewind(self, fence: Fence, saved: Any) -> None:
        first_later = (await self.save())[len(saved)]
        self.go_back_to(saved)
        await fence.rollback(self.conversation, after_turn=self.ids_of_turn["turn"])
        await self.runner.rewind_async(**self.ids, rewind_before_invocation_id=first_later.invocation_id)


class DrivesTwoAgents(Drives):
    """The clerk may hand the rest of a turn to a second agent. The next turn begins with the clerk again."""

    handoff = Ask("transfer_to_agent", {"agent_name": "second"}, "call_over")

    async def turn(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> None:
        second = agent_with(tools, script, "second", disallow_transfer_to_parent=True)
        await self.run(fence, agent_with(tools, script, sub_agents=[second]))

    async def quoted(self) -> list[str]:
        """The arguments and answers that ADK itself has stored, as it quotes them to the other agent."""
        events = [event for event in await self.save() if set(event.custom_metadata or ()) <= {"turn", "after"}]
        calls = [call for event in events for call in event.get_function_calls() if not is_restored_id(call.id)]
        answers = [one for event in events for one in event.get_function_responses() if not is_restored_id(one.id)]
        return [str(dict(sorted(call.args.items()))) for call in calls] + [str(one.response) for one in answers]

"""A conversation in Pydantic AI."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from pydantic_ai import (
    Agent,
    ApprovalRequired,
    DeferredToolRequests,
    DeferredToolResults,
    ModelHTTPError,
    RunContext,
    Tool,
    capture_run_messages,
)
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.messages import (
    ModelMessage,
    ModelMessagesTypeAdapter,
    ModelResponse,
    TextPart,
    ToolCallPart,
)
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from epochfence.agents import Fence, fenced
from epochfence.agents.pydantic_ai import FenceCapability
from epochfence.testing.adapter_scenes import Ask, Script
from tests.support.frameworks.conversation import Conversation, Reply, Retries, StreamingDriver
from tests.support.providers.clients import real_model


def scripted(replies: Sequence[Reply]) -> FunctionModel:
    """Says what it is given, whatever it is asked."""
    left = iter(replies)

    async def say(messages: Any, info: Any) -> ModelResponse:
        reply = next(left)
        if isinstance(reply, str):
            return ModelResponse([TextPart(reply)])
        return ModelResponse([ToolCallPart("book", args, tool_call_id=call_id) for call_id, args in reply])

    return FunctionModel(say)


class Retry(AbstractCapability[Any]):
    """Executes a tool again that has failed."""

    def __init__(self, where: Retries) -> None:
        self.where = where

    def get_ordering(self) -> CapabilityOrdering:
        return CapabilityOrdering(wrapped_by=[FenceCapability] if self.where == "inside" else [], position="innermost")

    async def wrap_tool_execute(self, ctx: Any, *, handler: Any, args: Any, **rest: Any) -> Any:
        for _ in range(3):
            try:
                return await handler(args)
            except Exception as error:  # noqa: BLE001 - it retries whatever it is
                failure = error
        raise failure


class Keep(AbstractCapability[Any]):
    """Writes the messages down before a tool runs."""

    def __init__(self, keep: Callable[[list[ModelMessage]], None]) -> None:
        self.keep = keep

    async def wrap_tool_execute(self, ctx: Any, *, handler: Any, args: Any, **rest: Any) -> Any:
        self.keep(ctx.messages)
        return await handler(args)


class OnPydanticAI(Conversation):
    """The program keeps the messages, as JSON."""

    one_id_for_two = ("run",)
    asked: Sequence[str] = ()

    def __init__(self, *args: Any, **named: Any) -> None:
        super().__init__(*args, **named)
        path = self.folder and self.folder / "messages.json"
        self.kept = path.read_bytes() if path and path.exists() else None

    def keep(self, messages: list[ModelMessage]) -> None:
        """For the next run."""
        self.kept = ModelMessagesTypeAdapter.dump_json(messages)
        if self.folder is not None:
            (self.folder / "messages.json").write_bytes(self.kept)

    def tool(self) -> Any:
        @fenced(**self.options)
        async def book(ctx: RunContext, seat: int, wait: float = 0, fails: bool = False, ask: bool = False) -> str:
            """Book a seat."""
            if ask and not ctx.tool_call_approved:
                raise ApprovalRequired
            return await self.seats.take(seat, wait, fails)

        return book

    async def turn(self, fence: Fence, *replies: Reply, retries: Retries | None = None) -> list[str]:
        self.turn_count += 1
        return await self._run(fence, replies, retries, "a seat, please", None)

    async def resume(self, fence: Fence, *replies: Reply) -> list[str]:
        return await self._run(fence, replies, None, None, None)

    async def _run(
        self, fence: Fence, replies: Sequence[Reply], retries: Retries | None, said: str | None, results: Any
    ) -> list[str]:
        capabilities: list[Any] = [
            Keep(self.keep),
            FenceCapability(fence),
            *([] if retries is None else [Retry(retries)]),
        ]
        agent = Agent(
            scripted(replies), tools=[self.book], output_type=[str, DeferredToolRequests], capabilities=capabilities
        )
        history = None if self.kept is None else ModelMessagesTypeAdapter.validate_json(self.kept)
        if said is None and history and self.asked:
            results = DeferredToolResults(approvals=dict.fromkeys(self.asked, True))
        ended = await agent.run(
            said, message_history=history, deferred_tool_results=results, conversation_id=self.name, metadata=self.ids
        )
        self.asked = [call.tool_call_id for call in getattr(ended.output, "approvals", [])]
        self.keep(ended.all_messages())
        new = ended.new_messages()
        return [str(part.content) for message in new for part in message.parts if part.part_kind in _TOLD]


_TOLD = ("tool-return", "retry-prompt")


def follows(script: Script) -> FunctionModel:
    """Replies as its script says."""

    async def say(messages: list[ModelMessage], info: Any) -> ModelResponse:
        parts = [part for message in messages for part in message.parts]
        answers = [str(part.content) for part in parts if part.part_kind in _TOLD]
        reply = script.reply(answers, [str(part.content) for part in parts if part.part_kind == "user-prompt"])
        if isinstance(reply, Ask):
            return ModelResponse([ToolCallPart(reply.tool, reply.arguments, reply.tool_call_id)])
        return ModelResponse([TextPart(reply)])

    async def stream(messages: list[ModelMessage], info: Any) -> Any:
        (part,) = (await say(messages, info)).parts
        if isinstance(part, TextPart):
            yield part.content
        else:
            yield {0: DeltaToolCall(part.tool_name, part.args_as_json_str(), tool_call_id=part.tool_call_id)}

    return FunctionModel(say, stream_function=stream)


def agent_with(fence: Fence, tools: Mapping[str, Any], script: Script, **options: Any) -> Agent[Any, Any]:
    options.setdefault("capabilities", [FenceCapability(fence)])
    model = real_model(script, tools) or follows(script)
    return Agent(model, tools=[Tool(function, name=name) for name, function in tools.items()], **options)


class Drives(StreamingDriver):
    kept = b"[]"

    async def turn(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> None:
        history = ModelMessagesTypeAdapter.validate_json(self.kept)
        agent = agent_with(fence, tools, script)
        options = {"event_stream_handler": self._show} if self.streams else {}
        with capture_run_messages() as messages:
            try:
                ended = await agent.run(
                    self.says,
                    message_history=history,
                    conversation_id=self.conversation,
                    metadata=self.begin_turn(),
                    **options,
                )
            except (ModelHTTPError, asyncio.CancelledError):
                self.kept = ModelMessagesTypeAdapter.dump_json(messages)
                raise
        self.kept = ModelMessagesTypeAdapter.dump_json([*history, *ended.new_messages()])

    async def _show(self, context: Any, events: Any) -> None:
        async for event in events:
            if event.event_kind == "part_end" and event.part.part_kind == "text":
                self.streamed.append(event.part.content)

    def sub_agent(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> Any:
        async def helper(request: str) -> str:
            """Let another agent do it."""
            return (await agent_with(fence, tools, script).run(request)).output

        return helper

    async def save(self) -> Any:
        return self.remember(bytes(bytearray(self.kept)))  # a copy

    async def load(self, saved: Any) -> None:
        self.go_back_to(saved)
        self.kept = saved

    async def trim(self) -> None:
        self.kept = ModelMessagesTypeAdapter.dump_json(ModelMessagesTypeAdapter.validate_json(self.kept)[-1:])

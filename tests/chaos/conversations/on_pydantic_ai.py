"""A turn in Pydantic AI. The program stores the history after each run, so an interrupted turn begins again."""

from pathlib import Path

from pydantic_ai import Agent
from pydantic_ai.messages import ModelMessagesTypeAdapter, ModelRequest, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from epochfence.agents import Fence
from epochfence.agents.pydantic_ai import FenceCapability
from tests.chaos.conversations.model import Model


def _scripted(model: Model) -> FunctionModel:
    async def reply(messages: list, info: object) -> ModelResponse:
        texts = [str(part.content) for one in messages if isinstance(one, ModelRequest) for part in one.parts]
        earlier = [part.args_as_dict() for one in messages for part in one.parts if isinstance(part, ToolCallPart)]
        calls = [ToolCallPart(call.name, call.arguments, call.id) for call in model.reply(texts, earlier)]
        return ModelResponse(calls or [TextPart("Done.")])

    return FunctionModel(reply)


class Clerk:
    def __init__(self, fence: Fence, tools: list, folder: Path, **options: str) -> None:
        self._folder = folder
        self._agent = Agent(tools=tools, capabilities=[FenceCapability(fence, **options)])

    async def turn(self, conversation: str, said: str, model: Model, ids: dict, *, is_retry: bool) -> None:
        stored, new = self._folder / conversation, self._folder / f"{conversation}.new"
        history = ModelMessagesTypeAdapter.validate_json(stored.read_bytes()) if stored.exists() else None
        ended = await self._agent.run(
            said, model=_scripted(model), message_history=history, conversation_id=conversation, metadata=ids
        )
        new.write_bytes(ended.all_messages_json())
        new.replace(stored)

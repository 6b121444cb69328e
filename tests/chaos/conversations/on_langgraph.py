"""A turn in LangGraph, with a checkpointer and the default durability. An interrupted turn is resumed."""

from contextvars import ContextVar
from pathlib import Path

import aiosqlite
from langchain.agents import create_agent
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, HumanMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import tool
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver

from epochfence.agents import Fence
from epochfence.agents.langchain import FenceMiddleware
from tests.chaos.conversations.model import Model

_MODEL: ContextVar[Model] = ContextVar("model")


def _reply(messages: list) -> list:
    earlier = [call["args"] for message in messages for call in getattr(message, "tool_calls", ())]
    return _MODEL.get().reply([message.text for message in messages if not isinstance(message, AIMessage)], earlier)


class _Scripted(BaseChatModel):
    _llm_type = "scripted"

    def bind_tools(self, tools: object, **options: object) -> "_Scripted":
        return self

    def _generate(self, messages: list, *_: object, **options: object) -> ChatResult:
        calls = [{"id": call.id, "name": call.name, "args": call.arguments} for call in _reply(messages)]
        return ChatResult(generations=[ChatGeneration(message=AIMessage("" if calls else "Done.", tool_calls=calls))])


class Clerk:
    def __init__(self, fence: Fence, tools: list, folder: Path, **options: str) -> None:
        self._folder = folder
        self._agent = create_agent(_Scripted(), list(map(tool, tools)), middleware=[FenceMiddleware(fence, **options)])

    async def turn(self, conversation: str, said: str, model: Model, ids: dict, *, is_retry: bool) -> None:
        _MODEL.set(model)
        config = {"configurable": {"thread_id": conversation, **ids}}
        async with aiosqlite.connect(self._folder / conversation) as database:
            await database.execute("PRAGMA synchronous = OFF")  # only processes are killed, not the machine
            agent = self._agent.copy({"checkpointer": AsyncSqliteSaver(database)})
            state = await agent.aget_state(config) if is_retry else None
            if state is not None and state.tasks:
                await agent.ainvoke(None, config)
            if not any(text.startswith(said) for text in model.read):
                await agent.ainvoke({"messages": [HumanMessage(said)]}, config)

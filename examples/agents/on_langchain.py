"""A LangChain agent that books two seats, one of them too slowly. Run it: python examples/agents/on_langchain.py"""

import asyncio
from typing import Any
from uuid import uuid4

from langchain.agents import create_agent
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver

from epochfence.agents import Fence, Undo, fenced_create, this_call
from epochfence.agents.langchain import FenceMiddleware

SEATS: dict[str, int] = {}
"""Who holds which seat, by the key of the call that took it. In life, a database."""


async def free(undo: Undo) -> None:
    """What the call took is free afterwards. It may have taken nothing."""
    SEATS.pop(undo.uuid, None)


@fenced_create(undo=free, timeout=2)
async def book(seat: int) -> str:
    """Book a seat."""
    SEATS[this_call().uuid] = seat
    await asyncio.sleep(4 if seat == 13 else 0)  # too late for the model
    return f"seat {seat} is yours"


class Scripted(GenericFakeChatModel):
    """Stands in for a model: in life, create_agent("openai:gpt-5", …)."""

    def bind_tools(self, tools: Any, **options: Any) -> Any:
        return self


def asks_for(seat: int) -> AIMessage:
    return AIMessage("", tool_calls=[{"name": "book", "args": {"seat": seat}, "id": f"call_{seat}"}])


async def main() -> None:
    trip = str(uuid4())  # the conversation. In life it is kept, so that a crashed program finds its calls again
    model = Scripted(messages=iter([asks_for(12), asks_for(13), AIMessage("You have seat 12.")]))
    async with Fence.open([book], journal="agent.sqlite", name="shop") as fence:
        agent = create_agent(model, [tool(book)], checkpointer=InMemorySaver(), middleware=[FenceMiddleware(fence)])
        said = {"messages": [("user", "Seats 12 and 13, please")]}
        ended = await agent.ainvoke(said, {"configurable": {"thread_id": trip, "turn": "m1", "after": None}})
        for message in ended["messages"]:
            print(f"{message.type}: {message.content}")
    print("held:", *SEATS.values())


if __name__ == "__main__":
    asyncio.run(main())

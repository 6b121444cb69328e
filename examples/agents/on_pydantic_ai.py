"""A Pydantic AI agent that books two seats, one of them too slowly. Run it: python examples/agents/on_pydantic_ai.py"""

import asyncio
from uuid import uuid4

from pydantic_ai import Agent, ModelMessage, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import AgentInfo, FunctionModel

from epochfence.agents import Fence, Undo, fenced_create, this_call
from epochfence.agents.pydantic_ai import FenceCapability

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


def scripted(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
    """Stands in for a model: in life, Agent("openai:gpt-5", …)."""
    asked = sum(isinstance(message, ModelResponse) for message in messages)
    if asked == 2:
        return ModelResponse([TextPart("You have seat 12.")])
    return ModelResponse([ToolCallPart("book", {"seat": 12 + asked})])


async def main() -> None:
    trip = str(uuid4())  # the conversation. In life it is kept, so that a crashed program finds its calls again
    async with Fence.open([book], journal="agent.sqlite", name="shop") as fence:
        agent = Agent(FunctionModel(scripted), tools=[book], capabilities=[FenceCapability(fence)])
        ended = await agent.run("Seats 12 and 13, please", conversation_id=trip, metadata={"turn": "m1", "after": None})
        for message in ended.all_messages():
            for part in message.parts:
                print(f"{part.part_kind}: {part.args if isinstance(part, ToolCallPart) else part.content}")
    print("held:", *SEATS.values())


if __name__ == "__main__":
    asyncio.run(main())

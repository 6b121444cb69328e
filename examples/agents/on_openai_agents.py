"""An OpenAI agent that books two seats, one of them too slowly. Run it: python examples/agents/on_openai_agents.py"""

import asyncio
from uuid import uuid4

from agents import Agent, Runner
from agents.testing import ScriptedModel
from agents.testing.model import assistant_message, function_call

from epochfence.agents import Fence, Undo, fenced_create, this_call
from epochfence.agents.openai_agents import fenced_run, fenced_tool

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


async def main() -> None:
    trip = str(uuid4())  # the conversation. In life it is kept, so that a crashed program finds its calls again
    # Stands in for a model: in life, Agent(…, model="gpt-5").
    model = ScriptedModel(
        [
            [function_call("book", {"seat": 12}, call_id="call_12")],
            [function_call("book", {"seat": 13}, call_id="call_13")],
            [assistant_message("You have seat 12.")],
        ]
    )
    async with Fence.open([book], journal="agent.sqlite", name="shop") as fence:
        agent = Agent("clerk", model=model, tools=[fenced_tool(book, fence)])
        here = fenced_run(fence, trip, turn="m1", after=None, tracing_disabled=True)
        ended = await Runner.run(agent, "Seats 12 and 13, please", run_config=here)
        for item in ended.new_items:
            print(f"{item.type}: {getattr(item, 'output', '')}")
        print(ended.final_output)
    print("held:", *SEATS.values())


if __name__ == "__main__":
    asyncio.run(main())

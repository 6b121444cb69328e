"""An ADK agent that books two seats, one of them too slowly. Run it: python examples/agents/on_google_adk.py"""

import asyncio
from typing import Any
from uuid import uuid4

from google.adk import Agent, Runner
from google.adk.agents import RunConfig
from google.adk.apps import App
from google.adk.models import BaseLlm, LlmResponse
from google.adk.sessions import InMemorySessionService
from google.genai.types import Content, Part

from epochfence.agents import Fence, Undo, fenced_create, this_call
from epochfence.agents.google_adk import FencePlugin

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


class Scripted(BaseLlm):
    """Stands in for a model: in life, Agent(…, model="gemini-flash-latest")."""

    says: list[Part]

    async def generate_content_async(self, llm_request: Any, stream: bool = False) -> Any:
        yield LlmResponse(content=Content(role="model", parts=[self.says.pop(0)]))


async def main() -> None:
    trip = str(uuid4())  # the session. In life it is kept, so that a crashed program finds its calls again
    asks = [Part.from_function_call(name="book", args={"seat": seat}) for seat in (12, 13)]
    agent = Agent(
        name="clerk", model=Scripted(model="scripted", says=[*asks, Part(text="You have seat 12.")]), tools=[book]
    )
    async with Fence.open([book], journal="agent.sqlite", name="shop") as fence:
        app = App(name="trips", root_agent=agent, plugins=[FencePlugin(fence)])
        runner = Runner(app=app, session_service=InMemorySessionService(), auto_create_session=True)
        said = Content(role="user", parts=[Part(text="Seats 12 and 13, please")])
        config = RunConfig(custom_metadata={"turn": "m1", "after": None})
        async for event in runner.run_async(user_id="ada", session_id=trip, new_message=said, run_config=config):
            for answer in event.get_function_responses():
                print("tool:", answer.response)
    print("held:", *SEATS.values())


if __name__ == "__main__":
    asyncio.run(main())

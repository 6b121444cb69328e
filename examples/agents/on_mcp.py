"""An MCP server that books seats, one of them too slowly. Run it: python examples/agents/on_mcp.py

That talks to the server in the same process. `python examples/agents/on_mcp.py serve` is the server on standard input.
"""

import asyncio
import sys
from uuid import uuid4

from mcp import Client
from mcp.server.mcpserver import MCPServer

from epochfence.agents import Fence, Undo, fenced_create, this_call
from epochfence.agents.mcp import FencedTools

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
    async with Fence.open([book], journal="agent.sqlite", name="shop") as fence:
        server = MCPServer("bookings", extensions=[FencedTools(fence)])
        server.add_tool(book)
        if sys.argv[1:] == ["serve"]:
            await server.run_stdio_async()
            return
        async with Client(server) as client:
            for seat in (12, 13):
                # With a key, a client may ask again after a timeout, and gets the same answer.
                which = {"dev.epochfence/idempotency-key": f"{trip}/{seat}"}
                said = await client.call_tool("book", {"seat": seat}, meta=which)
                print(said.content[0].text)
    print("held:", *SEATS.values())


if __name__ == "__main__":
    asyncio.run(main())

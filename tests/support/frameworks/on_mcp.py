"""A conversation whose tools are on an MCP server."""

import json
from abc import abstractmethod
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from mcp import Client
from mcp.server.extension import Extension
from mcp.server.mcpserver import Context, MCPServer
from mcp_types import ElicitRequest, ElicitRequestFormParams, ElicitResult, InputRequiredResult

from epochfence.agents import Fence, fenced
from epochfence.agents.mcp import FencedTools
from epochfence.testing.adapter_scenes import Ask, Driver, Script
from tests.support.frameworks.conversation import Conversation, Reply, Retries

QUESTION = ElicitRequest(
    params=ElicitRequestFormParams(message="sure?", requested_schema={"type": "object", "properties": {}})
)
YES = {"sure": ElicitResult(action="accept", content={})}


class OverMCP(Conversation):
    """The agent's program keeps what the model has asked for and what it was told. It says which call it is."""

    def __init__(self, *args: Any, **named: Any) -> None:
        super().__init__(*args, **named)
        path = self.folder and self.folder / "calls.json"
        self.messages = 0
        self.waiting: list[Any] = json.loads(path.read_text()) if path and path.exists() else []
        self.asked = False

    async def turn(self, fence: Fence, *replies: Reply, retries: Retries | None = None) -> list[str]:
        return await self._run(self.server(fence, retries), replies, None)

    async def resume(self, fence: Fence, *replies: Reply) -> list[str]:
        return await self._run(self.server(fence, None), replies, YES if self.asked else None)

    async def _run(self, server: Any, replies: Iterable[Reply], answers: Any) -> list[str]:
        told: list[str] = []
        async with self.client(server) as client:
            if self.waiting:
                told += await self._call(client, answers)
            for reply in replies:
                if isinstance(reply, str):
                    continue
                self.messages += 1
                seen = Counter[str]()
                self.waiting = []
                for call_id, args in reply:
                    self.waiting.append((f"{self.name}/{self.messages}/{call_id}/{seen[call_id]}", args))
                    seen[call_id] += 1
                if self.folder is not None:
                    (self.folder / "calls.json").write_text(json.dumps(self.waiting))
                told += await self._call(client, None)
        return told

    async def _call(self, client: Any, answers: Any) -> list[str]:
        told = []
        for key, args in self.waiting:
            result = await self.session(client).call_tool(
                "book",
                args,
                meta={"dev.epochfence/idempotency-key": key},
                input_responses=answers,
                allow_input_required=True,
            )
            if isinstance(result, InputRequiredResult):
                self.asked = True
                return []
            told.append(" ".join(part.text for part in result.content))
        self.waiting, self.asked = [], False
        return told

    @abstractmethod
    def server(self, fence: Fence, retries: Retries | None) -> Any:
        """With the tool."""

    @abstractmethod
    def client(self, server: Any) -> Any:
        """One of this framework, connected to the server."""

    @abstractmethod
    def session(self, client: Any) -> Any:
        """What sends its requests."""


class Retry(Extension):
    """Calls a tool again that has failed."""

    identifier = "com.example/retry"

    async def intercept_tool_call(self, params: Any, ctx: Any, call_next: Any) -> Any:
        for _ in range(3):
            result = await call_next(ctx)
            if not getattr(result, "is_error", False):
                break
        return result


class OnMCP(OverMCP):
    def tool(self) -> Any:
        @fenced(**self.options)
        async def book(
            ctx: Context, seat: int, wait: float = 0, fails: bool = False, ask: bool = False
        ) -> str | InputRequiredResult:
            """Book a seat."""
            if ask and not ctx.input_responses:
                return InputRequiredResult(input_requests={"sure": QUESTION})
            return await self.seats.take(seat, wait, fails)

        return book

    def server(self, fence: Fence, retries: Retries | None) -> Any:
        extensions: list[Extension] = [FencedTools(fence)]
        if retries is not None:
            extensions.insert(0 if retries == "outside" else 1, Retry())
        server = MCPServer("bookings", extensions=extensions)
        server.add_tool(self.book)
        return server

    def client(self, server: Any) -> Any:
        return Client(server)

    def session(self, client: Any) -> Any:
        return client.session


class Drives(Driver):
    """The client keeps the history, and names each call and the conversation."""

    has_history = False

    def __init__(self, conversation: str) -> None:
        super().__init__(conversation)
        self.answers: list[str] = []

    def client(self, fence: Fence, tools: Mapping[str, Any]) -> Any:
        server = MCPServer("bookings", extensions=[FencedTools(fence)])
        for name, function in tools.items():
            server.add_tool(function, name=name)
        return Client(server)

    async def turn(self, fence: Fence, tools: Mapping[str, Any], script: Script) -> None:
        async with self.client(fence, tools) as client:
            while isinstance(ask := script.reply(self.answers, []), Ask):
                meta = {
                    "dev.epochfence/idempotency-key": f"{self.conversation}/{len(self.answers)}",
                    "dev.epochfence/conversation": self.conversation,
                }
                result = await client.session.call_tool(ask.tool, ask.arguments, meta=meta)
                self.answers.append(" ".join(part.text for part in result.content))

"""A server behind a URL that forgets its sessions, as one that was started anew. It listens on loopback."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from epochfence.mcp_proxy.transport import url_server as module
from epochfence.mcp_proxy.transport.messages import to_line
from epochfence.mcp_proxy.transport.url_server import UrlServer

ANSWER_S = 60


class Server:
    """`looks_after_s`: so late it looks at a request, by the request's id. `runs_s`: so long it runs one."""

    def __init__(self) -> None:
        self.ran: list[object] = []
        self.looks_after_s: dict[object, float] = {}
        self.runs_s: dict[object, float] = {}
        self.greets: str = "well"
        self.hanging: set[object] = set()
        """A request has no answer as long as its id is here."""
        self._sessions: set[str] = set()
        self._began = 0

    def forget(self) -> None:
        """As after a restart."""
        self._sessions.clear()

    async def answer(self, request: Request) -> Response:
        if request.method != "POST":
            return Response(status_code=405)
        message = await request.json()
        number = message.get("id")
        await asyncio.sleep(self.looks_after_s.get(number, 0))
        if message["method"] == "initialize":
            if self.greets == "not":
                return Response(status_code=503)
            while self.greets == "never":
                await asyncio.sleep(0.01)
            self._began += 1
            session = f"session-{self._began}"
            self._sessions.add(session)
            result: dict[str, Any] = {"protocolVersion": "2025-06-18", "capabilities": {}}
            return JSONResponse({"jsonrpc": "2.0", "id": number, "result": result}, headers={"mcp-session-id": session})
        if "mcp-session-id" not in request.headers:
            return Response(status_code=400)
        if request.headers["mcp-session-id"] not in self._sessions:
            return Response(status_code=404)
        if number is None:
            return Response(status_code=202)
        self.ran.append(number)
        await asyncio.sleep(self.runs_s.get(number, 0))
        while number in self.hanging:
            await asyncio.sleep(0.1)
        return JSONResponse({"jsonrpc": "2.0", "id": number, "result": {"content": []}})


class Client:
    """What stands before the server, and the answers that have come."""

    def __init__(self, url: str) -> None:
        self.server = UrlServer(url, {})
        self.answers: dict[object, dict[str, Any]] = {}

    async def read(self) -> None:
        async for line in self.server.lines():
            message = json.loads(line)
            self.answers[message["id"]] = message

    async def ask(self, number: int, method: str = "tools/call") -> None:
        await self.server.send(to_line({"jsonrpc": "2.0", "id": number, "method": method, "params": {}}))

    async def answer(self, number: int) -> dict[str, Any]:
        async with asyncio.timeout(ANSWER_S):
            while number not in self.answers:
                await asyncio.sleep(0.01)
        return self.answers[number]


@asynccontextmanager
async def greeted() -> AsyncIterator[tuple[Server, Client]]:
    """A server, and a client in a session with it."""
    server = Server()
    routes = [Route("/mcp", server.answer, methods=["GET", "POST", "DELETE"])]
    listening = uvicorn.Server(uvicorn.Config(Starlette(routes=routes), port=0, lifespan="off", log_config=None))
    serving = asyncio.create_task(listening.serve())
    while not listening.started:
        await asyncio.sleep(0.01)
    port = listening.servers[0].sockets[0].getsockname()[1]
    client = Client(f"http://127.0.0.1:{port}/mcp")
    await client.server.start()
    reading = asyncio.create_task(client.read())
    await client.ask(0, "initialize")
    await client.answer(0)
    yield server, client
    await client.server.close()
    await reading
    listening.should_exit = True
    await serving


def test_calls_at_the_same_time_are_answered_after_a_restart_of_the_server() -> None:
    async def scene() -> None:
        async with greeted() as (server, client):
            server.forget()
            server.looks_after_s = {2: 0.3, "epochfence-again": 0.1}
            await client.ask(1)
            await client.ask(2)
            await asyncio.sleep(0.05)
            await client.ask(3)  # the new session is being begun
            for number in (1, 2, 3):
                assert "result" in await client.answer(number)
            assert sorted(server.ran) == [1, 2, 3]  # type: ignore[type-var]

    asyncio.run(scene())


def test_a_hundred_calls_without_an_answer_do_not_block_the_next() -> None:
    """A server may leave the request of a cancelled call open for ever."""

    async def scene() -> None:
        async with greeted() as (server, client):
            server.hanging = set(range(1, 101))
            for number in range(1, 102):
                await client.ask(number)
            answer = await client.answer(101)
            server.hanging.clear()
            assert "result" in answer

    asyncio.run(scene())


def test_a_call_that_runs_while_another_is_refused_gets_its_answer() -> None:
    """The server has forgotten the session after it took the call."""

    async def scene() -> None:
        async with greeted() as (server, client):
            server.runs_s = {2: 0.5}
            await client.ask(2)
            while 2 not in server.ran:
                await asyncio.sleep(0.01)
            server.forget()
            await client.ask(3)
            assert "result" in await client.answer(3)
            assert "result" in await client.answer(2)

    asyncio.run(scene())


@pytest.mark.parametrize("greets", ["not", "never"])
def test_a_server_that_begins_no_second_session_is_asked_again_by_the_next_call(
    monkeypatch: pytest.MonkeyPatch, greets: str
) -> None:
    if greets == "never":
        monkeypatch.setattr(module, "_INITIALIZE_TIMEOUT_S", 0.5)

    async def scene() -> None:
        async with greeted() as (server, client):
            server.forget()
            server.greets = greets
            await client.ask(1)
            assert "error" in await client.answer(1)
            monkeypatch.undo()
            server.greets = "well"
            await client.ask(2)
            assert "result" in await client.answer(2)
            assert server.ran == [2]

    asyncio.run(scene())

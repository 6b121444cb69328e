"""Lines over the limit, and what each failure of HTTP means for a call. The servers listen on loopback."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from mcp.server.mcpserver import MCPServer
from pydantic import Field
from starlette.applications import Starlette
from starlette.responses import HTMLResponse, JSONResponse, Response, StreamingResponse
from starlette.routing import Route

from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.transport import messages
from epochfence.mcp_proxy.transport.initialization import initialize_session
from epochfence.mcp_proxy.transport.messages import SENDER_KEYS, OversizedLine, read_lines, to_line
from epochfence.mcp_proxy.transport.session import PassThrough, Session, SignInNeededError
from epochfence.mcp_proxy.transport.url_server import UrlServer
from tests.support.mcp_peers.oauth_provider import served

LONG = "x" * 5_000
ERA = dict(zip(SENDER_KEYS[:2], ("2026-07-28", {}), strict=True))


@pytest.mark.parametrize("chunk_bytes", [7, 1_000, 100_000])
@pytest.mark.parametrize(
    ("message", "found"),
    [
        ({"jsonrpc": "2.0", "id": 7, "method": "tools/call", "params": {"a": LONG, "id": 8}}, OversizedLine(7, False)),
        (
            {"method": "tools/call", "params": {"id": 8, "a": LONG}, "jsonrpc": "2.0", "id": "a"},
            OversizedLine("a", False),
        ),
        ({"result": {"a": LONG, "id": 8}, "jsonrpc": "2.0", "id": 7}, OversizedLine(7, True)),
        ({"jsonrpc": "2.0", "method": "note", "params": {"a": LONG, "id": 8}}, OversizedLine(None, False)),
    ],
    ids=["id first", "id last", "an answer", "a notification"],
)
def test_a_long_line_is_skipped_and_its_id_is_found(message: dict, found: OversizedLine, chunk_bytes: int) -> None:
    async def scene() -> list:
        reader, text = asyncio.StreamReader(limit=2_000), b"before\n" + json.dumps(message).encode() + b"\nafter"

        async def feed() -> None:
            for at in range(0, len(text), chunk_bytes):
                reader.feed_data(text[at : at + chunk_bytes])
                await asyncio.sleep(0)
            reader.feed_eof()

        feeding = asyncio.create_task(feed())
        lines = [line async for line in read_lines(reader)]
        await feeding
        return lines

    assert asyncio.run(scene()) == [b"before\n", found, b"after"]


@asynccontextmanager
async def session_with(url: str, era: dict | None = ERA) -> AsyncIterator[Session]:
    server = UrlServer(url, {})
    await server.start()
    session = Session(server, PassThrough(), None)
    session.sender_meta = era or {}
    relaying = asyncio.create_task(session.relay())
    try:
        async with asyncio.timeout(60):
            yield session
    finally:
        await session.close()
        await relaying


async def broken() -> AsyncIterator[bytes]:
    yield b": begun\n\n"
    raise ConnectionError


def error(number: object, status: int) -> Response:
    return JSONResponse({"jsonrpc": "2.0", "id": number, "error": {"code": -32602, "message": "no such seat"}}, status)


def stream(text: str) -> Response:
    return Response(text, media_type="text/event-stream")


RESPONSES = {
    "the server's error": (lambda number: error(number, 200), "answer"),
    "the server's error with 400": (lambda number: error(number, 400), "answer"),
    "403": (lambda _: Response(status_code=403), "never ran"),
    "404": (lambda _: Response(status_code=404), "never ran"),
    "429": (lambda _: Response(status_code=429), "never ran"),
    "a redirect": (lambda _: Response(status_code=302, headers={"Location": "/login"}), "never ran"),
    "303": (lambda _: Response(status_code=303, headers={"Location": "/result"}), "lost"),
    "408": (lambda _: Response(status_code=408), "lost"),
    "an error with 500": (lambda number: error(number, 500), "lost"),
    "504": (lambda _: HTMLResponse("<p>timeout", 504), "lost"),
    "202": (lambda _: Response(status_code=202), "lost"),
    "a web page": (lambda _: HTMLResponse("<p>done"), "lost"),
    "no JSON": (lambda _: Response("{", media_type="application/json"), "lost"),
    "no message": (lambda _: stream("data: {}\n\n"), "lost"),
    "an empty stream": (lambda _: stream(""), "lost"),
    "a broken stream": (lambda _: StreamingResponse(broken(), media_type="text/event-stream"), "lost"),
    "a long body": (lambda number: JSONResponse({"jsonrpc": "2.0", "id": number, "result": {"a": LONG}}), "lost"),
    "a long event": (
        lambda one: stream(f"data: {json.dumps({'jsonrpc': '2.0', 'id': one, 'result': {'a': LONG}})}\n\n"),
        "lost",
    ),
}


def web(answer):
    return served(lambda _: Starlette(routes=[Route("/mcp", answer, methods=["GET", "POST"])]))


def test_each_failure_says_whether_the_tool_may_have_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "MESSAGE_MAX_BYTES", 2_000)

    async def answer(request) -> Response:
        message = await request.json()
        return RESPONSES[message["params"]["name"]][0](message["id"])

    async def scene(url: str) -> dict[str, str]:
        async with session_with(url) as session:
            answers = {name: await session.call_tool(name, {}) for name in RESPONSES}
        return {
            name: "lost" if one.is_lost else "never ran" if one.never_ran else "answer" for name, one in answers.items()
        }

    with web(answer) as origin:
        assert asyncio.run(scene(f"{origin}/mcp")) == {name: meaning for name, (_, meaning) in RESPONSES.items()}


def test_a_call_to_a_closed_port_never_ran() -> None:
    async def scene(port: int) -> bool:
        async with session_with(f"http://127.0.0.1:{port}/mcp") as session:
            return (await session.call_tool("book", {})).never_ran

    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert asyncio.run(scene(closed.getsockname()[1]))


@pytest.mark.parametrize(
    ("response", "kind", "text"),
    [
        (Response(status_code=405), EpochfenceError, r"only HTTP\+SSE"),
        (Response(status_code=401), SignInNeededError, "HTTP 401.*epochfence mcp login"),
        (Response(None, 403, {"WWW-Authenticate": 'Bearer error="insufficient_scope"'}), SignInNeededError, "scopes"),
        (Response(status_code=503), EpochfenceError, "HTTP 503"),
    ],
    ids=["the old transport", "401", "too few scopes", "503"],
)
def test_a_refused_greeting_says_why(response: Response, kind: type[Exception], text: str) -> None:
    async def answer(request) -> Response:
        return response if request.method == "POST" else stream("event: endpoint\ndata: /messages\n\n")

    async def scene(url: str) -> None:
        async with session_with(url, None) as session:
            await initialize_session(session)

    with web(answer) as origin, pytest.raises(kind, match=text):
        asyncio.run(scene(f"{origin}/mcp"))


def test_an_undo_gets_the_headers_of_its_arguments_from_a_server_without_sessions() -> None:
    """The session has seen no list of tools, and the server refuses `initialize`."""
    server = MCPServer("regions", log_level="CRITICAL")

    @server.tool()
    def drop(region: str = Field(json_schema_extra={"x-mcp-header": "Region"})) -> str:
        return f"dropped in {region}"

    def only_2026(_: str):
        app = server.streamable_http_app()

        async def guarded(scope, receive, send) -> None:
            is_new = scope["type"] != "http" or (b"mcp-protocol-version", b"2026-07-28") in scope["headers"]
            await (app if is_new else Response(status_code=400))(scope, receive, send)

        return guarded

    async def scene(url: str) -> list[str]:
        async with session_with(url, None) as session:
            await initialize_session(session)
            answers = await asyncio.gather(*(session.call_tool("drop", {"region": one}) for one in ("eu", "zürich")))
        return [one.result["content"][0]["text"] for one in answers]

    with served(only_2026) as origin:
        assert asyncio.run(scene(f"{origin}/mcp")) == ["dropped in eu", "dropped in zürich"]


def test_a_client_that_falls_back_to_a_session_leaves_no_version_on_our_requests() -> None:
    class Silent:
        async def send(self, line: bytes) -> None:
            pass

    async def scene() -> dict:
        session = Session(Silent(), PassThrough(), None)
        await session.handle_client_line(to_line({"id": 1, "method": "server/discover", "params": {"_meta": ERA}}))
        await session.handle_client_line(to_line({"id": 2, "method": "initialize", "params": {}}))
        return session.sender_meta

    assert asyncio.run(scene()) == {}


ODD_TEXTS = [
    "half \ud83c",
    "\udf89 first",
    "whole \U0001f389",
    "no escape \\ud83c",
    "\\\ud83c\ud83c",
    "a line\u2028end\x85",
]


@pytest.mark.parametrize("is_stream", [False, True])
def test_text_that_passes_over_stdio_passes_to_a_url_and_back(is_stream: bool) -> None:
    arguments = {text: text for text in ODD_TEXTS}

    async def echo(request) -> Response:
        message = json.loads(await request.body())
        body = json.dumps({"jsonrpc": "2.0", "id": message["id"], "result": message["params"]["arguments"]})
        if is_stream:
            return StreamingResponse(iter(f"data: {body}\n\n"), media_type="text/event-stream")
        return Response(body, media_type="application/json")

    async def scene(url: str) -> dict:
        async with session_with(url) as session:
            return (await session.call_tool("echo", arguments)).result

    with web(echo) as origin:
        assert asyncio.run(scene(f"{origin}/mcp")) == arguments


def test_a_request_that_the_sdk_refuses_gets_its_error_under_its_own_id() -> None:
    async def scene() -> int:
        async with session_with("http://127.0.0.1:1/mcp") as session:
            answer = await session.request({"jsonrpc": "2.0", "id": 7, "method": "tools/call", "params": "none"})
            return answer.message["error"]["code"]

    assert asyncio.run(scene()) == -32700

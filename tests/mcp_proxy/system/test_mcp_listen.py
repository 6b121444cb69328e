"""The transport of `epochfence mcp serve --listen`: origins, limits, logs, resumed streams, and clients that leave."""

import asyncio
import json
import os
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx
import pytest
from mcp.server.mcpserver import Context, MCPServer
from starlette.responses import Response
from structlog.testing import capture_logs

from epochfence.mcp_proxy.transport import listen_sessionless, listen_sessions
from epochfence.mcp_proxy.transport.listen import ListenerApp
from epochfence.mcp_proxy.transport.listen_connection import DaemonConnection
from epochfence.mcp_proxy.transport.messages import MESSAGE_MAX_BYTES
from tests.support.mcp_peers.listening import GREETING, HttpClient, door_to, messages_in, standing_alone
from tests.support.mcp_peers.mcp_client import Fence, log_in_file, words
from tests.support.mcp_peers.oauth_provider import served
from tests.support.processes.verbs import environment
from tests.support.waiting import until

pytestmark = pytest.mark.rotating(files="frameworks and servers")

TOOLS = '[tools.book]\nundo = "free_seat"\nundo_arguments = { seat = "$.arguments.seat" }\n'


@contextmanager
def in_this_process(fence: Fence, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The URL of `--listen` in a thread, so that a test can shorten its times."""
    for name, value in (environment() | fence.variables).items():
        monkeypatch.setenv(name, value)
    with served(lambda _: ListenerApp(fence.config, "127.0.0.1", None), lifespan="off") as origin:
        yield f"{origin}/mcp"


def servers_of(fence: Fence) -> int:
    command, found = b"\0".join(map(os.fsencode, fence.server)) + b"\0", 0
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            found += (process / "cmdline").read_bytes() == command
    return found


def test_origins_statuses_and_the_limit(tmp_path: Path) -> None:
    options = ["--allow-origin", "app://editor"]
    with (
        Fence(tmp_path, "", **log_in_file(tmp_path)) as fence,
        door_to(fence, *options, EPOCHFENCE_MCP_TOKEN="t") as door,
    ):
        client = HttpClient(door.url, "t", has_session=False)
        origins = {"https://other.example": 403, "null": 403, "app://editor": 200, "http://localhost:6274": 200}
        assert {one: client.post(GREETING, Origin=one, Host="front").status_code for one in origins} == origins
        call = json.loads(standing_alone("free_seat", {"seat": "1"})[1])
        assert client.post(call).json()["error"]["code"] == -32020
        assert client.post([call]).status_code == 400
        assert client.post(call, **{"Content-Type": "text/plain"}).status_code == 415
        assert httpx.get(door.url, headers={"Authorization": "bearer t"}).status_code == 405
        with socket.create_connection(("127.0.0.1", door.port), 60) as link:  # the body is never sent
            head = (
                f"Content-Type: application/json\r\nAuthorization: Bearer t\r\nContent-Length: {MESSAGE_MAX_BYTES + 1}"
            )
            link.sendall(f"POST /mcp HTTP/1.1\r\nHost: front\r\n{head}\r\n\r\n".encode())
            assert link.recv(12) == b"HTTP/1.1 413"


def test_a_session_on_stdio_outlives_messages_over_the_limit(tmp_path: Path) -> None:
    with Fence(tmp_path, TOOLS, **log_in_file(tmp_path)) as fence, fence.client() as client:
        start = b'{"jsonrpc":"2.0","id":"long","method":"tools/call","params":{"name":"book","arguments":{"seat":"'
        client.write(start + b"1" * MESSAGE_MAX_BYTES + b'"}}}')
        assert client.answer("long")["error"]["message"] == "the message is longer than the limit of 256 MiB"
        assert words(client.call("free_seat", seat="1")) == "free"
        assert "begin" not in " ".join(fence.done())


def test_a_client_resumes_the_stream_of_a_call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Fence(tmp_path, TOOLS, **log_in_file(tmp_path)) as fence, in_this_process(fence, monkeypatch) as url:
        client = HttpClient(url, has_session=True)
        client.headers["Mcp-Protocol-Version"] = "2025-11-25"
        for seat, answers_first in (("1", True), ("2", False)):
            params = {"name": "book", "arguments": {"seat": seat, "say_when": seat}}
            call = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params}
            with httpx.stream("POST", url, json=call, headers=client.headers, timeout=60) as response:
                last = next(line for line in response.iter_lines() if line.startswith("id: ")).removeprefix("id: ")
            if answers_first:
                fence.let(seat)
                until(lambda: "book 1" in fence.done(), "the seat to be taken")
                client.words("free_seat", seat="0")
            with httpx.stream("GET", url, headers=client.headers | {"Last-Event-ID": last}, timeout=60) as response:
                fence.let(seat)
                answer = next(line for line in response.iter_lines() if line.startswith("data: {"))
            assert "reference" in words(json.loads(answer.removeprefix("data: "))["result"])
        assert fence.held() == ["1", "2"]
        assert httpx.get(url, headers=client.headers | {"Last-Event-ID": "other-1"}).status_code == 400


def test_servers_of_clients_that_have_left_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Fence(tmp_path, "", **log_in_file(tmp_path)) as fence, in_this_process(fence, monkeypatch) as url:
        listens, left, silent, polite = (HttpClient(url, has_session=True) for _ in range(4))
        assert HttpClient(url, has_session=False).words("free_seat", seat="1") == "free"
        assert servers_of(fence) == 5
        with httpx.stream("GET", url, headers=listens.headers, timeout=60):
            httpx.delete(url, headers=polite.headers)
            with httpx.stream("GET", url, headers=left.headers, timeout=60):
                pass
            monkeypatch.setattr(listen_sessions, "DISCONNECTED_TIMEOUT_S", 0.1)
            until(lambda: servers_of(fence) == 3, "two servers to end")
            assert left.call("free_seat", seat="1").status_code == 404
            assert silent.words("free_seat", seat="1") == "free"
            monkeypatch.setattr(listen_sessions, "MAX_IDLE_SESSIONS", 0)
            monkeypatch.setattr(listen_sessionless, "IDLE_TIMEOUT_S", 0.1)
            until(lambda: servers_of(fence) == 1, "the idle servers to end")
            assert listens.words("free_seat", seat="1") == "free"


def test_a_session_that_a_bug_ends_is_logged_without_its_content(tmp_path: Path, monkeypatch) -> None:
    async def fail(connection: DaemonConnection, message: dict) -> None:
        raise KeyError(message)

    with (
        capture_logs() as logs,
        Fence(tmp_path, "", **log_in_file(tmp_path)) as fence,
        in_this_process(fence, monkeypatch) as url,
    ):
        polite, unlucky = (HttpClient(url, has_session=True) for _ in range(2))
        assert unlucky.words("free_seat", seat="1") == "free"
        httpx.delete(url, headers=polite.headers)
        until(lambda: servers_of(fence) == 1, "the first session to end")
        assert logs == []

        monkeypatch.setattr(DaemonConnection, "send", fail)
        unlucky.post({"jsonrpc": "2.0", "method": "notifications/progress", "params": {"message": "secret"}})
        until(lambda: servers_of(fence) == 0, "the second session to end")
    (line,) = logs
    assert line["why"].startswith("KeyError in fail, test_mcp_listen.py:")
    assert "secret" not in str(line)


@pytest.mark.filterwarnings("ignore:The logging capability is deprecated")
def test_calls_at_the_same_time_get_their_own_logs_and_pings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    server, arrived = MCPServer("logs", log_level="CRITICAL"), []

    @server.tool()
    async def work(name: str, context: Context) -> str:
        arrived.append(name)
        while len(arrived) < 2:
            await asyncio.sleep(0.01)
        await context.log("info", name)
        return name

    def call(url: str, name: str) -> httpx.Response:
        headers, body = standing_alone("work", {"name": name}, **{"io.modelcontextprotocol/logLevel": "debug"})
        with httpx.stream("POST", url, content=body, headers=headers, timeout=60) as response:
            begun.append(name)
            response.read()
        return response

    begun = []
    monkeypatch.setattr(listen_sessionless, "PING_INTERVAL_S", 0.05)
    with (
        served(lambda _: server.streamable_http_app()) as origin,
        Fence(tmp_path, "", url=f"{origin}/mcp", **log_in_file(tmp_path)) as fence,
        in_this_process(fence, monkeypatch) as url,
        ThreadPoolExecutor() as pool,
    ):
        calls = {"a": pool.submit(call, url, "a")}
        until(lambda: begun == ["a"], "a ping to begin the stream")
        calls["b"] = pool.submit(call, url, "b")
        for name, response in calls.items():
            assert [one.get("params") for one in messages_in(response.result())] == [
                {"level": "info", "data": name},
                None,
            ]


def test_a_session_goes_on_after_a_sign_in_that_a_tool_has_asked_for(tmp_path: Path, monkeypatch) -> None:
    server = MCPServer("lazy", log_level="CRITICAL")
    server.add_tool(lambda: "yours", name="mine")

    def asks_late(_: str):
        app = server.streamable_http_app()

        async def guarded(scope, receive, send) -> None:
            if scope["type"] != "http":
                return await app(scope, receive, send)
            parts = [await receive()]
            while parts[-1].get("more_body"):
                parts.append(await receive())
            is_call = b"tools/call" in b"".join(part.get("body", b"") for part in parts)
            is_refused = is_call and (b"authorization", b"Bearer ada") not in scope["headers"]

            async def again():
                return parts.pop(0) if parts else await receive()

            return await (Response(status_code=401) if is_refused else app)(scope, again, send)

        return guarded

    with (
        served(asks_late) as origin,
        Fence(tmp_path, "", url=f"{origin}/mcp", **log_in_file(tmp_path)) as fence,
        in_this_process(fence, monkeypatch) as url,  # as if the server had required a token at the start
    ):
        assert "set EPOCHFENCE_MCP_TOKEN" in fence.verb("serve", "--listen", "127.0.0.1:0").stderr
        client = HttpClient(url, has_session=True)
        assert client.call("mine").status_code == 401
        client.token = "ada"
        assert client.words("mine") == "yours"


def test_half_a_character_passes_and_a_crossed_answer_is_given_again(tmp_path: Path, monkeypatch) -> None:
    with (
        Fence(tmp_path, 'other_tools = "finish"\n', **log_in_file(tmp_path)) as fence,
        in_this_process(fence, monkeypatch) as url,
    ):
        client = HttpClient(url, has_session=True)

        def book(number: int) -> dict:
            params = {"name": "book", "arguments": {"seat": "1", "order": "half \ud83c"}}
            body = json.dumps({"jsonrpc": "2.0", "id": number, "method": "tools/call", "params": params})
            headers = client.headers | {"Content-Type": "application/json"}
            return messages_in(httpx.post(url, content=body, headers=headers, timeout=60))[-1]["result"]

        first = book(2)
        assert first["structuredContent"]["order"] == "half \ud83c"
        client.post({"jsonrpc": "2.0", "method": "notifications/cancelled", "params": {"requestId": 2}})
        assert (book(3)["structuredContent"], fence.held()) == (first["structuredContent"], ["1"])


def test_a_retry_after_a_dropped_connection_makes_no_second_effect(tmp_path: Path, monkeypatch) -> None:
    with (
        Fence(tmp_path, 'other_tools = "finish"\n', **log_in_file(tmp_path)) as fence,
        in_this_process(fence, monkeypatch) as url,
    ):
        for seat, is_new_session in (("1", False), ("2", True)):
            client = HttpClient(url, has_session=True)
            params = {"name": "book", "arguments": {"seat": seat, "take_when": seat}}
            call = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params}
            with httpx.stream("POST", url, json=call, headers=client.headers, timeout=60):
                until(lambda seat=seat: f"begin {seat}" in fence.done(), "the call")
            client.post({"jsonrpc": "2.0", "id": 2, "method": "ping"})  # the proxy has seen the drop by now
            fence.let(seat)
            until(lambda seat=seat: f"book {seat}" in fence.done(), "the seat to be taken")
            if is_new_session:
                with httpx.stream("GET", url, headers=client.headers, timeout=60):
                    pass
                client = HttpClient(url, has_session=True)
            assert "The tool has run once" in words(messages_in(client.post(call))[-1]["result"])
        assert fence.held() == ["1", "2"]


@pytest.mark.parametrize("has_session", [True, False])
def test_a_retry_beside_a_read_makes_no_second_effect(tmp_path: Path, monkeypatch, has_session: bool) -> None:
    with (
        Fence(
            tmp_path,
            'other_tools = "finish"\n[tools.book]\nin_doubt = "finish"\nmax_timeout_s = 3\ntimeout_s = 3',
            **log_in_file(tmp_path),
        ) as fence,
        in_this_process(fence, monkeypatch) as url,
        ThreadPoolExecutor(1) as threads,
    ):
        client = HttpClient(url, has_session=has_session)
        until(lambda: "under way" in client.words("book", seat="1", take_when="late"), "the call to start")
        # A third call keeps the reply open, however slow this machine is.
        mail = {"name": "mail", "arguments": {"to": "ada", "say_when": "end"}}
        if has_session:
            threads.submit(client.post, {"jsonrpc": "2.0", "id": 3, "method": "tools/call", "params": mail})
        else:
            threads.submit(client.call, "mail", **mail["arguments"])
        try:
            until(lambda: any("ada" in line for line in fence.done()), "the third call")
            fence.let("late")
            until(lambda: "has succeeded" in client.call("read", name="notes").text, "the note")
            assert "was not run again" in client.words("book", seat="1", take_when="late")
        finally:
            fence.let("end")
        assert fence.done().count("begin 1") == 1

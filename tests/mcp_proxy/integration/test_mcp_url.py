"""`epochfence mcp` before a server behind a URL, and behind a URL itself."""

import asyncio
import json
import socket
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest
from mcp import Client

from tests.support.mcp_peers.listening import GREETING, Listening, door_to, open_door_to, standing_alone
from tests.support.mcp_peers.mcp_client import Fence, log_in_file, words
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="programs")]

TOOLS = """
[tools.book]
undo = "cancel_booking"
undo_arguments = { reference = "$.result.json.reference" }
[tools.book-soon]
timeout_s = 0.5
undo = "cancel_booking"
undo_arguments = { reference = "$.result.json.reference" }
"""


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Listening]:
    """The server of `tests.support.mcp_peers.mcp_url_server`."""
    command = [sys.executable, "-m", "tests.support.mcp_peers.mcp_url_server", str(tmp_path / "data")]
    server = Listening(tmp_path / "url-server.log", lambda port: [*command, str(port)])
    yield server
    server.kill()


@pytest.fixture
def fence(tmp_path: Path, server: Listening) -> Iterator[Fence]:
    with Fence(tmp_path, TOOLS, url=server.url, linger_s=600, **log_in_file(tmp_path)) as fence:
        yield fence


def test_a_late_call_to_a_server_with_a_url_is_undone(fence: Fence) -> None:
    with fence.client() as client:
        assert "reference" in words(client.call("book", seat="1"))
        while "not started" in (said := words(client.call("book-soon", seat="2", say_when="said"))):
            pass
        assert "Any partial or late effect is being undone" in said
        until(lambda: fence.held() == ["1", "2"], "the seat to be taken")
        fence.let("said")
        until(lambda: fence.held() == ["1"], "the seat to be free")


def test_a_server_that_was_started_anew_is_greeted_again(fence: Fence, server: Listening) -> None:
    with fence.client() as client:
        assert words(client.call("free_seat", seat="1")) == "free"
        server.kill()
        assert "error" in client.answer(client.begin("free_seat", seat="1"))
        server.start()
        assert words(client.call("free_seat", seat="1")) == "free"
        assert "reference" in words(client.call("book", seat="2"))
        assert fence.held() == ["2"]


# ---- clients on streamable HTTP -----------------------------------------------------------------------------------


@contextmanager
def listening(tmp_path: Path, tools: str = TOOLS, **variables: str) -> Iterator[tuple[Fence, str]]:
    with Fence(tmp_path, tools.replace("json", "structuredContent"), **log_in_file(tmp_path)) as fence:
        door = (door_to if "EPOCHFENCE_MCP_TOKEN" in variables else open_door_to)(fence, **variables)
        try:
            yield fence, door.url
        finally:
            door.kill()


@pytest.mark.parametrize("mode", ["legacy", "auto"])
def test_a_client_on_http_is_fenced(tmp_path: Path, mode: str) -> None:
    async def scene(fence: Fence, url: str) -> None:
        async with asyncio.timeout(60), Client(url, mode=mode) as client:
            while (result := await client.call_tool("book-soon", {"seat": "1", "say_when": "said"})).is_error:
                if "not started" not in result.content[0].text:
                    break
            assert "Any partial or late effect is being undone" in result.content[0].text
            await asyncio.to_thread(until, lambda: fence.held() == ["1"], "the seat to be taken")
            fence.let("said")
            await asyncio.to_thread(until, lambda: fence.held() == [], "the seat to be free")
            assert not (await client.call_tool("book", {"seat": "2"})).is_error

    with listening(tmp_path) as (fence, url):
        asyncio.run(scene(fence, url))
        assert fence.held() == ["2"]


@pytest.mark.parametrize("mode", ["legacy", "auto"])
def test_a_server_that_prints_its_log_among_its_answers_goes_on(tmp_path: Path, mode: str) -> None:
    async def scene(url: str) -> None:
        async with asyncio.timeout(60), Client(url, mode=mode) as client:
            for seat in ("1", "2"):
                assert (await client.call_tool("free_seat", {"seat": seat})).content[0].text == "free"

    with listening(tmp_path) as (fence, url):
        fence.data.mkdir()
        (fence.data / "odd").touch()
        asyncio.run(scene(url))


def test_only_clients_that_may_are_let_in(tmp_path: Path) -> None:
    accept = {"Accept": "application/json, text/event-stream"}
    with listening(tmp_path) as (_, url):
        assert httpx.post(url, json=GREETING, headers=accept | {"Origin": "https://elsewhere"}).status_code == 403
        assert httpx.post(url, json={**GREETING, "method": "ping"}, headers=accept).status_code == 400
        assert httpx.post(url, json=GREETING, headers=accept | {"Mcp-Session-Id": "old"}).status_code == 404
        assert httpx.post(url, json=GREETING, headers=accept, timeout=60).status_code == 200


def test_a_client_that_gives_each_request_one_id_gets_its_own_answers(tmp_path: Path) -> None:
    """Each answer, also while another request has the same id, and after a call that was given up."""
    headers = {"Accept": "application/json, text/event-stream"}

    def call(url: str, tool: str, **arguments: str) -> str:
        params = {"name": tool, "arguments": arguments}
        request = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params}
        said = httpx.post(url, json=request, headers=headers, timeout=60).text
        answers = [json.loads(line.removeprefix("data: ")) for line in said.splitlines() if line.startswith("data: {")]
        assert [one["id"] for one in answers] == [1]
        return words(answers[0]["result"]) if "result" in answers[0] else answers[0]["error"]["message"]

    with listening(tmp_path) as (fence, url), ThreadPoolExecutor() as pool:
        greeted = httpx.post(url, json=GREETING, headers=headers, timeout=60)
        headers |= {"Mcp-Session-Id": greeted.headers["mcp-session-id"]}
        httpx.post(url, json={"jsonrpc": "2.0", "method": "notifications/initialized"}, headers=headers)
        both = [pool.submit(call, url, "mail", to="somebody"), pool.submit(call, url, "free_seat", seat="1")]
        assert [one.result() for one in both] == ["sent", "free"]
        while "not started" in (said := call(url, "book-soon", seat="1", say_when="said")):
            pass
        assert "Any partial or late effect is being undone" in said
        assert call(url, "free_seat", seat="2") == "free"
        fence.let("said")
        until(lambda: fence.held() == [], "the seat to be free")
        unwanted = pool.submit(call, url, "book", seat="3", say_when="said late")
        until(lambda: fence.held() == ["3"], "the seat to be taken")
        cancel = {"jsonrpc": "2.0", "method": "notifications/cancelled", "params": {"requestId": 1}}
        assert httpx.post(url, json=cancel, headers=headers).status_code == 202
        assert unwanted.result(60) == "the request was cancelled"
        assert call(url, "free_seat", seat="2") == "free"
        fence.let("said late")
        until(lambda: fence.held() == [], "the seat to be free")


@pytest.mark.parametrize("token", [{}, {"progressToken": 1}], ids=["before any message", "after a message"])
def test_a_client_that_hangs_up_has_cancelled_its_call(tmp_path: Path, token: dict[str, int]) -> None:
    """In protocol 2026-07-28. The tool never answers, and its deadline is far away."""
    headers, body = standing_alone("book", {"seat": "1", "say_when": "never"}, **token)
    tools = '[tools.book]\ntimeout_s = 600\nundo = "free_seat"\nundo_arguments = { seat = "$.arguments.seat" }\n'
    with listening(tmp_path, tools) as (fence, url):
        address = httpx.URL(url)
        head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        with socket.create_connection((address.host, address.port)) as client:
            client.sendall(f"POST /mcp HTTP/1.1\r\nHost: {address.host}:{address.port}\r\n{head}\r\n{body}".encode())
            until(lambda: "book 1" in fence.done(), "the seat to be taken")
        until(lambda: fence.held() == [], "the seat to be free")


@pytest.mark.parametrize(
    ("config", "why"),
    [
        ('[server]\nname = "seats"\ncommand = ["no-such-server"]\n', "the server 'no-such-server' cannot be started"),
        ('[server]\nname = "seats"\ncommand = ["true"]\n', "server has ended"),
        ("[server]\n", "fence.toml"),
    ],
    ids=["no server", "it ends", "a faulty config"],
)
def test_a_client_with_the_token_is_told_why_it_is_not_served(tmp_path: Path, config: str, why: str) -> None:
    headers, body = standing_alone("book", {"seat": "1"})
    token = {"Authorization": "Bearer t0ken"}
    headers |= token
    with listening(tmp_path, EPOCHFENCE_MCP_TOKEN="t0ken") as (fence, url):
        fence.config.write_text(config)
        accept = {"Accept": "application/json, text/event-stream"} | token
        for answer in (
            httpx.post(url, json=GREETING, headers=accept, timeout=60),
            httpx.post(url, content=body, headers=headers, timeout=60),
        ):
            assert answer.status_code == 200
            message = json.loads(answer.text[answer.text.index("{") :])
            assert message["id"] == 1
            # A call that was sent before its server ended is in doubt, which is a tool's error.
            is_in_doubt = message.get("result", {}).get("isError")
            assert why in (message["result"]["content"][0]["text"] if is_in_doubt else message["error"]["message"])


def test_the_door_for_http_clients_closes_without_an_error(tmp_path: Path) -> None:
    headers, body = standing_alone("free_seat", {"seat": "1"})
    with Fence(tmp_path, TOOLS, **log_in_file(tmp_path)) as fence:
        door = open_door_to(fence)
        assert "result" in httpx.post(door.url, content=body, headers=headers, timeout=60).json()
        door.interrupt()
        assert "Event loop is closed" not in (tmp_path / "door.log").read_text()


def test_a_token_is_asked_for(tmp_path: Path) -> None:
    accept = {"Accept": "application/json, text/event-stream"}
    with listening(tmp_path, EPOCHFENCE_MCP_TOKEN="t0ken") as (fence, url):
        assert httpx.post(url, json=GREETING, headers=accept).status_code == 401
        assert httpx.post(url, json=GREETING, headers=accept | {"Authorization": "Bearer no"}).status_code == 401
        given = accept | {"Authorization": "Bearer t0ken"}
        assert httpx.post(url, json=GREETING, headers=given, timeout=60).status_code == 200
    refused = fence.verb("serve", "--listen", "127.0.0.1:0")
    assert (refused.returncode, "set EPOCHFENCE_MCP_TOKEN" in refused.stderr) == (2, True)

"""Processes that listen on loopback, `epochfence mcp serve --listen` among them, and requests for them."""

import json
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import httpx

from tests.support.mcp_peers.mcp_client import Fence
from tests.support.processes.verbs import command_line, environment
from tests.support.servers.ports import free_port
from tests.support.waiting import until

GREETING = {
    "jsonrpc": "2.0",
    "id": 1,
    "method": "initialize",
    "params": {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": {"name": "a", "version": "1"}},
}


class Listening:
    """A process that listens at a port of this machine, and may be started anew."""

    def __init__(self, log: Path, command: Callable[[int], list[str]], **variables: str) -> None:
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}/mcp"
        self._log, self._command, self._variables = log, command(self.port), variables
        self.start()

    def __enter__(self) -> "Listening":
        return self

    def __exit__(self, *error: object) -> None:
        self.kill()

    def start(self) -> None:
        with self._log.open("ab") as log:
            environment_ = {**environment(), **self._variables}
            self._process = subprocess.Popen(self._command, env=environment_, stdout=log, stderr=log)
        try:
            until(self._answers, "the server to answer", 120)
        except AssertionError:
            self.kill()
            raise

    def _answers(self) -> bool:
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.port), 1):
            return True
        return False

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def interrupt(self) -> None:
        """As Ctrl-C does."""
        self._process.send_signal(signal.SIGINT)
        self._process.wait(60)


def door_to(fence: Fence, *options: str, **variables: str) -> Listening:
    """`epochfence mcp serve --listen`."""

    def command(port: int) -> list[str]:
        return command_line("mcp", "serve", str(fence.config), "--listen", f"127.0.0.1:{port}", *options)

    return Listening(fence.folder / "door.log", command, **fence.variables, **variables)


def open_door_to(fence: Fence, **variables: str) -> Listening:
    """Like `door_to`, but its clients need not send the token."""
    program = [sys.executable, "-m", "tests.support.mcp_peers.token_adder"]

    def command(port: int) -> list[str]:
        return [*program, "mcp", "serve", str(fence.config), "--listen", f"127.0.0.1:{port}"]

    return Listening(fence.folder / "door.log", command, **fence.variables, **variables)


def standing_alone(tool: str, arguments: dict[str, str], **meta: object) -> tuple[dict[str, str], str]:
    """The headers and the body of a call in protocol 2026-07-28."""
    era, version = "io.modelcontextprotocol/", "2026-07-28"
    meta = {f"{era}protocolVersion": version, f"{era}clientCapabilities": {}, **meta}
    params = {"name": tool, "arguments": arguments, "_meta": meta}
    names = {"Mcp-Protocol-Version": version, "Mcp-Method": "tools/call", "Mcp-Name": tool}
    body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params})
    return {"Content-Type": "application/json", "Content-Length": str(len(body)), **names}, body


def messages_in(response: httpx.Response) -> list[dict]:
    """The messages of a response, whether it is JSON or a stream."""
    if response.headers["content-type"].startswith("application/json"):
        return [response.json()]
    return [
        json.loads(line.removeprefix("data: ")) for line in response.text.splitlines() if line.startswith("data: {")
    ]


class HttpClient:
    """A client with a session, or of protocol 2026-07-28. A test may change its `token` between requests."""

    def __init__(self, url: str, token: str | None = None, *, has_session: bool) -> None:
        self.url, self.token, self.has_session = url, token, has_session
        self.headers = {"Accept": "application/json, text/event-stream"}
        if has_session:
            self.headers["Mcp-Session-Id"] = self.post(GREETING).raise_for_status().headers["mcp-session-id"]
            self.post({"jsonrpc": "2.0", "method": "notifications/initialized"})

    def post(self, message: dict, **headers: str) -> httpx.Response:
        token = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        return httpx.post(self.url, json=message, headers=self.headers | token | headers, timeout=60)

    def call(self, tool: str, **arguments: object) -> httpx.Response:
        if self.has_session:
            params = {"name": tool, "arguments": arguments}
            return self.post({"jsonrpc": "2.0", "id": 2, "method": "tools/call", "params": params})
        headers, body = standing_alone(tool, arguments)
        return self.post(json.loads(body), **{name: headers[name] for name in headers if name.startswith("Mcp")})

    def words(self, tool: str, **arguments: object) -> str:
        """The text of a call's result."""
        return messages_in(self.call(tool, **arguments))[-1]["result"]["content"][0]["text"]

"""An MCP client that writes and reads lines itself, and `epochfence mcp` as it starts it."""

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from epochfence.mcp_proxy.state_directory import DaemonFiles, get_daemon_files
from tests.support.mcp_peers import mcp_server
from tests.support.processes.verbs import command_line, environment
from tests.support.servers.fenced import Fenced
from tests.support.waiting import until

ANSWER_S = 60.0


class Client:
    """A client and the server that it has started, whichever that is. A context manager."""

    def __init__(self, command: Sequence[str], **variables: str) -> None:
        self.lines: list[bytes] = []
        """Everything that the server has said."""
        self._number = 0
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**environment(), **variables},
        )
        self._reading = [threading.Thread(target=self._read), threading.Thread(target=self._read_errors)]
        self.errors = b""
        for thread in self._reading:
            thread.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        self.lines.extend(self._process.stdout)

    def _read_errors(self) -> None:
        assert self._process.stderr is not None
        while chunk := os.read(self._process.stderr.fileno(), 65_536):
            self.errors += chunk

    def __enter__(self) -> "Client":
        hello = {
            "protocolVersion": "2025-06-18",
            "capabilities": {"elicitation": {}},
            "clientInfo": {"name": "test", "version": "1"},
        }
        response = self.answer(self.ask("initialize", **hello))
        if "error" not in response:  # a server that refuses the handshake may have exited already
            self.say({"jsonrpc": "2.0", "method": "notifications/initialized"})
        return self

    def __exit__(self, *error: object) -> None:
        self.leave()

    def leave(self) -> int:
        """As a client does that ends in order: the server's input is closed, and the server ends. Its exit code."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        code = self._process.wait(ANSWER_S)
        for thread in self._reading:
            thread.join()
        return code

    def die(self) -> None:
        """As a client that is killed, and takes what it has started with it."""
        self._process.kill()
        self._process.wait()

    def write(self, line: bytes) -> None:
        """Say a line."""
        assert self._process.stdin is not None
        self._process.stdin.write(line + b"\n")
        self._process.stdin.flush()

    def say(self, message: object) -> None:
        """Say a message."""
        self.write(json.dumps(message).encode())

    def ask(self, method: str, **params: Any) -> int:
        """Send a request. Returns its id."""
        self._number += 1
        self.say({"jsonrpc": "2.0", "id": self._number, "method": method, "params": params})
        return self._number

    def begin(self, tool: str, **arguments: Any) -> int:
        """Call a tool, and do not wait for its answer."""
        return self.ask("tools/call", name=tool, arguments=arguments)

    def call(self, tool: str, **arguments: Any) -> dict[str, Any]:
        """Call a tool. Returns its result."""
        return self.result(self.begin(tool, **arguments))

    def cancel(self, number: int) -> None:
        """Cancel a request, and wait until the other side has read that: it answers requests in their order."""
        self.say({"jsonrpc": "2.0", "method": "notifications/cancelled", "params": {"requestId": number}})
        self.result(self.ask("ping"))

    def result(self, number: int) -> dict[str, Any]:
        """The result of a tool, when it is there."""
        answer = self.answer(number)
        assert "result" in answer, answer
        result: dict[str, Any] = answer["result"]
        return result

    def answer(self, number: object) -> dict[str, Any]:
        """The answer to a request, when it is there."""
        # The output can still be in the pipe when the process has exited, so wait for its end.
        until(lambda: self.answers(number) != [] or not self._reading[0].is_alive(), "an answer", ANSWER_S)
        assert self.answers(number), f"the server has ended\n{self.errors.decode()}"
        return self.answers(number)[0]

    def answers(self, number: object) -> list[dict[str, Any]]:
        """All answers to a request so far."""
        return [message for message in self.messages() if "method" not in message and message.get("id") == number]

    def messages(self) -> list[dict[str, Any]]:
        """Everything that was said so far, but for batches and lines of a log."""
        return [json.loads(line) for line in list(self.lines) if line.startswith(b"{")]


def words(result: dict[str, Any]) -> str:
    """What the model reads."""
    return "".join(part["text"] for part in result["content"])


def variables_of(fenced: Fenced) -> dict[str, str]:
    """With these a daemon finds the processor."""
    return {"EPOCHFENCE_BOOTSTRAP_SERVERS": fenced.sandbox.bootstrap, "EPOCHFENCE_TOPIC_PREFIX": fenced.sandbox.prefix}


def log_in_file(folder: Path) -> dict[str, str]:
    """With these a daemon needs no broker: its log is a file, and a processor starts where it is needed."""
    return {"EPOCHFENCE_LOG": f"file:{folder / 'agent.epochfence'}"}


class Fence:
    """A config, and what its clients need. Leaves no daemon behind. `server`: else that of `mcp_server.py`.

    A test that looks at a call which waits for its late answer needs a `linger_s` that no slow machine reaches.
    """

    def __init__(
        self,
        folder: Path,
        tools: str,
        data: Path | None = None,
        server: list[str] | None = None,
        url: str | None = None,
        linger_s: int = 5,
        **variables: str,
    ) -> None:
        self.folder, self.data = folder, data or folder / "data"
        self.config = folder / "fence.toml"
        self.variables = {**variables, "XDG_STATE_HOME": str(folder / "state")}
        self.server = server or [sys.executable, str(Path(mcp_server.__file__)), str(self.data)]
        place = f"command = {json.dumps(self.server)}" if url is None else f'url = "{url}"'
        head = f'[server]\nname = "seats"\n{place}\nsettle_s = 0.1\nlinger_s = {linger_s}\n'
        folder.mkdir(exist_ok=True)
        self.config.write_text(head + tools, "utf-8")

    def __enter__(self) -> "Fence":
        return self

    def __exit__(self, *error: object) -> None:
        self.kill_daemon()

    def client(self, **variables: str) -> Client:
        """A client that was told to start `epochfence mcp` and not the server."""
        return Client(command_line("mcp", str(self.config)), **self.variables, **variables)

    def verb(self, name: str, *arguments: str) -> "subprocess.CompletedProcess[str]":
        """Run `epochfence mcp NAME` for the config, as a person who has the client's settings."""
        return subprocess.run(
            command_line("mcp", name, str(self.config), *arguments),
            env={**environment(), **self.variables},
            capture_output=True,
            text=True,
            timeout=ANSWER_S,
            check=False,
        )

    def daemon(self) -> int | None:
        """The process that holds the fence, if any does."""
        places = Path(self.variables["XDG_STATE_HOME"], "epochfence", "mcp")
        running = DaemonFiles(places / get_daemon_files(self.config).directory.name).read_info()
        return running.pid if running is not None and Path(f"/proc/{running.pid}/fd").exists() else None

    def kill_daemon(self) -> None:
        """`kill -9`."""
        daemon = self.daemon()
        if daemon is not None:
            os.kill(daemon, signal.SIGKILL)
            until(lambda: self.daemon() is None, "the daemon to be gone")

    def server_pid(self) -> int:
        """The real server."""
        command = b"\0".join(map(os.fsencode, self.server)) + b"\0"
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if (process / "cmdline").read_bytes() == command:
                    return int(process.name)
        raise AssertionError("no server runs")

    def done(self) -> list[str]:
        """What the server's tools have done, in order."""
        return mcp_server.done(self.data)

    def held(self) -> list[str]:
        """The seats that are taken."""
        return sorted(mcp_server.held(self.data).values())

    def let(self, name: str) -> None:
        """What a tool waits for."""
        (self.data / name).touch()

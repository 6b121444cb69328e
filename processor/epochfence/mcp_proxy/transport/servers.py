"""Creates the upstream MCP server for a client: a subprocess, or a connection to a URL.

The daemon starts a subprocess just as the client would have, using the environment, working directory and file
descriptors from the client's `Handshake`. `${NAME}` in config values is expanded from the client's environment, which
keeps secrets out of the config. An unset variable raises ServerNotStartedError.
"""

import re
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from epochfence.errors import EpochfenceError
from epochfence.logger import Log
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.transport.messages import MESSAGE_MAX_BYTES, RealServer, lines_of
from epochfence.mcp_proxy.transport.token_owners import Passed, has_own_authorization, login_of
from epochfence.system.process_groups import end_group, start_group

log = Log()


class Greeting(NamedTuple):
    """The per-client data needed to start an upstream server, mostly from the client's first message to the daemon."""

    environment: dict[str, str]
    directory: str
    errors: BinaryIO | None = None
    """The client's stderr, which receives the server's error output."""
    notes: Path | None = None
    """Holds a PID file per server, so that the next daemon can stop the servers if this one is killed."""
    user: str = ""
    """A non-secret name for the owner of the token sent to an HTTP server. Empty if there is no token."""
    passed: Passed | None = None
    """Set if an HTTP client's own token is forwarded to the server."""
    over_http: bool = False
    """Whether the client connected through the HTTP listener (`--listen`)."""
    files: tuple[tuple[int, int], ...] = ()
    """Descriptors for the server to inherit, as `(fd in the client, fd in the daemon)` pairs."""


class ServerNotStartedError(EpochfenceError):
    """The upstream server could not be started."""


def server_of(config: ServerConfig, greeting: Greeting) -> RealServer:
    """Create the configured server without starting it."""
    if config.command is not None:
        command = [_at_home(word, greeting) for word in config.command]
        return ServerProcess(command, greeting._replace(environment=environment_for(config, greeting)))
    try:
        from epochfence.mcp_proxy.transport.url_server import url_server_of
    except ModuleNotFoundError as error:
        raise ServerNotStartedError(f"the server is behind a URL: {error}") from None
    headers = headers_for(config, greeting)
    secret = secret_for(config, greeting)
    return url_server_of(config, headers, secret, greeting.user, greeting.passed, names_requests=greeting.over_http)


def headers_for(config: ServerConfig, greeting: Greeting) -> dict[str, str]:
    return {name: _filled(value, greeting) for name, value in config.headers.items()}


def environment_for(config: ServerConfig, greeting: Greeting) -> dict[str, str]:
    of_config = {name: _filled(_at_home(value, greeting), greeting) for name, value in config.env.items()}
    return greeting.environment | of_config


def _at_home(word: str, greeting: Greeting) -> str:
    """Expand `~/path` and `--option=~/path`, since the server is not started through a shell."""
    home = greeting.environment.get("HOME") or str(Path.home())
    return re.sub(r"^(--?[\w-]+=)?~(?=/|$)", lambda match: (match[1] or "") + home, word)


def secret_for(config: ServerConfig, greeting: Greeting) -> str | None:
    """Return the OAuth client secret, or None if there is none or the client brings its own token."""
    secret = config.oauth.client_secret
    return None if secret is None or greeting.passed is not None else _filled(secret, greeting)


def with_user(config: ServerConfig, greeting: Greeting, passed: dict[str, Any] | None = None) -> Greeting:
    """Return the handshake with its user set, from an HTTP client's `forwarded_user` or else the stored login."""
    if config.url is None or has_own_authorization(config):
        return greeting
    if passed is None:
        return greeting._replace(user=login_of(config).user)
    return greeting._replace(user=passed["user"], passed=Passed(config.url, passed["user"], passed["authorization"]))


def _filled(value: str, greeting: Greeting) -> str:

    def variable(match: re.Match[str]) -> str:
        if match[1] not in greeting.environment:
            raise ServerNotStartedError(f"the client's environment has no ${match[1]}, which the config needs")
        return greeting.environment[match[1]]

    return re.sub(r"\$\{(\w+)\}", variable, value)


class ServerProcess:
    """An `UpstreamServer` that runs as a subprocess and communicates over stdio."""

    def __init__(self, command: list[str], greeting: Greeting) -> None:
        self._command = command
        self._greeting = greeting

    async def start(self) -> None:
        """Start the server in its own process group. Raises ServerNotStartedError."""
        greeting = self._greeting
        try:
            self._process = await start_group(
                self._command,
                environment=greeting.environment,
                directory=greeting.directory,
                files=dict(greeting.files),
                errors=greeting.errors,
                pid_files=greeting.notes,
                line_bytes=MESSAGE_MAX_BYTES,
            )
        except (OSError, ValueError) as error:
            why = error.strerror if isinstance(error, OSError) else str(error)
            raise ServerNotStartedError(f"the server {self._command[0]!r} cannot be started: {why}") from None
        self.pid = self._process.pid

    async def send(self, line: bytes) -> None:
        """Write a line to stdin, or drop it if the server has exited."""
        assert self._process.stdin is not None
        with suppress(ConnectionError, RuntimeError):
            self._process.stdin.write(line)
            await self._process.stdin.drain()

    async def lines(self) -> AsyncIterator[bytes]:
        """Yield lines from stdout, replacing oversized messages with errors."""
        assert self._process.stdout is not None
        async for line in lines_of(self._process.stdout):
            if isinstance(line, bytes):
                yield line
            elif line.number is not None:
                back, onward = line.errors("server")
                if back is not None:
                    await self.send(back)
                if onward is not None:
                    yield onward
            else:
                log.warning("a line of the server is over the limit, and is dropped")

    def end_input(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()

    async def close(self) -> None:
        """Close stdin, then escalate to SIGTERM and SIGKILL until the process group exits."""
        self.end_input()
        output = self._process.stdout
        assert output is not None
        # Also wait for EOF: a launcher such as npx may exit while the server it spawned still holds stdout.
        await end_group(self.pid, lambda: self._process.returncode is not None and output.at_eof())

"""The real server: a process that starts as the client would have started it, or a URL. It gets and sends lines."""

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
    """The first message of a client's pipe: the data to start the real server with."""

    environment: dict[str, str]
    directory: str
    errors: BinaryIO | None = None
    """The file for the real server's errors, while the client reads them."""
    notes: Path | None = None
    """A directory with a file for each server, so that the next daemon can end the servers of a killed one."""
    user: str = ""
    """The owner of the token that a server behind a URL gets, in words that are no secret. Empty without a token."""
    passed: Passed | None = None
    """Set if the client's own token passes through `--listen`."""
    over_http: bool = False
    """Whether the client is behind `--listen`."""
    files: tuple[tuple[int, int], ...] = ()
    """The open files that the server inherits: the number of each in the client, and its descriptor here."""


class ServerNotStartedError(EpochfenceError):
    """The real server could not be started."""


def server_of(config: ServerConfig, greeting: Greeting) -> RealServer:
    """The server in a config. It is not started yet."""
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
    """The headers for a client's requests. Raises ServerNotStartedError."""
    return {name: _filled(value, greeting) for name, value in config.headers.items()}


def environment_for(config: ServerConfig, greeting: Greeting) -> dict[str, str]:
    """The environment of a client's server. Raises ServerNotStartedError."""
    of_config = {name: _filled(_at_home(value, greeting), greeting) for name, value in config.env.items()}
    return greeting.environment | of_config


def _at_home(word: str, greeting: Greeting) -> str:
    """Expand `~` at the start of a word, or of an option's value. No shell starts the server."""
    home = greeting.environment.get("HOME") or str(Path.home())
    return re.sub(r"^(--?[\w-]+=)?~(?=/|$)", lambda match: (match[1] or "") + home, word)


def secret_for(config: ServerConfig, greeting: Greeting) -> str | None:
    """The secret of the OAuth client, if a login needs it. Raises ServerNotStartedError."""
    secret = config.oauth.client_secret
    return None if secret is None or greeting.passed is not None else _filled(secret, greeting)


def with_user(config: ServerConfig, greeting: Greeting, passed: dict[str, Any] | None = None) -> Greeting:
    """Add the user to a greeting. `passed`: the user and the token of a client behind `--listen`."""
    if config.url is None or has_own_authorization(config):
        return greeting
    if passed is None:
        return greeting._replace(user=login_of(config).user)
    return greeting._replace(user=passed["user"], passed=Passed(config.url, passed["user"], passed["authorization"]))


def _filled(value: str, greeting: Greeting) -> str:
    """Fill in variables from the client's environment, so that the config contains no secrets."""

    def variable(match: re.Match[str]) -> str:
        if match[1] not in greeting.environment:
            raise ServerNotStartedError(f"the client's environment has no ${match[1]}, which the config needs")
        return greeting.environment[match[1]]

    return re.sub(r"\$\{(\w+)\}", variable, value)


class ServerProcess:
    """A server that speaks over its standard input and output."""

    def __init__(self, command: list[str], greeting: Greeting) -> None:
        self._command = command
        self._greeting = greeting

    async def start(self) -> None:
        """Start the process in a group of its own. Raises ServerNotStartedError."""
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
        """Write a line to its input. If it has ended, the line is dropped."""
        assert self._process.stdin is not None
        with suppress(ConnectionError, RuntimeError):
            self._process.stdin.write(line)
            await self._process.stdin.drain()

    async def lines(self) -> AsyncIterator[bytes]:
        """The lines of its output. An error takes the place of a message over the limit."""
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
        """Close its input."""
        assert self._process.stdin is not None
        self._process.stdin.close()

    async def close(self) -> None:
        """Close its input, then send SIGTERM, then kill its process group."""
        self.end_input()
        output = self._process.stdout
        assert output is not None
        # A launcher such as npx may end before the server, which then still has the output open.
        await end_group(self.pid, lambda: self._process.returncode is not None and output.at_eof())

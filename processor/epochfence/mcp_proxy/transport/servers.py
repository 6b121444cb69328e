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
from epochfence.logger import Logger
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.transport.messages import MESSAGE_MAX_BYTES, UpstreamServer, read_lines
from epochfence.mcp_proxy.transport.token_owners import ForwardedToken, get_stored_login, has_authorization_header
from epochfence.system.process_groups import start_group, stop_group

log = Logger()


class Handshake(NamedTuple):
    """The per-client data needed to start an upstream server, mostly from the client's first message to the daemon."""

    environment: dict[str, str]
    directory: str
    stderr: BinaryIO | None = None  # the client's; receives the server's error output
    pid_directory: Path | None = None
    """Holds a PID file per server, so that the next daemon can stop the servers if this one is killed."""
    user: str = ""
    """A non-secret name for the owner of the token sent to an HTTP server. Empty if there is no token."""
    forwarded_token: ForwardedToken | None = None  # an HTTP client's own token, if that is passed on to the server
    over_http: bool = False  # the client connected through the HTTP listener (`--listen`)
    inherited_fds: tuple[tuple[int, int], ...] = ()
    """Descriptors for the server to inherit, as `(fd in the client, fd in the daemon)` pairs."""


class ServerNotStartedError(EpochfenceError):
    """The upstream server could not be started."""


def create_server(config: ServerConfig, handshake: Handshake) -> UpstreamServer:
    if config.command is not None:
        command = [_expand_home(argument, handshake) for argument in config.command]
        return ServerProcess(command, handshake._replace(environment=resolve_environment(config, handshake)))
    try:
        from epochfence.mcp_proxy.transport.url_server import create_url_server
    except ModuleNotFoundError as error:
        raise ServerNotStartedError(f"the server is behind a URL: {error}") from None
    headers = resolve_headers(config, handshake)
    secret = resolve_client_secret(config, handshake)
    return create_url_server(
        config, headers, secret, handshake.user, handshake.forwarded_token, tag_log_messages=handshake.over_http
    )


def resolve_headers(config: ServerConfig, handshake: Handshake) -> dict[str, str]:
    return {
        name: _expand_variables(value, handshake, config.describe_key(f"headers.{name}"))
        for name, value in config.headers.items()
    }


def resolve_environment(config: ServerConfig, handshake: Handshake) -> dict[str, str]:
    overrides = {
        name: _expand_variables(_expand_home(text, handshake), handshake, config.describe_key(f"env.{name}"))
        for name, text in config.env.items()
    }
    return handshake.environment | overrides


def _expand_home(argument: str, handshake: Handshake) -> str:
    """Expand `~/path` and `--option=~/path`, since the server is not started through a shell."""
    home = handshake.environment.get("HOME") or str(Path.home())
    return re.sub(r"^(--?[\w-]+=)?~(?=/|$)", lambda match: (match[1] or "") + home, argument)


def resolve_client_secret(config: ServerConfig, handshake: Handshake) -> str | None:
    secret = config.oauth.client_secret
    if secret is None or handshake.forwarded_token is not None:
        return None
    return _expand_variables(secret, handshake, config.describe_key("oauth.client_secret"))


def attach_signed_in_user(
    config: ServerConfig, handshake: Handshake, forwarded_user: dict[str, Any] | None = None
) -> Handshake:
    """Return the handshake with its user set, from an HTTP client's `forwarded_user` or else the stored login."""
    if config.url is None or has_authorization_header(config):
        return handshake
    if forwarded_user is None:
        return handshake._replace(user=get_stored_login(config).user)
    token = ForwardedToken(config.url, forwarded_user["user"], forwarded_user["authorization"])
    return handshake._replace(user=forwarded_user["user"], forwarded_token=token)


def _expand_variables(value: str, handshake: Handshake, location: str) -> str:
    def substitute(match: re.Match[str]) -> str:
        if match[1] not in handshake.environment:
            advice = "Set it in the MCP client's `env` for this server, or export it in your shell"
            raise ServerNotStartedError(f"{location} uses {match[0]}, which is not set. {advice}")
        return handshake.environment[match[1]]

    return re.sub(r"\$\{(\w+)\}", substitute, value)


class ServerProcess:
    def __init__(self, command: list[str], handshake: Handshake) -> None:
        self._command = command
        self._handshake = handshake

    async def start(self) -> None:
        """Start the server in its own process group. Raises ServerNotStartedError."""
        handshake = self._handshake
        try:
            self._process = await start_group(
                self._command,
                environment=handshake.environment,
                directory=handshake.directory,
                fd_map=dict(handshake.inherited_fds),
                stderr=handshake.stderr,
                pid_directory=handshake.pid_directory,
                max_line_bytes=MESSAGE_MAX_BYTES,
            )
        except (OSError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else str(error)
            if re.match(r"\w+=", self._command[0]):
                reason = f'{reason}. Set variables with env = {{ NAME = "value" }} under [server], not in the command'
            else:
                reason = f"{reason}. Use the full path of an executable, and pass each argument separately"
            # It may be a whole command line or a variable's assignment, with a secret in it.
            program = re.sub(r"(?s)([\s=]).+", r"\1...", self._command[0])
            raise ServerNotStartedError(f"the server {program!r} cannot be started: {reason}") from None
        self.pid = self._process.pid

    @property
    def exit_code(self) -> int | None:
        return self._process.returncode

    async def send(self, line: bytes) -> None:
        assert self._process.stdin is not None
        with suppress(ConnectionError, RuntimeError):
            self._process.stdin.write(line)
            await self._process.stdin.drain()

    async def lines(self) -> AsyncIterator[bytes]:
        assert self._process.stdout is not None
        async for line in read_lines(self._process.stdout):
            if isinstance(line, bytes):
                yield line
            elif line.request_id is not None:
                error_for_server, error_for_client = line.build_errors("server")
                if error_for_server is not None:
                    await self.send(error_for_server)
                if error_for_client is not None:
                    yield error_for_client
            else:
                log.warning("a line of the server is over the limit, and is dropped")

    def close_input(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()

    async def close(self) -> None:
        """Close stdin, then escalate to SIGTERM and SIGKILL until the process group exits."""
        self.close_input()
        stdin, stdout = self._process.stdin, self._process.stdout
        assert stdin is not None
        assert stdout is not None
        # Also wait for EOF: a launcher such as npx may exit while the server it spawned still holds stdout.
        await stop_group(self.pid, lambda: self._process.returncode is not None and stdout.at_eof())
        # Retrieve a failed write's error, or Python 3.11.2 prints its traceback. Unsent data could block the wait.
        if not stdin.transport.get_write_buffer_size():
            with suppress(OSError):
                await stdin.wait_closed()

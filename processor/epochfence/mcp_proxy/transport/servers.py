"""The real server: a process that starts as the client would have started it, or a URL. It gets and sends lines."""

import asyncio
import fcntl
import os
import re
import secrets
import signal
import threading
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from epochfence.errors import EpochfenceError
from epochfence.logger import Log
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.transport.credentials import Passed, has_own_authorization, login_of
from epochfence.mcp_proxy.transport.messages import MESSAGE_MAX_BYTES, RealServer, lines_of
from epochfence.system.asyncio_compat import timeout
from epochfence.system.locks import try_lock, wait_for_lock

log = Log()

_PATIENCE_S = 2.0
"""Time to wait after each way of stopping a server."""
_POLL_S = 0.05
_CHUNK_BYTES = 1 << 16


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
        lock = _LockFile(self._greeting.notes) if self._greeting.notes is not None else None
        copies = ExitStack()
        try:
            files = _reserve_numbers(self._greeting.files, copies)
            self._process = await asyncio.create_subprocess_exec(
                *self._command,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.DEVNULL if self._greeting.errors is None else self._errors(),
                env=self._greeting.environment,
                cwd=self._greeting.directory,
                limit=MESSAGE_MAX_BYTES,
                start_new_session=True,
                pass_fds=[*files] if lock is None else [*files, lock.file],
                preexec_fn=partial(_renumber, files) if files else None,
            )
            self.pid = self._process.pid
            if lock is not None:
                lock.belongs_to(self._process.pid)
        except (OSError, ValueError) as error:
            why = error.strerror if isinstance(error, OSError) else str(error)
            raise ServerNotStartedError(f"the server {self._command[0]!r} cannot be started: {why}") from None
        finally:
            copies.close()
            if lock is not None:
                os.close(lock.file)
            if self._greeting.errors is not None:
                os.close(self._errors_write_end)

    def _errors(self) -> int:
        """The file descriptor for the server's errors.

        A thread copies them to the client. If the client does not read them, only the server waits. If the client has
        gone, the server can still write; otherwise its next line would end it.
        """
        read_end, self._errors_write_end = os.pipe()
        assert self._greeting.errors is not None
        threading.Thread(target=_copy, args=[read_end, self._greeting.errors], daemon=True).start()
        return self._errors_write_end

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
        for stop_signal in (None, signal.SIGTERM, signal.SIGKILL):
            if stop_signal is not None:
                with suppress(ProcessLookupError):
                    os.killpg(self._process.pid, stop_signal)
            with suppress(TimeoutError):
                async with timeout(_PATIENCE_S):
                    await self._process.wait()
                    return


def _reserve_numbers(files: tuple[tuple[int, int], ...], copies: ExitStack) -> dict[int, int]:
    """Occupy the numbers that a server's files will have. Returns for each a descriptor that is above all of them."""
    above = {}
    for number, descriptor in files:
        copies.callback(os.close, fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, number))
        above[number] = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, max(files)[0] + 1)
        copies.callback(os.close, above[number])
    return above


def _renumber(files: dict[int, int]) -> None:
    for number, descriptor in files.items():
        os.dup2(descriptor, number)


class _LockFile:
    """A file with a server's pid. The server keeps it locked while it lives, through an inherited descriptor."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True, mode=0o700)
        self.file = os.open(folder / secrets.token_hex(8), os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
        wait_for_lock(self.file)

    def belongs_to(self, pid: int) -> None:
        """Write the server's pid."""
        os.write(self.file, str(pid).encode())


async def end_left_behind(lock_files: list[Path]) -> None:
    """End the servers that a killed daemon has left. Many servers do not end with their input."""
    await asyncio.gather(*(_end_left_behind(lock_file) for lock_file in lock_files))


async def _end_left_behind(lock_file: Path) -> None:
    """End the server of a lock file: wait, send SIGTERM, then SIGKILL. Delete the file when its lock is free.

    A free lock shows that the server has ended. No signal is sent then, because another process may have its pid.
    """
    with lock_file.open() as file:
        for stop_signal in (None, signal.SIGTERM, signal.SIGKILL):
            if stop_signal is not None and (pid := file.read().strip()):
                log.info("a server of an earlier daemon is ended", pid=int(pid))
                with suppress(ProcessLookupError):
                    os.killpg(int(pid), stop_signal)
            file.seek(0)
            for _ in range(int(_PATIENCE_S / _POLL_S)):
                if try_lock(file):
                    lock_file.unlink()
                    return
                await asyncio.sleep(_POLL_S)


def _copy(source: int, target: BinaryIO) -> None:
    """Copy a server's errors to the client. If the client has gone, read on and drop them, so the server can write."""
    is_read = True
    with os.fdopen(source, "rb", buffering=0) as errors, target:
        while chunk := errors.read(_CHUNK_BYTES):
            if is_read:
                try:
                    target.write(chunk)
                    target.flush()
                except OSError:
                    is_read = False

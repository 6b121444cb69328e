"""The MCP proxy daemon: runs an upstream server for each client of a config, and one fence for all of them.

The first client starts it through `pipe`, which also describes the socket protocol. The fence (`ProxyFence`) logs tool
calls and undoes the aborted ones, so the daemon outlives its clients and exits only after a minute of inactivity. If it
is killed, the next daemon undoes the calls it left open.
"""

import asyncio
import json
import os
import select
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

from epochfence.errors import EpochfenceError
from epochfence.logger import Log, configure_logs
from epochfence.mcp_proxy.authoring.config_warnings import ConfigWarnings
from epochfence.mcp_proxy.authoring.observed import note_answer
from epochfence.mcp_proxy.config import Config, read_config
from epochfence.mcp_proxy.fence.accounts import account_of
from epochfence.mcp_proxy.fence.undo_sessions import UndoSessions
from epochfence.mcp_proxy.old_servers import OldServers
from epochfence.mcp_proxy.pipe import END
from epochfence.mcp_proxy.state_directory import DaemonFiles, place_of
from epochfence.mcp_proxy.transport.messages import MESSAGE_MAX_BYTES, LongLine, lines_of
from epochfence.mcp_proxy.transport.servers import Greeting, ServerProcess, server_of, with_user
from epochfence.mcp_proxy.transport.session import FollowedTask, PassThrough, Session
from epochfence.system.asyncio_compat import timeout
from epochfence.system.inheritance import MOST_FILES
from epochfence.system.locks import try_lock, unlock
from epochfence.system.process_groups import end_orphaned_group
from epochfence.system.tasks import RunningTasks
from epochfence.system.threads import in_thread

if TYPE_CHECKING:
    from epochfence.mcp_proxy.fence.proxy_fence import ProxyFence

log = Log()

IDLE_S = 60.0
_LAST_WORDS_S = 5.0
"""How long to keep reading remaining output from a server or client during shutdown."""
_CHUNK_BYTES = 1 << 16


class Daemon:
    """Accepts client connections and runs a `Session` for each."""

    def __init__(self, path: Path, config: Config, files: DaemonFiles) -> None:
        self._path = path
        self._config = config
        self._files = files
        self._fence: asyncio.Future[ProxyFence] = asyncio.get_running_loop().create_future()
        self._clients = RunningTasks()
        self._fenced_tasks: dict[str, dict[str, FollowedTask]] = {}
        self._old_servers = OldServers()
        self._undo_sessions = UndoSessions(config.server)

    async def run(self, listener: socket.socket) -> None:
        """Serve clients until the daemon has been idle for `IDLE_TIMEOUT_S`."""
        # Stop any servers left behind by a killed daemon.
        ending = asyncio.gather(*map(end_orphaned_group, self._files.servers.glob("*")))
        accepting = asyncio.create_task(self._accept_clients(listener))
        fence = await self._load()
        # They must exit before the fence undoes their calls, or an effect could land after its undo.
        await ending
        holding = asyncio.create_task(fence.run())
        # Clients connect under the start lock, so holding it keeps them out between the last idle check and shutdown.
        with self._files.start_lock.open("w") as lock:
            while not (await self._was_idle(fence) and try_lock(lock) and await self._is_alone(fence, listener)):
                unlock(lock)
            accepting.cancel()
            address = listener.getsockname()
            listener.close()
            self._files.remove_socket(Path(address))
        fence.leave()
        await holding
        await self._undo_sessions.close()
        log.info("the daemon ends, because there is no work")

    async def _load(self) -> "ProxyFence":
        """Create the fence. Import it in a thread, because the import takes longer than starting a server."""
        module = await in_thread(import_module, "epochfence.mcp_proxy.fence.proxy_fence")
        fence: ProxyFence = module.ProxyFence(self._config, self._files, self._undo_sessions.session_for)
        self._fence.set_result(fence)
        return fence

    async def _was_idle(self, fence: "ProxyFence") -> bool:
        """Wait for `IDLE_TIMEOUT_S` of continuous inactivity, and return whether the daemon is still idle."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + IDLE_S
        while loop.time() < until_s:
            if self._clients or not fence.is_idle:
                until_s = loop.time() + IDLE_S
            await asyncio.sleep(1)
        return not self._clients and fence.is_idle

    async def _is_alone(self, fence: "ProxyFence", listener: socket.socket) -> bool:
        """Recheck idleness, counting connections not yet accepted. The caller must hold the start lock."""
        is_awaited = bool(select.select([listener], [], [], 0)[0])
        # Let the accept loop register a connection it has just accepted.
        await asyncio.sleep(0)
        return not is_awaited and not self._clients and fence.is_idle

    async def _accept_clients(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            link, _ = await loop.sock_accept(listener)
            self._clients.spawn(self._serve(link))

    async def _serve(self, link: socket.socket) -> None:
        """Read the client's handshake, run its session, and send it an exit status."""
        try:
            errors, *inherited = await asyncio.get_running_loop().run_in_executor(None, _receive_files, link)
        except ConnectionError:
            # The connection was only a liveness probe.
            link.close()
            return
        reader, writer = await asyncio.open_unix_connection(sock=link, limit=MESSAGE_MAX_BYTES)
        # The exit code for the pipe process, optionally followed by a reason.
        ending = b"1"
        says_why = False
        try:
            first_line = json.loads(await reader.readline())
            says_why = bool(first_line.get("says_why"))
            errors_file = os.fdopen(os.dup(errors), "wb", buffering=0)
            greeting = Greeting(first_line["environment"], first_line["directory"], errors_file, self._files.servers)
            files = tuple(zip(first_line.get("files", []), inherited, strict=True))
            # Only the HTTP listener (`--listen`) requests an exit reason.
            greeting = greeting._replace(over_http=says_why, files=files)
            greeting = with_user(read_config(self._path).server, greeting, first_line.get("passed"))
            await self._run_session(
                greeting, reader, writer, partial(_warn, errors), observe=bool(first_line.get("observe"))
            )
            ending = b"0"
        except (EpochfenceError, ConnectionError, ValueError) as error:
            log.warning("a client was not served", why=str(error))
            ending += str(error).encode() if says_why else b""
            with suppress(OSError):
                os.write(errors, f"epochfence: {error}\n".encode())
        finally:
            with suppress(ConnectionError, TimeoutError):
                writer.write(END + ending)
                writer.write_eof()
                async with timeout(_LAST_WORDS_S):
                    # Closing with unread input resets the connection, which could discard the exit status.
                    while await reader.read(_CHUNK_BYTES):
                        pass
            writer.close()
            for descriptor in (errors, *inherited):
                os.close(descriptor)

    async def _run_session(
        self,
        greeting: Greeting,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        warn: Callable[[str], None],
        *,
        observe: bool,
    ) -> None:
        """Start a server for the client, relay messages until either side disconnects, then stop the server.

        `warn` writes to the client's stderr. With `observe`, nothing is fenced and tool responses are recorded for
        drafting a config.
        """
        config = read_config(self._path)  # the file may have changed
        warnings = ConfigWarnings(self._path, config, self._files, warn)
        warnings.at_the_start()
        account = await asyncio.get_running_loop().run_in_executor(None, account_of, config.server, greeting)
        server = server_of(config.server, greeting)
        await self._old_servers.wait_for_closing(account)
        await server.start()
        self._config = config
        fence = await self._fence
        fence.take(config)
        explained: set[str] = set()

        async def to_client(line: bytes) -> None:
            with suppress(ConnectionError):
                writer.write(self._old_servers.annotate(session, line, explained))
                await writer.drain()

        session = Session(server, PassThrough() if observe else fence, to_client)
        if observe:
            session.on_unfenced_answer = partial(note_answer, self._files.observed)
        session.account = account
        session.is_over_http = greeting.over_http
        session.on_tools = warnings.compare_with
        session.warn = warnings.of_a_call
        session.tasks = self._fenced_tasks.setdefault(account.environment, {})
        self._undo_sessions.meet(config.server, account.environment, greeting, session)
        for note in self._old_servers.explain(session):
            warn(f"{note}\n")
        if isinstance(server, ServerProcess):
            self._old_servers.pids[session] = server.pid
        relaying = asyncio.create_task(session.relay())
        reading = asyncio.create_task(_read(reader, session, config.server.linger_s))
        await asyncio.wait([relaying, reading], return_when=asyncio.FIRST_COMPLETED)
        if not reading.done():
            # The server exited first. Deliver the outstanding responses before disconnecting the client.
            while session.running:
                await asyncio.wait(session.running)
            await self._old_servers.explain_failed_start(session)
            reading.cancel()
        else:
            # The client disconnected first. Let its calls return, because their undos may need the results.
            session.forget_client()
            session.cancel_all()
            await fence.until_ended(session, config.server.linger_s)
        await self._old_servers.close(session)
        await asyncio.wait([relaying], timeout=_LAST_WORDS_S)
        relaying.cancel()
        warnings.forget_client()


def _warn(errors: int, line: str) -> None:
    """Write to a client's stderr without blocking. Drop the line if the pipe is full."""
    with suppress(OSError):
        poll = select.poll()
        poll.register(errors, select.POLLOUT)
        if poll.poll(0):
            os.write(errors, line.encode(errors="replace")[: select.PIPE_BUF])


async def _read(reader: asyncio.StreamReader, session: Session, linger_s: float) -> None:
    """Feed the client's lines to the session until the client disconnects."""
    finishing: asyncio.Task[None] | None = None
    with suppress(ConnectionError):
        async for line in lines_of(reader):
            if isinstance(line, LongLine):
                await session.refuse(line)
            elif line == END + b"\n":
                finishing = asyncio.create_task(session.finish(linger_s))
            else:
                await session.from_client(line)
    if finishing is not None:
        finishing.cancel()


def _receive_files(link: socket.socket) -> list[int]:
    """Receive the client's stderr descriptor, followed by any others its server should inherit.

    They arrive with the first byte. Raises ConnectionError if there are none, as with a liveness probe.
    """
    link.setblocking(True)
    _, descriptors, _, _ = socket.recv_fds(link, 1, 1 + MOST_FILES)
    if not descriptors:
        raise ConnectionError
    return descriptors


def main() -> None:
    """Run with the arguments `CONFIG STATUS_FD [STATE_DIR]`. Writes `ready` or a startup error to STATUS_FD."""
    if os.fork():
        # Detach from the client's process tree.
        os._exit(0)
    os.setsid()
    path = Path(sys.argv[1])
    report_to = int(sys.argv[2])
    configure_logs()
    # Resolve the event log's settings relative to the config, regardless of the client's working directory.
    os.chdir(path.parent)
    try:
        config = read_config(path)
        files = DaemonFiles(Path(sys.argv[3])) if sys.argv[3:] else place_of(path)
        listener = files.open_socket(path)
        report = "ready"
    except (EpochfenceError, OSError) as error:
        report = str(error)
    try:
        os.write(report_to, report.encode())
    except BrokenPipeError:
        # The client was killed and may already be starting another daemon.
        return
    os.close(report_to)
    if report == "ready":
        asyncio.run(_run(path, config, files, listener))


async def _run(path: Path, config: Config, files: DaemonFiles, listener: socket.socket) -> None:
    """Create and run the daemon, whose constructor needs a running event loop."""
    await Daemon(path, config, files).run(listener)


if __name__ == "__main__":
    main()

"""The daemon of one config: a process between the clients and their real servers. It holds the fence.

The first client's pipe starts it (`pipe`). It ends after a minute without work, and not with a client. If it is killed,
the next daemon undoes the calls that it has left open.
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
"""Time to read the last lines of a server after its input has ended, and of a client after the end of its server."""
_CHUNK_BYTES = 1 << 16


class Daemon:
    """Starts a server for each client of one config, and holds the fence for all of them."""

    def __init__(self, path: Path, config: Config, files: DaemonFiles) -> None:
        self._path = path
        self._config = config
        self._files = files
        self._fence: asyncio.Future[ProxyFence] = asyncio.get_running_loop().create_future()
        self._clients = RunningTasks()
        self._fenced_tasks: dict[str, dict[str, FollowedTask]] = {}
        self._old_servers = OldServers()
        self._undo_sessions = UndoSessions(config.server)

    # ---- start and end ------------------------------------------------------------------------------------------

    async def run(self, listener: socket.socket) -> None:
        """Serve clients until there was no work for a minute."""
        ending = asyncio.gather(*map(end_orphaned_group, self._files.servers.glob("*")))  # of a killed daemon
        accepting = asyncio.create_task(self._accept_clients(listener))
        fence = await self._load()
        await ending  # their calls must end before they are undone
        holding = asyncio.create_task(fence.run())
        with self._files.start_lock.open("w") as lock:  # no client can connect while the daemon has this lock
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
        """Import the fence in a thread, because this takes longer than the start of a server."""
        module = await in_thread(import_module, "epochfence.mcp_proxy.fence.proxy_fence")
        fence: ProxyFence = module.ProxyFence(self._config, self._files, self._undo_sessions.session_for)
        self._fence.set_result(fence)
        return fence

    async def _was_idle(self, fence: "ProxyFence") -> bool:
        """Wait until there was no work for a minute. Returns whether this is still so."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + IDLE_S
        while loop.time() < until_s:
            if self._clients or not fence.is_idle:
                until_s = loop.time() + IDLE_S
            await asyncio.sleep(1)
        return not self._clients and fence.is_idle

    async def _is_alone(self, fence: "ProxyFence", listener: socket.socket) -> bool:
        """Whether no client has connected since. Call this only while the start lock is held."""
        is_awaited = bool(select.select([listener], [], [], 0)[0])
        await asyncio.sleep(0)  # now a client that has just connected is in `_clients`
        return not is_awaited and not self._clients and fence.is_idle

    # ---- clients --------------------------------------------------------------------------------------------------

    async def _accept_clients(self, listener: socket.socket) -> None:
        """Serve each client that connects in a task of its own. Runs until it is cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            link, _ = await loop.sock_accept(listener)
            self._clients.spawn(self._serve(link))

    async def _serve(self, link: socket.socket) -> None:
        """Serve one client, from its first line to the end of its server."""
        try:
            errors, *inherited = await asyncio.get_running_loop().run_in_executor(None, _receive_files, link)
        except ConnectionError:  # it has only checked that the daemon answers
            link.close()
            return
        reader, writer = await asyncio.open_unix_connection(sock=link, limit=MESSAGE_MAX_BYTES)
        ending = b"1"  # the exit code for the client's pipe, and perhaps the reason
        says_why = False
        try:
            first_line = json.loads(await reader.readline())
            says_why = bool(first_line.get("says_why"))
            errors_file = os.fdopen(os.dup(errors), "wb", buffering=0)
            greeting = Greeting(first_line["environment"], first_line["directory"], errors_file, self._files.servers)
            files = tuple(zip(first_line.get("files", []), inherited, strict=True))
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
                    while await reader.read(_CHUNK_BYTES):  # unread, it would take our last words with it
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
        """Start a server for a client, and relay between both until one ends. Then end the server.

        `warn` writes to the client's standard error. With `observe` nothing is fenced, and the answers are noted for a
        draft.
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
        if not reading.done():  # the server has ended: wait until the client has all answers
            while session.running:
                await asyncio.wait(session.running)
            await self._old_servers.explain_failed_start(session)
            reading.cancel()
        else:
            session.forget_client()
            session.cancel_all()
            await fence.until_ended(session, config.server.linger_s)
        await self._old_servers.close(session)
        await asyncio.wait([relaying], timeout=_LAST_WORDS_S)
        relaying.cancel()
        warnings.forget_client()


def _warn(errors: int, line: str) -> None:
    """Write to a client's standard error. If the client does not read it, the line is dropped."""
    with suppress(OSError):
        poll = select.poll()
        poll.register(errors, select.POLLOUT)
        if poll.poll(0):
            os.write(errors, line.encode(errors="replace")[: select.PIPE_BUF])


async def _read(reader: asyncio.StreamReader, session: Session, linger_s: float) -> None:
    """Pass the client's lines to the session until the client has gone."""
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


# ---- the process ----------------------------------------------------------------------------------------------------


def _receive_files(link: socket.socket) -> list[int]:
    """Wait for the descriptors of the client's standard error, and of the other files that its server inherits.

    They come with the client's first byte. Raises ConnectionError if the client only checks that the daemon answers.
    """
    link.setblocking(True)
    _, descriptors, _, _ = socket.recv_fds(link, 1, 1 + MOST_FILES)
    if not descriptors:
        raise ConnectionError
    return descriptors


def main() -> None:
    """`python -m epochfence.mcp_proxy.daemon CONFIG DESCRIPTOR [FOLDER]` writes `ready` or an error to DESCRIPTOR."""
    if os.fork():
        os._exit(0)  # the daemon leaves the process tree of its first client
    os.setsid()
    path = Path(sys.argv[1])
    report_to = int(sys.argv[2])
    configure_logs()
    # Look for the log's settings beside the config, wherever the client was started.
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
    except BrokenPipeError:  # the client was killed and may already start another daemon
        return
    os.close(report_to)
    if report == "ready":
        asyncio.run(_run(path, config, files, listener))


async def _run(path: Path, config: Config, files: DaemonFiles, listener: socket.socket) -> None:
    """Make the daemon inside the event loop, which it needs, and run it."""
    await Daemon(path, config, files).run(listener)


if __name__ == "__main__":
    main()

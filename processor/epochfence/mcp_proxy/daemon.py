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
from epochfence.logger import Logger, configure_logs
from epochfence.mcp_proxy.config import Config, read_config
from epochfence.mcp_proxy.fence.accounts import identify_account
from epochfence.mcp_proxy.fence.undo_sessions import UndoSessionPool
from epochfence.mcp_proxy.lingering_servers import LingeringServers
from epochfence.mcp_proxy.pipe import END_MARKER
from epochfence.mcp_proxy.state_directory import DaemonFiles, get_daemon_files
from epochfence.mcp_proxy.transport.messages import MESSAGE_MAX_BYTES, OversizedLine, UpstreamServer, read_lines
from epochfence.mcp_proxy.transport.servers import Handshake, ServerProcess, attach_signed_in_user, create_server
from epochfence.mcp_proxy.transport.session import Session, log_internal_error
from epochfence.mcp_proxy.transport.task_registry import TrackedTask
from epochfence.system.inherited_state import MAX_INHERITED_FDS
from epochfence.system.locks import try_lock, unlock
from epochfence.system.process_groups import stop_orphaned_group
from epochfence.system.tasks import RunningTasks, timeout
from epochfence.system.threads import run_in_thread

if TYPE_CHECKING:
    from epochfence.mcp_proxy.fence.proxy_fence import ProxyFence

log = Logger()

IDLE_TIMEOUT_S = 60.0
_DRAIN_TIMEOUT_S = 5.0
"""How long to keep reading remaining output from a server or client during shutdown."""
_CHUNK_BYTES = 1 << 16


class Daemon:
    def __init__(self, config_path: Path, config: Config, files: DaemonFiles) -> None:
        self._config_path = config_path
        self._config = config
        self._files = files
        self._fence: asyncio.Future[ProxyFence] = asyncio.get_running_loop().create_future()
        self._client_tasks = RunningTasks()
        self._fenced_tasks_by_account: dict[str, dict[str, TrackedTask]] = {}  # MCP tasks, which can outlive a session
        self._lingering_servers = LingeringServers()  # servers that outlive their clients
        self._undo_sessions = UndoSessionPool(config.server)

    async def run(self, listener: socket.socket) -> None:
        # Stop any servers left behind by a killed daemon.
        orphan_cleanup = asyncio.gather(*map(stop_orphaned_group, self._files.server_pids.glob("*")))
        accept_task = asyncio.create_task(self._accept_clients(listener))
        fence = await self._load_fence()
        # The orphaned servers must exit before the fence undoes their calls, or an effect could land after its undo.
        await orphan_cleanup
        fence_task = asyncio.create_task(fence.run())
        # Clients connect under the start lock, so holding it keeps them out between the last idle check and shutdown.
        with self._files.start_lock.open("w") as lock:
            while True:
                is_locked = await self._wait_until_idle(fence) and try_lock(lock)
                if is_locked and await self._is_still_idle(fence, listener):
                    break
                unlock(lock)
            accept_task.cancel()
            address = listener.getsockname()
            listener.close()
            self._files.remove_socket(Path(address))
        fence.stop()
        await fence_task
        await self._undo_sessions.close()
        log.info("the daemon ends, because there is no work")

    async def _load_fence(self) -> "ProxyFence":
        """Import the fence in a thread, because that takes longer than starting a server."""
        module = await run_in_thread(import_module, "epochfence.mcp_proxy.fence.proxy_fence")
        fence: ProxyFence = module.ProxyFence(self._config, self._files, self._undo_sessions.get_session)
        self._fence.set_result(fence)
        return fence

    async def _wait_until_idle(self, fence: "ProxyFence") -> bool:
        """Wait for `IDLE_TIMEOUT_S` of continuous inactivity, and return whether the daemon is still idle."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + IDLE_TIMEOUT_S
        while loop.time() < deadline_s:
            if self._client_tasks or not fence.is_idle:
                deadline_s = loop.time() + IDLE_TIMEOUT_S
            await asyncio.sleep(1)
        return not self._client_tasks and fence.is_idle

    async def _is_still_idle(self, fence: "ProxyFence", listener: socket.socket) -> bool:
        """Recheck idleness, counting connections not yet accepted. The caller must hold the start lock."""
        has_pending_connection = bool(select.select([listener], [], [], 0)[0])
        # Let the accept loop register a connection it has just accepted.
        await asyncio.sleep(0)
        return not has_pending_connection and not self._client_tasks and fence.is_idle

    async def _accept_clients(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                client_socket, _ = await loop.sock_accept(listener)
            except OSError as error:  # such as too many open files
                log.warning("a client cannot be accepted for now", why=error.strerror)
                await asyncio.sleep(1)
                continue
            self._client_tasks.spawn(self._serve_client(client_socket))

    async def _serve_client(self, client_socket: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        try:
            stderr_fd, *inherited_fds = await loop.run_in_executor(None, _receive_fds, client_socket)
        except ConnectionError:  # the connection was only a liveness probe
            client_socket.close()
            return
        reader, writer = await asyncio.open_unix_connection(sock=client_socket, limit=MESSAGE_MAX_BYTES)
        exit_status = b"1"  # the pipe's exit code, optionally followed by a reason
        wants_exit_reason = False
        try:
            payload = json.loads(await reader.readline())
            wants_exit_reason = bool(payload.get("says_why"))
            stderr_file = os.fdopen(os.dup(stderr_fd), "wb", buffering=0)
            handshake = Handshake(payload["environment"], payload["directory"], stderr_file, self._files.server_pids)
            fd_pairs = tuple(zip(payload.get("files", []), inherited_fds, strict=True))
            # Only the HTTP listener (`--listen`) requests an exit reason.
            handshake = handshake._replace(over_http=wants_exit_reason, inherited_fds=fd_pairs)
            # `passed` is the user name and token that the listener forwards for its client.
            handshake = attach_signed_in_user(read_config(self._config_path).server, handshake, payload.get("passed"))
            warn = partial(_warn, stderr_fd)
            await self._run_session(handshake, reader, writer, warn)
            exit_status = b"0"
        except Exception as error:  # noqa: BLE001 - the client must learn why its session ends
            reason = self._explain(error)
            log.warning("a client was not served", why=reason)
            exit_status += reason.encode(errors="replace") if wants_exit_reason else b""
            with suppress(OSError):
                os.write(stderr_fd, f"epochfence: {reason}\n".encode(errors="replace"))
        finally:
            with suppress(ConnectionError, TimeoutError):
                writer.write(END_MARKER + exit_status)
                writer.write_eof()
                async with timeout(_DRAIN_TIMEOUT_S):
                    # Closing with unread input resets the connection, which could discard the exit status.
                    while await reader.read(_CHUNK_BYTES):
                        pass
            writer.close()
            for descriptor in (stderr_fd, *inherited_fds):
                os.close(descriptor)

    def _explain(self, error: BaseException) -> str:
        if isinstance(error, EpochfenceError | OSError):
            return str(error)
        return f"{log_internal_error(error)}. Restart the client, and see {self._files.log}"

    async def _run_session(
        self,
        handshake: Handshake,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        warn: Callable[[str], None],
    ) -> None:
        """Start a server for the client, relay messages until either side disconnects, then stop the server.

        `warn` writes to the client's stderr.
        """
        config = read_config(self._config_path)  # the file may have changed
        account = await asyncio.get_running_loop().run_in_executor(None, identify_account, config.server, handshake)
        server = create_server(config.server, handshake)
        await self._lingering_servers.wait_for_closing(account)
        await server.start()
        self._config = config
        fence = await self._fence
        fence.apply_config(config)
        sent_notices: set[str] = set()

        async def write_to_client(line: bytes) -> None:
            with suppress(ConnectionError):
                writer.write(self._lingering_servers.annotate(session, line, sent_notices))
                await writer.drain()

        session = Session(server, fence, write_to_client)
        session.account = account
        session.is_over_http = handshake.over_http
        session.mcp_tasks.fenced_by_id = self._fenced_tasks_by_account.setdefault(account.account_digest, {})
        self._undo_sessions.register_client(config.server, account.account_digest, handshake, session)
        for notice in self._lingering_servers.build_notices(session):
            warn(f"{notice}\n")
        if isinstance(server, ServerProcess):
            self._lingering_servers.pids[session] = server.pid
        await self._relay_until_closed(session, server, reader, fence, config.server.linger_s)

    async def _relay_until_closed(
        self,
        session: Session,
        server: UpstreamServer,
        reader: asyncio.StreamReader,
        fence: "ProxyFence",
        linger_s: float,
    ) -> None:
        """Raises EpochfenceError unless the client has ended the session, or an idle server has exited with 0."""
        input_ended = asyncio.Event()
        server_relay = asyncio.create_task(session.relay())
        client_relay = asyncio.create_task(_relay_client_input(reader, session, linger_s, input_ended))
        ended, _ = await asyncio.wait([server_relay, client_relay], return_when=asyncio.FIRST_COMPLETED)
        error = next(filter(None, (task.exception() for task in ended)), None)
        reason = "the server has ended" if error is None else log_internal_error(error)
        has_client_left = client_relay.done() and error is None
        is_requested = has_client_left or input_ended.is_set()
        unanswered = 0
        if not has_client_left:  # deliver the outstanding responses before disconnecting it
            while session.running_handlers:
                await asyncio.wait(session.running_handlers)
            unanswered = await session.fail_unanswered(reason)
        if client_relay.done():  # let its calls return, because their undos may need the results
            session.detach_client()
            session.cancel_all()
            await fence.drain_session(session, linger_s)
        client_relay.cancel()
        await self._lingering_servers.close(session)
        await asyncio.wait([server_relay], timeout=_DRAIN_TIMEOUT_S)
        server_relay.cancel()
        if error is not None:
            raise EpochfenceError(f"{reason}. Restart the client, and see {self._files.log}")
        exit_code = server.exit_code if isinstance(server, ServerProcess) else None
        if not is_requested and (unanswered or exit_code != 0):
            raise EpochfenceError(f"{reason} with exit code {exit_code}" if exit_code else reason)


def _warn(stderr_fd: int, line: str) -> None:
    """Write to a client's stderr without blocking. Drop the line if the pipe is full."""
    with suppress(OSError):
        poll = select.poll()
        poll.register(stderr_fd, select.POLLOUT)
        if poll.poll(0):
            os.write(stderr_fd, line.encode(errors="replace")[: select.PIPE_BUF])


async def _relay_client_input(
    reader: asyncio.StreamReader, session: Session, linger_s: float, input_ended: asyncio.Event
) -> None:
    drain_task: asyncio.Task[None] | None = None
    with suppress(ConnectionError):
        async for line in read_lines(reader):
            if isinstance(line, OversizedLine):
                await session.handle_oversized_line(line)
            elif line == END_MARKER + b"\n":
                input_ended.set()
                drain_task = asyncio.create_task(session.handle_client_eof(linger_s))
            else:
                await session.handle_client_line(line)
    if drain_task is not None:
        drain_task.cancel()


def _receive_fds(client_socket: socket.socket) -> list[int]:
    """Receive, with the first byte, the client's stderr and the fds for its server. Raises ConnectionError if none."""
    client_socket.setblocking(True)
    _, descriptors, _, _ = socket.recv_fds(client_socket, 1, 1 + MAX_INHERITED_FDS)
    if not descriptors:
        raise ConnectionError
    return descriptors


def main() -> None:
    """Run with the arguments `CONFIG STATUS_FD [STATE_DIR]`. Writes `ready` or a startup error to STATUS_FD."""
    if os.fork():  # detach from the client's process tree
        os._exit(0)
    os.setsid()
    config_path = Path(sys.argv[1])
    status_fd = int(sys.argv[2])
    configure_logs()
    try:
        config = read_config(config_path)
        # Resolve the event log's settings relative to the config, regardless of the client's working directory.
        os.chdir(config_path.parent)
        files = DaemonFiles(Path(sys.argv[3])) if sys.argv[3:] else get_daemon_files(config_path)
        listener = files.open_socket(config_path)
        status = "ready"
    except (EpochfenceError, OSError) as error:
        status = str(error)
    try:
        os.write(status_fd, status.encode())
    except BrokenPipeError:  # the client was killed, and may already be starting another daemon
        return
    os.close(status_fd)
    if status == "ready":
        asyncio.run(_run(config_path, config, files, listener))


async def _run(config_path: Path, config: Config, files: DaemonFiles, listener: socket.socket) -> None:
    """Create and run the daemon, whose constructor needs a running event loop."""
    await Daemon(config_path, config, files).run(listener)


if __name__ == "__main__":
    main()

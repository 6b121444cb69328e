"""The stdio shim that an MCP client launches in place of the upstream server.

It copies bytes to and from the proxy daemon over a Unix socket, starting the daemon if needed. A client may kill all
its descendants without warning, so the daemon is detached from this process. The socket protocol:

1. The pipe sends one byte carrying file descriptors, then a one-line JSON handshake.
2. Both sides exchange newline-delimited MCP messages.
3. At EOF on stdin, the pipe sends a NUL, which never occurs in JSON. It stays connected, as the client may still read.
4. Finally the daemon sends a NUL, the exit code and, if the handshake set `says_why`, the failure reason.
"""

import json
import os
import select
import socket
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from epochfence.errors import EpochfenceError, UsageError
from epochfence.mcp_proxy import client_environment
from epochfence.mcp_proxy.state_directory import DaemonFiles, RunningDaemon, place_of
from epochfence.system.detached import start_module
from epochfence.system.inheritance import inherited_environment, inherited_files
from epochfence.system.locks import wait_for_lock

END = b"\0"
_CHUNK_BYTES = 1 << 16


def attach(config: Path, *, observe: bool = False) -> int:
    """Relay between stdio and the daemon until either side closes, and return the exit code.

    With `observe`, calls are not fenced, only recorded for drafting a config.
    """
    files = place_of(config).make()
    link = link_to_daemon(config, files, observe=observe)
    threading.Thread(target=_send_input, args=[link], daemon=True).start()
    threading.Thread(target=_leave_with_the_reader, daemon=True).start()
    # END_MARKER and the exit code, which may arrive in separate chunks.
    ending = b""
    with suppress(ConnectionError):
        while chunk := link.recv(_CHUNK_BYTES):
            chunk, end_mark, after_mark = chunk.partition(END)
            _write(chunk)
            if end_mark or ending:
                ending += end_mark + after_mark
    if len(ending) > 1:
        return int(ending[1:])
    print(
        f"epochfence: the process that holds the fence has ended: see {files.shared}*/{files.log.name}", file=sys.stderr
    )
    return 1


def link_to_daemon(
    config: Path,
    files: DaemonFiles,
    *,
    observe: bool = False,
    says_why: bool = False,
    passed: Mapping[str, object] | None = None,
) -> socket.socket:
    """Connect to the daemon, send the handshake, and return a socket ready for MCP messages.

    `forwarded_user` holds the user name and token of an HTTP client (`--listen`).
    """
    try:
        directory = str(Path.cwd())
    except FileNotFoundError:
        raise UsageError("the working directory was deleted: start the client in another one") from None
    link = _daemon(config, files)
    # Pass stderr (fd 2) so that the client sees the server's error output, as it would without the proxy.
    inherited = inherited_files()
    socket.send_fds(link, [b"\n"], [2, *inherited])
    # Clients pass secrets to their servers in the environment.
    greeting = {
        "environment": inherited_environment(without=client_environment.SERVER_VARIABLE),
        "files": inherited,
        "directory": directory,
        "observe": observe,
        "says_why": says_why,
        "passed": passed,
    }
    link.sendall(json.dumps(greeting).encode() + b"\n")
    return link


def _write(chunk: bytes) -> None:
    while chunk:
        try:
            chunk = chunk[os.write(1, chunk) :]
        except BrokenPipeError:
            # The client stopped reading. Exit, as a server would on SIGPIPE.
            os._exit(0)


def _send_input(link: socket.socket) -> None:
    with suppress(OSError):
        while chunk := os.read(0, _CHUNK_BYTES):
            link.sendall(chunk)
        link.sendall(END + b"\n")


def _leave_with_the_reader() -> None:
    """Exit as soon as the client closes our stdout, so the daemon learns that nobody is waiting for its calls."""
    poll = select.poll()
    # An empty event mask still reports errors and hangups.
    poll.register(1, 0)
    if any(event & (select.POLLERR | select.POLLHUP) for _, event in poll.poll()):
        os._exit(0)


def _daemon(config: Path, files: DaemonFiles) -> socket.socket:
    """Connect under the start lock, so that only one of several concurrent clients starts the daemon."""
    with files.start_lock.open("w") as lock:
        wait_for_lock(lock)
        environment = client_environment.daemon_environment(config)
        files = files.claim(client_environment.context_of(environment))
        running = files.running()
        if running is None or not running.is_alive:
            running = _start(config, files, environment)
        link = socket.socket(socket.AF_UNIX)
        if link.connect_ex(running.socket):
            link.close()
            raise EpochfenceError(f"the daemon does not answer: see {files.log}")
    return link


def _start(config: Path, files: DaemonFiles, environment: dict[str, str]) -> RunningDaemon:
    """Start the daemon and wait until it is listening. Raises EpochfenceError if startup fails."""
    read_end, write_end = os.pipe()
    arguments = [str(config.resolve()), str(write_end), str(files.folder.absolute())]
    with files.log.open("ab") as log:
        parent = start_module(
            "epochfence.mcp_proxy.daemon", arguments, inherited=[write_end], stdout=log, stderr=log, env=environment
        )
    # The launcher exits right after forking the daemon.
    parent.wait()
    os.close(write_end)
    with os.fdopen(read_end, "rb") as answer:
        report = answer.read()
    running = files.running()
    if report != b"ready" or running is None:
        raise EpochfenceError(report.decode("utf-8", "replace") or f"the fence could not be started: see {files.log}")
    return running

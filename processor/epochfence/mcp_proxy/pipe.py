"""The process that a client starts in place of the real server. It is a pipe to the daemon, and starts the daemon if
none runs.

A client may kill all its descendants without warning. So the daemon has its own session, and is no child of the pipe.

Besides lines of JSON, the two sides send a NUL, which never occurs in JSON. The pipe sends it when its input has ended,
because the client may still read. The daemon sends it last, with the exit code. If the client asks for it (`says_why`),
the reason follows the code.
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
    """Connect the client to the daemon until one of them ends. Returns the exit code.

    `observe`: do not fence this client's calls, and observe them for a draft of the config.
    """
    files = place_of(config).make()
    link = link_to_daemon(config, files, observe=observe)
    threading.Thread(target=_send_input, args=[link], daemon=True).start()
    threading.Thread(target=_leave_with_the_reader, daemon=True).start()
    ending = b""  # the daemon's END and its exit code, which may come in two chunks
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
    """Connect to the daemon for one client. After this, the connection carries the protocol, line by line.

    With `says_why` the daemon sends the reason for a failure after its exit code. `passed`: the user and the token of a
    client behind `--listen`.
    """
    try:
        directory = str(Path.cwd())
    except FileNotFoundError:
        raise UsageError("the working directory was deleted: start the client in another one") from None
    link = _daemon(config, files)
    # The client gets the real server's errors, as without epochfence.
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
    """Write all these bytes to the client, on standard output. End the process if the client has closed it."""
    while chunk:
        try:
            chunk = chunk[os.write(1, chunk) :]
        except BrokenPipeError:
            os._exit(0)  # the client does not read any more: end as a server would after SIGPIPE


def _send_input(link: socket.socket) -> None:
    """Copy standard input to the daemon, and send END after its last byte."""
    with suppress(OSError):
        while chunk := os.read(0, _CHUNK_BYTES):
            link.sendall(chunk)
        link.sendall(END + b"\n")


def _leave_with_the_reader() -> None:
    """End when the client stops reading. A killed client must not leave calls that look wanted."""
    poll = select.poll()
    poll.register(1, 0)
    if any(event & (select.POLLERR | select.POLLHUP) for _, event in poll.poll()):
        os._exit(0)


# ---- the daemon -------------------------------------------------------------------------------------------------


def _daemon(config: Path, files: DaemonFiles) -> socket.socket:
    """Connect to the daemon. If several clients start at once, one of them starts the daemon."""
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
    """Start the daemon, and wait until it accepts clients. Raises its error."""
    read_end, write_end = os.pipe()
    arguments = [str(config.resolve()), str(write_end), str(files.folder.absolute())]
    with files.log.open("ab") as log:
        parent = start_module(
            "epochfence.mcp_proxy.daemon", arguments, inherited=[write_end], stdout=log, stderr=log, env=environment
        )
    parent.wait()  # it forks the daemon and ends
    os.close(write_end)
    with os.fdopen(read_end, "rb") as answer:
        report = answer.read()
    running = files.running()
    if report != b"ready" or running is None:
        raise EpochfenceError(report.decode("utf-8", "replace") or f"the fence could not be started: see {files.log}")
    return running

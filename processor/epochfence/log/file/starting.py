"""Connect to the processor of a SQLite log, spawning it as a daemon if necessary.

It runs in its own process, so that a client's CPU work cannot delay calls and a client's exit does not stop it. The
last line of its startup output is `ready` or `refused <exit code> <reason>`.
"""

import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from epochfence.errors import ClusterError, UsageError
from epochfence.log.file.file_system_checks import refuse_unfit
from epochfence.log.file.messages import Messages, error_of
from epochfence.log.file.options import ProcessorOptions
from epochfence.log.file.paths import address_of, open_socket, reach
from epochfence.log.file.processor_lock import ProcessorLock
from epochfence.system.detached import read_report, start_module

PROGRAM = "epochfence.engine.file"
READY = "ready"
REFUSED = "refused"
_START_S = 60.0
_ASK_AGAIN_S = 0.01
_ANSWER_S = 2.0
_STARTS = 3


class _KilledError(ClusterError):
    """A processor was killed before it could report anything."""


def start_processor(path: Path, options: ProcessorOptions) -> bool:
    """Spawn a processor and block until it is ready. Return False if another process holds the log's lock.

    If the processor rejects the log, its LogError, UsageError or ClusterError is re-raised here.
    """
    refuse_unfit(path)
    try:
        lock = ProcessorLock.take(path)
    except OSError as error:
        raise ClusterError(f"{path}: the lock file beside it cannot be created: {error.strerror}") from None
    if lock is None:
        return False
    try:
        with _inheritable(lock) as descriptor:
            report = _start(path, options, descriptor)
    finally:
        # This leaves the processor as the only holder, or frees the lock if none started.
        lock.hand_over()
    last = report.strip().rpartition("\n")[2]
    if last != READY:
        word, _, rest = last.partition(" ")
        code, _, why = rest.partition(" ")
        if word == REFUSED and code.isdecimal():
            raise error_of(int(code), why)
        if not last:
            raise _KilledError(f"the processor of {path} was killed while it started{_by_hand(path)}")
        raise ClusterError(f"the processor of {path} could not start: {last}{_by_hand(path)}")
    return True


@contextmanager
def _inheritable(lock: ProcessorLock) -> Iterator[int]:
    """Yield a lock descriptor for the child. gevent's Popen runs fork hooks that close the original, so dup it."""
    if "gevent.monkey" not in sys.modules:
        yield lock.descriptor
        return
    copy = os.dup(lock.descriptor)
    try:
        yield copy
    finally:
        os.close(copy)


def _by_hand(path: Path) -> str:
    return f". `epochfence run --log {address_of(path)}` starts one by hand"


def _start(path: Path, options: ProcessorOptions, lock: int) -> str:
    """Launch the processor, wait until it is ready or has exited, and return its stderr output."""
    if getattr(sys, "frozen", False) or not sys.executable:
        raise UsageError(f"this program has no Python to start a processor with{_by_hand(path)}")
    try:
        reader, writer = os.pipe()
    except OSError as error:
        raise ClusterError(f"no processor could be started: {error}{_by_hand(path)}") from None
    try:
        try:
            started = start_module(
                PROGRAM,
                [str(path), str(lock), options.to_text()],
                inherited=(lock,),
                stdout=subprocess.DEVNULL,
                stderr=writer,
                cwd="/",
                env={**os.environ, "PYTHONPATH": os.pathsep.join(_import_path())},
            )
        except OSError as error:
            raise ClusterError(f"no processor could be started: {error}{_by_hand(path)}") from None
        except TypeError as error:
            if "gevent.monkey" not in sys.modules:
                raise
            raise ClusterError(f"gevent starts no processor from a real thread: {error}{_by_hand(path)}") from None
        finally:
            os.close(writer)
        try:
            report = read_report(reader, _START_S)
        except TimeoutError:
            raise ClusterError(f"the processor was not ready within {_START_S:.0f} s") from None
        # The launcher exits once it has detached the processor.
        started.wait()
        return report
    finally:
        os.close(reader)


def _import_path() -> Iterator[str]:
    """Yield the processor's PYTHONPATH: epochfence's location, then sys.path without the script's directory."""
    ours = str(Path(__file__).resolve().parents[3])
    yield ours
    for folder in sys.path[1:]:
        if folder and folder != ours and os.pathsep not in folder:
            yield str(Path(folder).resolve())


def connect_to_processor(path: Path, options: ProcessorOptions) -> socket.socket:
    """Connect to the log's processor, starting one if none is running. Blocks.

    Raises the errors of `start_processor`, or ClusterError on timeout.
    """
    until_s = time.monotonic() + _START_S
    killed = 0
    while True:
        try:
            connection = open_socket()
        except OSError as error:
            raise ClusterError(f"the processor of {path} cannot be reached: {error}") from None
        try:
            connection.settimeout(_START_S)
            _connect(connection, path, until_s)
            return connection
        except (FileNotFoundError, ConnectionRefusedError):
            connection.close()
        except OSError as error:
            connection.close()
            if isinstance(error, PermissionError):
                refuse_unfit(path)
            raise ClusterError(f"the processor of {path} does not answer: {error}") from None
        try:
            if start_processor(path, options):
                continue
        except _KilledError:
            killed += 1
            if killed == _STARTS:
                raise
        if time.monotonic() > until_s:
            raise ClusterError(f"another process has the log {path} and does not answer")
        time.sleep(_ASK_AGAIN_S)


def _connect(connection: socket.socket, path: Path, until_s: float) -> None:
    """Connect, retrying while the listen backlog is full. Raises OSError."""
    while True:
        try:
            reach(path, connection.connect)
            return
        except BlockingIOError:
            if time.monotonic() > until_s:
                raise
        time.sleep(_ASK_AGAIN_S)


def processor_at(path: Path) -> int | None:
    """Return the pid from the processor's WELCOME message, or None if it does not respond."""
    with open_socket() as connection:
        connection.settimeout(_ANSWER_S)
        try:
            _connect(connection, path, time.monotonic() + _ANSWER_S)
            arrived = Messages()
            while piece := connection.recv(65536):
                for message in arrived.of(piece):
                    if isinstance(message, bytes):
                        return int(json.loads(message)["process"])
        except OSError:
            pass
    return None

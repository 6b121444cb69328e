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
from epochfence.log.file.file_system_checks import validate_log_path
from epochfence.log.file.messages import MessageParser, rebuild_error
from epochfence.log.file.options import ProcessorOptions
from epochfence.log.file.paths import call_with_socket_path, open_socket, to_file_address
from epochfence.log.file.processor_lock import ProcessorLock
from epochfence.system.detached import read_startup_report, start_module

PROCESSOR_MODULE = "epochfence.engine.file"
READY = "ready"
REFUSED = "refused"
_START_TIMEOUT_S = 60.0
_RETRY_DELAY_S = 0.01
_RESPONSE_TIMEOUT_S = 2.0
_MAX_START_ATTEMPTS = 3


class _KilledError(ClusterError):
    """A processor was killed before it could report anything."""


def start_processor(path: Path, options: ProcessorOptions) -> bool:
    """Spawn a processor and block until it is ready. Return False if another process holds the log's lock.

    If the processor rejects the log, its LogError, UsageError or ClusterError is re-raised here.
    """
    validate_log_path(path)
    try:
        lock = ProcessorLock.try_acquire(path)
    except OSError as error:
        raise ClusterError(f"{path}: the lock file beside it cannot be created: {error.strerror}") from None
    if lock is None:
        return False
    try:
        with _inheritable_descriptor(lock) as descriptor:
            report = _spawn(path, options, descriptor)
    finally:
        # This leaves the processor as the only holder, or frees the lock if none started.
        lock.close_descriptor()
    last_line = report.strip().rpartition("\n")[2]
    if last_line != READY:
        status, _, rest = last_line.partition(" ")
        exit_code, _, reason = rest.partition(" ")
        if status == REFUSED and exit_code.isdecimal():
            raise rebuild_error(int(exit_code), reason)
        if not last_line:
            raise _KilledError(f"the processor of {path} was killed while it started{_manual_start_hint(path)}")
        raise ClusterError(f"the processor of {path} could not start: {last_line}{_manual_start_hint(path)}")
    return True


@contextmanager
def _inheritable_descriptor(lock: ProcessorLock) -> Iterator[int]:
    """Yield a lock descriptor for the child. gevent's Popen runs fork hooks that close the original, so dup it."""
    if "gevent.monkey" not in sys.modules:
        yield lock.descriptor
        return
    copy = os.dup(lock.descriptor)
    try:
        yield copy
    finally:
        os.close(copy)


def _manual_start_hint(path: Path) -> str:
    return f". `epochfence run --log {to_file_address(path)}` starts one by hand"


def _spawn(path: Path, options: ProcessorOptions, lock_fd: int) -> str:
    """Launch the processor, wait until it is ready or has exited, and return its stderr output."""
    hint = _manual_start_hint(path)
    if getattr(sys, "frozen", False) or not sys.executable:
        raise UsageError(f"this program has no Python to start a processor with{hint}")
    try:
        reader, writer = os.pipe()
    except OSError as error:
        raise ClusterError(f"no processor could be started: {error}{hint}") from None
    try:
        try:
            launcher = start_module(
                PROCESSOR_MODULE,
                [str(path), str(lock_fd), options.to_json()],
                pass_fds=(lock_fd,),
                stdout=subprocess.DEVNULL,
                stderr=writer,
                cwd="/",
                env={**os.environ, "PYTHONPATH": os.pathsep.join(_iter_import_paths())},
            )
        except OSError as error:
            raise ClusterError(f"no processor could be started: {error}{hint}") from None
        except TypeError as error:
            if "gevent.monkey" not in sys.modules:
                raise
            raise ClusterError(f"gevent starts no processor from a real thread: {error}{hint}") from None
        finally:
            os.close(writer)
        try:
            report = read_startup_report(reader, _START_TIMEOUT_S)
        except TimeoutError:
            raise ClusterError(f"the processor was not ready within {_START_TIMEOUT_S:.0f} s") from None
        # The launcher exits once it has detached the processor.
        launcher.wait()
        return report
    finally:
        os.close(reader)


def _iter_import_paths() -> Iterator[str]:
    """Yield the processor's PYTHONPATH: epochfence's location, then all of sys.path but the first (script) entry."""
    package_root = str(Path(__file__).resolve().parents[3])
    yield package_root
    for directory in sys.path[1:]:
        if directory and directory != package_root and os.pathsep not in directory:
            yield str(Path(directory).resolve())


def connect_to_processor(path: Path, options: ProcessorOptions) -> socket.socket:
    """Connect to the log's processor, starting one if none is running. Blocks.

    Raises the errors of `start_processor`, or ClusterError if no processor accepts a connection in time.
    """
    deadline_s = time.monotonic() + _START_TIMEOUT_S
    killed_count = 0
    has_just_started = False
    while True:
        try:
            connection = open_socket()
        except OSError as error:
            raise ClusterError(f"the processor of {path} cannot be reached: {error}") from None
        try:
            connection.settimeout(_START_TIMEOUT_S)
            _connect(connection, path, deadline_s)
            return connection
        except (FileNotFoundError, ConnectionRefusedError):
            connection.close()
        except OSError as error:
            connection.close()
            if isinstance(error, PermissionError):
                validate_log_path(path)
            raise ClusterError(f"the processor of {path} does not answer: {error}") from None
        # Checked only now, so that even a processor that was slow to start gets its connection attempt.
        if has_just_started and time.monotonic() > deadline_s:
            raise ClusterError(
                f"the processor of {path} has started, but accepts no connection: see {path.name}-processor.log"
                f"{_manual_start_hint(path)}"
            )
        has_just_started = False
        try:
            has_just_started = start_processor(path, options)
            if has_just_started:
                continue
        except _KilledError:
            killed_count += 1
            if killed_count == _MAX_START_ATTEMPTS:
                raise
        if time.monotonic() > deadline_s:
            raise ClusterError(
                f"another process has locked the log {path} and does not answer. Find it with `lsof` on "
                f"{path.name}-lock, then resume or stop it"
            )
        time.sleep(_RETRY_DELAY_S)


def _connect(connection: socket.socket, path: Path, deadline_s: float) -> None:
    """Connect, retrying while the listen backlog is full. Raises OSError."""
    while True:
        try:
            call_with_socket_path(path, connection.connect)
            return
        except BlockingIOError:
            if time.monotonic() > deadline_s:
                raise
        time.sleep(_RETRY_DELAY_S)


def fetch_processor_pid(path: Path) -> int | None:
    """Return the pid from the processor's WELCOME message, or None if it does not respond."""
    with open_socket() as connection:
        connection.settimeout(_RESPONSE_TIMEOUT_S)
        try:
            _connect(connection, path, time.monotonic() + _RESPONSE_TIMEOUT_S)
            parser = MessageParser()
            while chunk := connection.recv(65536):
                for message in parser.feed(chunk):
                    if isinstance(message, bytes):
                        return int(json.loads(message)["process"])
        except OSError:
            pass
    return None

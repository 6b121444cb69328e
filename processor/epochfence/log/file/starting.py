"""Starts the processor of a log in a file as a process of its own.

In the same process, computations of the program would delay all calls, and the end of the program would end the
processor.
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
"""A start that was killed is retried."""


class _KilledError(ClusterError):
    """A processor was killed before it could report anything."""


def start_processor(path: Path, options: ProcessorOptions) -> bool:
    """Start a processor and wait until it decides. Returns False if another process has the log or is starting.

    Raises the processor's error if it refuses the log: LogError, UsageError or ClusterError. It blocks, so call it in a
    thread.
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
        lock.hand_over()  # now only the processor has it, or no process if none started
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
    """The lock's descriptor for a child. gevent's Popen runs the handlers of a fork, which close the lock's own."""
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
    """Run the program until it is ready or has ended. Returns its output."""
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
        started.wait()  # it has started the processor and ends
        return report
    finally:
        os.close(reader)


def _import_path() -> Iterator[str]:
    """The module path of this program, for the processor. A script's own folder is only included if epochfence is in
    it."""
    ours = str(Path(__file__).resolve().parents[3])
    yield ours
    for folder in sys.path[1:]:
        if folder and folder != ours and os.pathsep not in folder:
            yield str(Path(folder).resolve())


def connect_to_processor(path: Path, options: ProcessorOptions) -> socket.socket:
    """Connect to the processor of the log at `path`. If there is none, this starts it.

    Raises the processor's error if it refuses the log, ClusterError if it does not answer in time. It blocks, so call
    it in a thread.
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
    """Connect, and retry while other clients fill the processor's queue. Raises OSError."""
    while True:
        try:
            reach(path, connection.connect)
            return
        except BlockingIOError:
            if time.monotonic() > until_s:
                raise
        time.sleep(_ASK_AGAIN_S)


def processor_at(path: Path) -> int | None:
    """The pid of the processor of the log at `path`, or None."""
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

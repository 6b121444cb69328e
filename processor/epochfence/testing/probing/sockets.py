"""Monkey-patches Python's sockets so that the probe can watch and break a tool's connections.

The patches are installed only while a probed tool runs. They report to the attempt's `Traffic`, which decides when to
inject a fault. Sends are attributed to the tool through a context variable. Reads are attributed by connection, because
an event loop reads in a different context. All other socket calls pass through unchanged.
TLS is intercepted on the plaintext side, so handshakes and session tickets are not mistaken for responses.
"""

import asyncio
import errno
import os
import selectors
import socket
import ssl
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from functools import wraps
from types import ModuleType
from typing import Any
from unittest.mock import patch

from epochfence.testing.probing.exchanges import CLOSE_HEADER, Traffic

_Function = Callable[..., Any]
_Connection = socket.socket | ssl.SSLObject

_HEAD_BYTES = 512
_DRAIN_BYTES = 1 << 16
_DRAIN_S = 1.0

_TRAFFIC: ContextVar[Traffic | None] = ContextVar("epochfence_probed_traffic", default=None)
_watched: list[Traffic] = []
_patches = ExitStack()
_patching = threading.Lock()


@contextmanager
def watching(traffic: Traffic) -> Iterator[None]:
    """Install the patches for one attempt. Concurrent probes share them, and the last to finish removes them."""
    with _patching:
        if not _watched:
            for owner, name, wrapper in (*_WRAPPERS, *_sleep_wrappers()):
                _patches.enter_context(patch.object(owner, name, _around(getattr(owner, name), wrapper)))
        _watched.append(traffic)
    try:
        yield
    finally:
        with _patching:
            _watched.remove(traffic)
            if not _watched:
                _patches.close()


@contextmanager
def sending_as(traffic: Traffic | None) -> Iterator[None]:
    """Attribute the sends of this block, including those of its tasks and executor jobs, to `traffic`."""
    token = _TRAFFIC.set(traffic)
    try:
        yield
    finally:
        _TRAFFIC.reset(token)


def _own_traffic() -> Traffic | None:
    traffic = _TRAFFIC.get()
    return traffic if traffic in _watched else None


def _around(real: _Function, wrapper: _Function) -> _Function:
    @wraps(real)
    def wrapped(*args: Any, **named: Any) -> Any:
        return wrapper(real, *args, **named)

    return wrapped


class TlsResetError(ssl.SSLEOFError, ConnectionResetError):
    """A connection reset raised from an SSLObject. anyio translates SSLEOFError; asyncio propagates it as is."""


def _break(connection: _Connection) -> OSError:
    """Shut down a connection, and return the error to raise in the client. The server sees an orderly close."""
    reason = (errno.ECONNRESET, "Connection reset by the probe")
    if isinstance(connection, ssl.SSLObject):
        return TlsResetError(*reason)
    with suppress(OSError):
        socket.socket.shutdown(connection, socket.SHUT_WR)
        threading.Thread(target=_drain, args=[os.dup(connection.fileno())], daemon=True).start()
    return ConnectionResetError(*reason)


def _drain(descriptor: int) -> None:
    """Discard incoming data and close the descriptor. Closing with unread data would send the server a TCP reset."""
    with ExitStack() as stack, suppress(OSError), selectors.DefaultSelector() as selector:
        stack.callback(os.close, descriptor)
        selector.register(descriptor, selectors.EVENT_READ)
        until_s = time.monotonic() + _DRAIN_S
        while time.monotonic() < until_s and selector.select(_DRAIN_S):
            if not os.read(descriptor, _DRAIN_BYTES):
                return


def _admit(sock: socket.socket) -> bool:
    traffic = _own_traffic()
    return traffic is None or sock.type != socket.SOCK_STREAM or traffic.admit()


def _connect(real: _Function, sock: socket.socket, address: Any) -> Any:
    if not _admit(sock):
        raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused by the probe")
    return real(sock, address)


def _connect_ex(real: _Function, sock: socket.socket, address: Any) -> Any:
    return real(sock, address) if _admit(sock) else errno.ECONNREFUSED


def _peer_of(connection: _Connection) -> str:
    """Return the server's address, or "" if there is none, as for an event loop's self-pipe."""
    if isinstance(connection, ssl.SSLObject):
        return connection.server_hostname or "a TLS server"
    try:
        address = connection.getpeername() if connection.type == socket.SOCK_STREAM else ""
    except OSError:
        return ""
    if isinstance(address, tuple):
        return f"{getattr(connection, 'server_hostname', None) or address[0]}:{address[1]}"
    return os.fsdecode(address)


def _report_send(connection: _Connection, data: Any) -> None:
    traffic = _own_traffic()
    for other in _watched.copy():
        if other is not traffic:
            other.release(connection)
    if traffic is None:
        return
    peer = _peer_of(connection)
    head = bytes(memoryview(data)[:_HEAD_BYTES])
    if peer and head and not traffic.record_send(connection, peer, head):
        raise _break(connection)


def _send(real: _Function, connection: _Connection, data: Any, *args: Any, **named: Any) -> Any:
    _report_send(connection, data)
    return real(connection, data, *args, **named)


def _sendmsg(real: _Function, sock: socket.socket, buffers: Any, *args: Any) -> Any:
    buffers = list(buffers)
    _report_send(sock, next(filter(None, buffers), b""))
    return real(sock, buffers, *args)


def _awaiting(connection: _Connection, flags: int = 0) -> Traffic | None:
    if flags & socket.MSG_PEEK:
        return None
    return next((traffic for traffic in _watched.copy() if traffic.awaits_answer(connection)), None)


def _read_answer(traffic: Traffic, connection: _Connection, read: Callable[[int], bytes], size: int) -> bytes:
    # Leave room in the caller's buffer for the `Connection: close` header that `traffic` may insert.
    needs_room = traffic.ends_keep_alive and size > _HEAD_BYTES and connection not in traffic.sessions
    data = read(size - len(CLOSE_HEADER) if needs_room else size)
    if not data:
        return data
    answer = traffic.record_answer(connection, data)
    if answer is None:
        raise _break(connection)
    return answer if len(answer) <= size else data


def _read_answer_into(traffic: Traffic, connection: _Connection, read_into: _Function, buffer: Any, size: int) -> int:
    with memoryview(buffer).cast("B") as view:
        size = min(size, len(view)) if size > 0 else len(view)
        answer = _read_answer(traffic, connection, lambda most: bytes(view[: read_into(most)]), size)
        view[: len(answer)] = answer
    return len(answer)


def _recv(real: _Function, sock: socket.socket, size: int, flags: int = 0) -> Any:
    traffic = _awaiting(sock, flags)
    if traffic is None:
        return real(sock, size, flags)
    return _read_answer(traffic, sock, lambda most: real(sock, most, flags), size)


def _recv_into(real: _Function, sock: socket.socket, buffer: Any, nbytes: int = 0, flags: int = 0) -> Any:
    traffic = _awaiting(sock, flags)
    if traffic is None:
        return real(sock, buffer, nbytes, flags)
    return _read_answer_into(traffic, sock, lambda most: real(sock, buffer, most, flags), buffer, nbytes)


def _read_tls(real: _Function, connection: _Connection, len: int = 1024, buffer: Any = None) -> Any:
    traffic = _awaiting(connection)
    if traffic is None:
        return real(connection, len, buffer)
    if buffer is None:
        return _read_answer(traffic, connection, lambda most: real(connection, most), len)
    return _read_answer_into(traffic, connection, lambda most: real(connection, most, buffer), buffer, len)


def _submit(real: _Function, executor: ThreadPoolExecutor, job: _Function, /, *args: Any, **named: Any) -> Any:
    """Propagate the current traffic to an executor job, which does not inherit context variables."""
    traffic = _own_traffic()
    return real(executor, job if traffic is None else sending_as(traffic)(job), *args, **named)


def _sleep(real: _Function, delay: float, *args: Any, **named: Any) -> Any:
    traffic = _own_traffic()
    return real(delay if traffic is None else traffic.shorten_sleep(delay), *args, **named)


def _sleep_wrappers() -> Iterator[tuple[object, str, _Function]]:
    """Yield patches for `time.sleep` and `asyncio.sleep`, including copies imported by name, as in redis-py."""
    for module in sys.modules.copy().values():
        sleep = vars(module).get("sleep") if type(module) is ModuleType else None
        if sleep is time.sleep or sleep is asyncio.sleep:
            yield module, "sleep", _sleep


_WRAPPERS: tuple[tuple[object, str, _Function], ...] = (
    (socket.socket, "connect", _connect),
    (socket.socket, "connect_ex", _connect_ex),
    (socket.socket, "send", _send),
    (socket.socket, "sendall", _send),
    (socket.socket, "sendmsg", _sendmsg),
    (socket.socket, "recv", _recv),
    (socket.socket, "recv_into", _recv_into),
    (ssl.SSLSocket, "send", _send),
    (ssl.SSLSocket, "write", _send),
    (ssl.SSLSocket, "read", _read_tls),
    (ssl.SSLObject, "write", _send),
    (ssl.SSLObject, "read", _read_tls),
    (ThreadPoolExecutor, "submit", _submit),
)

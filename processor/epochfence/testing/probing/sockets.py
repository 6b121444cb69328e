"""Monkey-patches Python's sockets so that the probe can watch and break a tool's connections.

The patches are installed only while probed user code runs. They report to the run's `Traffic`, which decides when to
inject a fault. Sends are attributed to the tool through a context variable. Reads are attributed by connection, because
an event loop reads in a different context. TLS is intercepted on the plaintext side, so that handshakes and session
tickets are not mistaken for responses.

Every module's `sleep` is patched too, to skip the tool's backoff. So are `Thread.start` and
`ThreadPoolExecutor.submit`, because threads do not inherit context variables.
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

from epochfence.system.tasks import keep_in_empty_context
from epochfence.testing.probing.exchanges import BAD_GATEWAY_RESPONSE, CLOSE_HEADER, Traffic

_Function = Callable[..., Any]
_Connection = socket.socket | ssl.SSLObject

_HEAD_BYTES = 512
_DRAIN_BYTES = 1 << 16
_DRAIN_TIMEOUT_S = 1.0

_CURRENT_TRAFFIC = keep_in_empty_context(ContextVar[Traffic | None]("epochfence_probed_traffic", default=None))
_active_traffic: list[Traffic] = []
_patches = ExitStack()
_patch_lock = threading.Lock()


@contextmanager
def patch_sockets(traffic: Traffic) -> Iterator[None]:
    """Install the patches for one attempt. Concurrent probes share them, and the last to finish removes them."""
    with _patch_lock:
        if not _active_traffic:
            for owner, name, wrapper in (*_WRAPPERS, *_find_sleep_wrappers()):
                _patches.enter_context(patch.object(owner, name, _wrap(getattr(owner, name), wrapper)))
        _active_traffic.append(traffic)
    try:
        yield
    finally:
        with _patch_lock:
            _active_traffic.remove(traffic)
            if not _active_traffic:
                _patches.close()


@contextmanager
def attribute_sends_to(traffic: Traffic | None) -> Iterator[None]:
    """Attribute the sends of this block, including those of its tasks, threads and executor jobs, to `traffic`."""
    token = _CURRENT_TRAFFIC.set(traffic)
    try:
        yield
    finally:
        _CURRENT_TRAFFIC.reset(token)


def _get_current_traffic() -> Traffic | None:
    traffic = _CURRENT_TRAFFIC.get()
    return traffic if traffic in _active_traffic else None


def _wrap(original: _Function, wrapper: _Function) -> _Function:
    @wraps(original)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    return wrapped


class TlsResetError(ssl.SSLEOFError, ConnectionResetError):
    """A connection reset raised from an SSLObject. anyio translates SSLEOFError; asyncio propagates it as is."""


def _break_connection(connection: _Connection) -> OSError:
    """Shut down a connection, and return the error to raise in the client. The server sees an orderly close."""
    error_args = (errno.ECONNRESET, "Connection reset by the probe")
    if isinstance(connection, ssl.SSLObject):
        return TlsResetError(*error_args)
    with suppress(OSError):
        socket.socket.shutdown(connection, socket.SHUT_WR)
        threading.Thread(target=_drain, args=[os.dup(connection.fileno())], daemon=True).start()
    return ConnectionResetError(*error_args)


def _drain(descriptor: int) -> None:
    """Discard incoming data and close the descriptor. Closing with unread data would send the server a TCP reset."""
    with ExitStack() as stack, suppress(OSError), selectors.DefaultSelector() as selector:
        stack.callback(os.close, descriptor)
        selector.register(descriptor, selectors.EVENT_READ)
        deadline_s = time.monotonic() + _DRAIN_TIMEOUT_S
        while time.monotonic() < deadline_s and selector.select(_DRAIN_TIMEOUT_S):
            if not os.read(descriptor, _DRAIN_BYTES):
                return


def _allow_connect(sock: socket.socket) -> bool:
    traffic = _get_current_traffic()
    return traffic is None or sock.type != socket.SOCK_STREAM or traffic.try_reach_server()


def _connect(original: _Function, sock: socket.socket, address: Any) -> Any:
    if not _allow_connect(sock):
        raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused by the probe")
    return original(sock, address)


def _connect_ex(original: _Function, sock: socket.socket, address: Any) -> Any:
    return original(sock, address) if _allow_connect(sock) else errno.ECONNREFUSED


def _format_peer(connection: _Connection) -> str:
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
    traffic = _get_current_traffic()
    for other in _active_traffic.copy():
        if other is not traffic:
            other.release(connection)  # the next response on this connection may not be for that tool
    if traffic is None:
        return
    peer = _format_peer(connection)
    head = bytes(memoryview(data)[:_HEAD_BYTES])
    if peer and head and not traffic.record_send(connection, peer, head):
        raise _break_connection(connection)


def _send(original: _Function, connection: _Connection, data: Any, *args: Any, **kwargs: Any) -> Any:
    _report_send(connection, data)
    return original(connection, data, *args, **kwargs)


def _sendmsg(original: _Function, sock: socket.socket, buffers: Any, *args: Any) -> Any:
    buffers = list(buffers)
    _report_send(sock, next(filter(None, buffers), b""))
    return original(sock, buffers, *args)


def _find_waiting_traffic(connection: _Connection, flags: int = 0) -> Traffic | None:
    if flags & socket.MSG_PEEK:
        return None
    return next((traffic for traffic in _active_traffic.copy() if traffic.is_awaiting_response(connection)), None)


def _read_response(traffic: Traffic, connection: _Connection, read: Callable[[int], bytes], size: int) -> bytes:
    if connection in traffic.closed_connections:
        return b""
    # Leave room in the caller's buffer for the `Connection: close` header that `traffic` may insert.
    needs_room = traffic.disable_keep_alive and size > _HEAD_BYTES and connection not in traffic.stateful_connections
    data = read(size - len(CLOSE_HEADER) if needs_room else size)
    if not data:
        return data
    response = traffic.record_response(connection, data)
    if response is None:  # `traffic` injects a fault
        raise _break_connection(connection)
    if not response:
        _break_connection(connection)  # the client reads the end of the stream, and gets no error
    if response is BAD_GATEWAY_RESPONSE:
        error = _break_connection(connection)  # discards the rest of the real response
        if len(response) > size:
            raise error
    return response if len(response) <= size else data  # without the inserted header if that does not fit


def _read_response_into(traffic: Traffic, connection: _Connection, read_into: _Function, buffer: Any, size: int) -> int:
    with memoryview(buffer).cast("B") as view:
        size = min(size, len(view)) if size > 0 else len(view)
        response = _read_response(traffic, connection, lambda limit: bytes(view[: read_into(limit)]), size)
        view[: len(response)] = response
    return len(response)


def _recv(original: _Function, sock: socket.socket, size: int, flags: int = 0) -> Any:
    traffic = _find_waiting_traffic(sock, flags)
    if traffic is None:
        return original(sock, size, flags)
    return _read_response(traffic, sock, lambda limit: original(sock, limit, flags), size)


def _recv_into(original: _Function, sock: socket.socket, buffer: Any, nbytes: int = 0, flags: int = 0) -> Any:
    traffic = _find_waiting_traffic(sock, flags)
    if traffic is None:
        return original(sock, buffer, nbytes, flags)
    return _read_response_into(traffic, sock, lambda limit: original(sock, buffer, limit, flags), buffer, nbytes)


def _read_tls(original: _Function, connection: _Connection, len: int = 1024, buffer: Any = None) -> Any:
    traffic = _find_waiting_traffic(connection)
    if traffic is None:
        return original(connection, len, buffer)
    if buffer is None:
        return _read_response(traffic, connection, lambda limit: original(connection, limit), len)
    return _read_response_into(traffic, connection, lambda limit: original(connection, limit, buffer), buffer, len)


def _unwrap_tls(original: _Function, connection: ssl.SSLObject) -> None:
    """After a simulated close, the rest of the real response would turn the TLS shutdown into an error."""
    if not any(connection in traffic.closed_connections for traffic in _active_traffic.copy()):
        original(connection)


def _submit(original: _Function, executor: ThreadPoolExecutor, job: _Function, /, *args: Any, **kwargs: Any) -> Any:
    traffic = _get_current_traffic()
    with attribute_sends_to(None):  # a new worker thread also runs the jobs of other code
        return original(executor, job if traffic is None else attribute_sends_to(traffic)(job), *args, **kwargs)


def _start_thread(original: _Function, thread: threading.Thread) -> Any:
    if (traffic := _get_current_traffic()) is not None:
        vars(thread)["run"] = attribute_sends_to(traffic)(thread.run)
    return original(thread)


def _sleep(original: _Function, delay: float, *args: Any, **kwargs: Any) -> Any:
    traffic = _get_current_traffic()
    return original(delay if traffic is None else traffic.shorten_sleep(delay), *args, **kwargs)


def _find_sleep_wrappers() -> Iterator[tuple[object, str, _Function]]:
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
    (ssl.SSLObject, "unwrap", _unwrap_tls),
    (ThreadPoolExecutor, "submit", _submit),
    (threading.Thread, "start", _start_thread),
)

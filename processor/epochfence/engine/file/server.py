"""A single-threaded Unix socket server in front of a file log.

Each iteration reads all client requests, decides the queued events in one SQLite transaction (a group commit),
acknowledges each event to its sender, and broadcasts the decisions to all clients.
"""

import errno
import json
import os
import selectors
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from epochfence import __version__
from epochfence.engine.file.decider import BatchResult, Decider
from epochfence.errors import ClusterError, EpochfenceError, LogError, UsageError
from epochfence.log.file import messages
from epochfence.log.file.archive_commands import ARCHIVE_COMMAND
from epochfence.log.file.database import DiskError
from epochfence.log.file.messages import AppendAck, AppendNack, EventToAppend, MessageParser
from epochfence.log.file.paths import call_with_socket_path, open_socket, socket_path
from epochfence.logger import Logger

log = Logger()

_RECV_BUFFER_BYTES = 1 << 18
_MAX_BATCH_SIZE = 2_000
_MAX_SEND_BUFFER_BYTES = 64 << 20
"""A client that falls further behind is disconnected. It reconnects and reads the missed decisions from the file."""
_CHECK_INTERVAL_S = 1.0
_ACCEPT_BACKOFF_S = 0.1
_LISTEN_BACKLOG = 128


@dataclass(eq=False)
class _Client:
    sock: socket.socket
    parser: MessageParser = field(default_factory=MessageParser)
    send_buffer: bytearray = field(default_factory=bytearray)


_Batch = list[tuple[_Client | None, EventToAppend]]
"""Events with their senders. The watchdog's timeouts have no sender."""


def _bind_privately(listener: socket.socket, address: str) -> None:
    """The umask covers only the bind: a directory that is created under it cannot be entered."""
    old_umask = os.umask(0o177)  # a chmod after the bind would briefly let other users connect
    try:
        listener.bind(address)
    finally:
        os.umask(old_umask)


def _listen(path: Path) -> socket.socket:
    listener = open_socket()
    socket_path(path).unlink(missing_ok=True)  # left by a killed processor
    try:
        call_with_socket_path(path, partial(_bind_privately, listener))
        listener.listen(_LISTEN_BACKLOG)
    except OSError as error:
        listener.close()
        raise UsageError(
            f"{path}: cannot create a Unix socket in its directory ({error.strerror}): choose another directory"
        ) from None
    listener.setblocking(False)
    return listener


class Server:
    """Serves the log at `path`. The caller must hold the log's processor lock.

    It exits after `idle_timeout_s` without clients, or never if that is None. Raises UsageError if it cannot bind.
    """

    def __init__(self, decider: Decider, path: Path, idle_timeout_s: float | None) -> None:
        self._decider = decider
        self._path = path
        self._idle_timeout_s = idle_timeout_s
        self._clients: dict[socket.socket, _Client] = {}
        self._pending_events: _Batch = []
        self._archive_commands: list[tuple[_Client, EventToAppend]] = []
        self._last_active_s = time.monotonic()
        self._last_file_check_s = 0.0
        self._last_watchdog_s = 0.0
        self._recv_buffer = memoryview(bytearray(_RECV_BUFFER_BYTES))  # reused: `recv` would mmap it for each read
        self._selector = selectors.DefaultSelector()
        self._listener = _listen(path)
        self._socket_inode = socket_path(path).stat().st_ino
        self._selector.register(self._listener, selectors.EVENT_READ)
        handshake = {
            "version": messages.VERSION,
            "program": __version__,
            "process": os.getpid(),
            "decisions": decider.topic_metadata.decisions_topic_id,
            "ping": True,
        }
        self._handshake = messages.encode_welcome(json.dumps(handshake).encode())

    def run(self, should_stop: Callable[[], bool]) -> None:
        """Serve until stopped or idle, then close. Raises LogError if the log is deleted."""
        try:
            while not should_stop():
                now_s = time.monotonic()
                self._check_files(now_s)
                if self._clients or self._pending_events:
                    self._last_active_s = now_s
                if self._idle_timeout_s is not None and now_s - self._last_active_s > self._idle_timeout_s:
                    return
                watchdog_due_s = self._decider.next_due_s  # it changes only when the decider runs
                self._poll_sockets(watchdog_due_s)
                self._queue_timeouts(watchdog_due_s)
                self._decide_next_batch()
                while self._archive_commands:
                    self._run_archive_command(*self._archive_commands.pop(0))
        finally:
            self.close()

    def close(self) -> None:
        if self._owns_socket_file():
            socket_path(self._path).unlink(missing_ok=True)
        self._listener.close()
        for client in list(self._clients.values()):
            self._disconnect(client)
        self._selector.close()

    def _check_files(self, now_s: float) -> None:
        if now_s - self._last_file_check_s >= _CHECK_INTERVAL_S:
            self._last_file_check_s = now_s
            self._decider.require_side_files()
            if not self._decider.is_same_file or not self._owns_socket_file():
                raise LogError(f"{self._path}, or the socket beside it, was deleted while it was in use")

    def _owns_socket_file(self) -> bool:
        # If the log was deleted, another processor may have bound the same path.
        try:
            return socket_path(self._path).stat().st_ino == self._socket_inode
        except OSError:
            return False

    def _poll_sockets(self, watchdog_due_s: float | None) -> None:
        timeout_s = _CHECK_INTERVAL_S
        if self._pending_events:
            timeout_s = 0
        elif watchdog_due_s is not None:
            timeout_s = min(timeout_s, max(0.0, watchdog_due_s - time.monotonic()))
        for key, _ in self._selector.select(timeout_s):
            if key.fileobj is self._listener:
                self._accept()
            else:
                self._service_client(key.data)

    def _accept(self) -> None:
        """Accept all pending connections, because the listen backlog is short."""
        while True:
            try:
                sock, _ = self._listener.accept()
            except ConnectionAbortedError:
                continue
            except OSError as error:
                if error.errno in (errno.EMFILE, errno.ENFILE):
                    log.warning("no more clients can be taken: too many files are open", clients=len(self._clients))
                    # The listener stays readable, so the loop would spin without this delay.
                    time.sleep(_ACCEPT_BACKOFF_S)
                return
            sock.setblocking(False)
            client = self._clients[sock] = _Client(sock)
            self._selector.register(sock, selectors.EVENT_READ, data=client)
            self._send(client, self._handshake)

    def _service_client(self, client: _Client) -> None:
        try:
            if client.send_buffer:
                self._send(client, b"")
            size = client.sock.recv_into(self._recv_buffer)
            if size == 0:
                self._disconnect(client)
            for message in client.parser.feed(self._recv_buffer[:size]):
                if isinstance(message, EventToAppend):
                    self._handle_request(client, message)
        except BlockingIOError:
            pass
        except (OSError, ClusterError):
            self._disconnect(client)

    def _handle_request(self, client: _Client, request: EventToAppend) -> None:
        # Commands and pings are framed as events, with a reserved topic index.
        if request.topic_index == ARCHIVE_COMMAND:
            self._archive_commands.append((client, request))
        elif request.topic_index == messages.PING:
            self._send(client, messages.encode_ack(AppendAck(request.request_id, partition=0, offset=0)))
        else:
            self._pending_events.append((client, request))

    def _send(self, client: _Client, data: bytes) -> None:
        """Write without blocking, and buffer the rest."""
        if client.sock not in self._clients:
            return  # the client has closed the connection
        had_unsent = bool(client.send_buffer)
        client.send_buffer += data
        try:
            del client.send_buffer[: client.sock.send(client.send_buffer)]
        except BlockingIOError:
            pass
        except OSError:
            client.send_buffer.clear()  # the next read detects the disconnect
        if len(client.send_buffer) > _MAX_SEND_BUFFER_BYTES:
            self._disconnect(client)
            # Drop its queued events: after reconnecting, it resends those that are not in the file.
            self._pending_events = [(sender, event) for sender, event in self._pending_events if sender is not client]
        elif bool(client.send_buffer) != had_unsent:
            event_mask = selectors.EVENT_READ | (selectors.EVENT_WRITE if client.send_buffer else 0)
            self._selector.modify(client.sock, event_mask, data=client)

    def _disconnect(self, client: _Client) -> None:
        if self._clients.pop(client.sock, None) is not None:
            self._selector.unregister(client.sock)
            client.sock.close()

    def _queue_timeouts(self, due_s: float | None) -> None:
        now_s = time.monotonic()
        # `next_due_s` does not know the stream time, and an event can make an old call overdue at any moment.
        if now_s - self._last_watchdog_s >= _CHECK_INTERVAL_S or (due_s is not None and due_s <= now_s):
            self._last_watchdog_s = now_s
            timeouts = self._decider.poll_timeouts()
            if timeouts:
                log.info("watchdog asks for fences", calls=len(timeouts))
            self._pending_events += ((None, timeout) for timeout in timeouts)

    def _decide_next_batch(self) -> None:
        batch, self._pending_events = self._pending_events[:_MAX_BATCH_SIZE], self._pending_events[_MAX_BATCH_SIZE:]
        if batch:
            self._decide_batch(batch)

    def _decide_batch(self, batch: _Batch) -> None:
        try:
            result = self._decider.decide([event for _, event in batch])
        except DiskError:
            # The outcome is unknown, so send no response. Clients check the file for their events.
            raise
        except EpochfenceError as error:
            log.warning("events are refused", events=len(batch), why=str(error))
            self._reject(batch, error)
            if isinstance(error, LogError):
                raise  # another program has written to the file, so the next processor must read it again
            return
        except Exception as error:
            # Retry one by one, so that only the event that triggers the bug is rejected.
            if len(batch) > 1:
                for item in batch:
                    self._decide_batch([item])
                return
            log.exception("an event has found a bug in this program, and is refused")
            self._reject(batch, LogError(f"the event triggered a bug in epochfence ({type(error).__name__}: {error})"))
            return
        self._respond(batch, result)

    def _respond(self, batch: _Batch, result: BatchResult) -> None:
        """Send each client the acknowledgements of its own events, followed by all decisions."""
        broadcast = b"".join(map(messages.encode_decision_record, result.decisions))
        acks_by_client: dict[_Client, list[AppendAck]] = {}
        for (client, _), ack in zip(batch, result.acks, strict=True):
            if client is not None:
                acks_by_client.setdefault(client, []).append(ack)
        for client in list(self._clients.values()):
            self._send(client, b"".join(map(messages.encode_ack, acks_by_client.get(client, ()))) + broadcast)

    def _run_archive_command(self, sender: _Client, command: EventToAppend) -> None:
        try:
            result, decisions = self._decider.run_archive_command(command.key, command.value)
        except EpochfenceError as error:
            self._reject([(sender, command)], error)
            if isinstance(error, DiskError):
                raise
            return
        for client in list(self._clients.values()):
            self._send(client, b"".join(map(messages.encode_decision_record, decisions)))
        # The result travels in the partition and offset fields of an acknowledgement.
        self._send(sender, messages.encode_ack(AppendAck(command.request_id, result.has_more, result.result)))
        self._last_active_s = time.monotonic()

    def _reject(self, batch: _Batch, error: EpochfenceError) -> None:
        for client, event in batch:
            if client is not None:
                self._send(client, messages.encode_nack(AppendNack(event.request_id, error)))

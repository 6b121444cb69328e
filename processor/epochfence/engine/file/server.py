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
from collections.abc import Callable, Sequence
from pathlib import Path

from epochfence import __version__
from epochfence.engine.file.decider import Decider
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


class _ClientSocket:
    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.parser = MessageParser()
        self.send_buffer = bytearray()


class Server:
    """Serves the log at `path`. The caller must hold the log's processor lock.

    It exits after `idle_timeout_s` without clients, or never if that is None. Raises UsageError if it cannot bind.
    """

    def __init__(self, decider: Decider, path: Path, idle_timeout_s: float | None) -> None:
        self._decider, self._path, self._idle_timeout_s = decider, path, idle_timeout_s
        self._clients: dict[socket.socket, _ClientSocket] = {}
        self._pending_events: list[tuple[_ClientSocket | None, EventToAppend]] = []
        """Events with their senders. The watchdog's timeouts have no sender."""
        self._archive_commands: list[tuple[_ClientSocket, EventToAppend]] = []
        self._last_active_s = time.monotonic()
        self._last_file_check_s = 0.0
        self._last_watchdog_s = 0.0
        self._recv_buffer = memoryview(bytearray(_RECV_BUFFER_BYTES))
        """Reused, because `recv` would mmap this much memory for each read."""
        self._selector = selectors.DefaultSelector()
        self._listener = open_socket()
        socket_path(path).unlink(missing_ok=True)  # left by a killed processor
        # A chmod after the bind would briefly let other users connect.
        old_umask = os.umask(0o177)
        try:
            call_with_socket_path(path, self._listener.bind)
            self._listener.listen(128)
        except OSError as error:
            self._listener.close()
            raise UsageError(f"{path}: its folder allows no socket ({error.strerror}): name a file elsewhere") from None
        finally:
            os.umask(old_umask)
        self._socket_inode = socket_path(path).stat().st_ino
        self._listener.setblocking(False)
        self._selector.register(self._listener, selectors.EVENT_READ)
        topic_metadata = decider.topic_metadata
        handshake = {
            "version": messages.VERSION,
            "program": __version__,
            "process": os.getpid(),
            "decisions": topic_metadata.decisions_topic_id,
            "ping": True,
        }
        self._handshake = messages.encode_welcome(json.dumps(handshake).encode())

    def run(self, should_stop: Callable[[], bool]) -> None:
        """Serve until stopped or idle, then close. Raises LogError if the log is deleted."""
        try:
            while not should_stop() and not self._check_files_and_idle():
                for key, _ in self._selector.select(0 if self._pending_events else self._get_select_timeout_s()):
                    if key.fileobj is self._listener:
                        self._accept()
                    else:
                        self._service_client(self._clients[key.fileobj])  # type: ignore[index]
                self._queue_timeouts()
                self._decide_next_batch()
                while self._archive_commands:
                    self._run_archive_command(*self._archive_commands.pop(0))
        finally:
            self.close()

    def _get_select_timeout_s(self) -> float:
        due_s = self._decider.next_due_s
        return _CHECK_INTERVAL_S if due_s is None else min(_CHECK_INTERVAL_S, max(0.0, due_s - time.monotonic()))

    def _check_files_and_idle(self) -> bool:
        """Return whether the idle timeout has passed. Raises if one of the log's files was deleted."""
        now_s = time.monotonic()
        if self._clients or self._pending_events:
            self._last_active_s = now_s
        if now_s - self._last_file_check_s >= _CHECK_INTERVAL_S:
            self._last_file_check_s = now_s
            self._decider.require_side_files()
            if not self._decider.is_same_file or not self._owns_socket_file(socket_path(self._path)):
                raise LogError(f"{self._path}, or the socket beside it, was deleted while it was in use")
        return self._idle_timeout_s is not None and now_s - self._last_active_s > self._idle_timeout_s

    def _accept(self) -> None:
        """Accept all pending connections, because the listen backlog is short."""
        while True:
            try:
                connection, _ = self._listener.accept()
            except ConnectionAbortedError:
                continue
            except OSError as error:
                if error.errno in (errno.EMFILE, errno.ENFILE):
                    log.warning("no more clients can be taken: too many files are open", clients=len(self._clients))
                    # The listener stays readable, so the loop would spin without this delay.
                    time.sleep(_ACCEPT_BACKOFF_S)
                return
            connection.setblocking(False)
            client = self._clients[connection] = _ClientSocket(connection)
            self._selector.register(connection, selectors.EVENT_READ)
            self._send(client, self._handshake)

    def _service_client(self, client: _ClientSocket) -> None:
        try:
            if client.send_buffer:
                self._send(client, b"")
            chunk = self._recv_buffer[: client.connection.recv_into(self._recv_buffer)]
            if not chunk:
                self._disconnect(client)
            for message in client.parser.feed(chunk):
                if isinstance(message, EventToAppend) and message.topic_index == ARCHIVE_COMMAND:
                    self._archive_commands.append((client, message))
                elif isinstance(message, EventToAppend) and message.topic_index == messages.PING:
                    self._send(client, messages.encode_ack(AppendAck(message.request_id, 0, 0)))
                elif isinstance(message, EventToAppend):
                    self._pending_events.append((client, message))
        except BlockingIOError:
            pass
        except (OSError, ClusterError):
            self._disconnect(client)

    def _send(self, client: _ClientSocket, data: bytes) -> None:
        if client.connection not in self._clients:
            return  # the client has closed the connection
        had_unsent = bool(client.send_buffer)
        client.send_buffer += data
        try:
            del client.send_buffer[: client.connection.send(client.send_buffer)]
        except BlockingIOError:
            pass
        except OSError:
            # The next read detects the disconnect.
            client.send_buffer.clear()
        if len(client.send_buffer) > _MAX_SEND_BUFFER_BYTES:
            self._disconnect(client)
            # Drop its queued events: after reconnecting, it resends those that are not in the file.
            self._pending_events = [item for item in self._pending_events if item[0] is not client]
        elif bool(client.send_buffer) != had_unsent:
            event_mask = selectors.EVENT_READ | (selectors.EVENT_WRITE if client.send_buffer else 0)
            self._selector.modify(client.connection, event_mask)

    def _disconnect(self, client: _ClientSocket) -> None:
        if self._clients.pop(client.connection, None) is not None:
            self._selector.unregister(client.connection)
            client.connection.close()

    def _queue_timeouts(self) -> None:
        due_s, now_s = self._decider.next_due_s, time.monotonic()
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

    def _decide_batch(self, batch: Sequence[tuple[_ClientSocket | None, EventToAppend]]) -> None:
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
            self._reject(batch, LogError(f"the event has found a bug in epochfence ({type(error).__name__}: {error})"))
            return
        broadcast = b"".join(map(messages.encode_decision_record, result.decisions))
        acks_by_client: dict[_ClientSocket, list[AppendAck]] = {}
        for (client, _), ack in zip(batch, result.acks, strict=True):
            if client is not None:
                acks_by_client.setdefault(client, []).append(ack)
        for client in list(self._clients.values()):
            self._send(client, b"".join(map(messages.encode_ack, acks_by_client.get(client, ()))) + broadcast)

    def _run_archive_command(self, sender: _ClientSocket, command: EventToAppend) -> None:
        try:
            result, decisions = self._decider.run_archive_command(command.key, command.value)
        except EpochfenceError as error:
            self._reject([(sender, command)], error)
            if isinstance(error, DiskError):
                raise
            return
        for client in list(self._clients.values()):
            self._send(client, b"".join(map(messages.encode_decision_record, decisions)))
        self._send(sender, messages.encode_ack(AppendAck(command.request_id, result.has_more, result.result)))
        self._last_active_s = time.monotonic()

    def _reject(self, batch: Sequence[tuple[_ClientSocket | None, EventToAppend]], error: EpochfenceError) -> None:
        for client, event in batch:
            if client is not None:
                self._send(client, messages.encode_nack(AppendNack(event.request_id, error)))

    def _owns_socket_file(self, path: Path) -> bool:
        """Whether `path` is still this server's socket. If the log was deleted, another processor may have bound it."""
        try:
            return path.stat().st_ino == self._socket_inode
        except OSError:
            return False

    def close(self) -> None:
        """Remove the socket file and disconnect all clients."""
        if self._owns_socket_file(socket_path(self._path)):
            socket_path(self._path).unlink(missing_ok=True)
        self._listener.close()
        for client in list(self._clients.values()):
            self._disconnect(client)
        self._selector.close()

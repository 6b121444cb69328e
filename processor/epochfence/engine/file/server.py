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
from epochfence.log.file.archived import ORDER
from epochfence.log.file.database import DiskError
from epochfence.log.file.messages import EventToAppend, Messages, Refused, Taken
from epochfence.log.file.paths import open_socket, reach, socket_path
from epochfence.logger import Log

log = Log()

_READ_BYTES = 1 << 18
_MOST_EVENTS = 2_000
_UNREAD_MOST_BYTES = 64 << 20
"""A client that falls further behind is disconnected. It reconnects and reads the missed decisions from the file."""
_LOOK_EVERY_S = 1.0


_FULL_PAUSE_S = 0.1


class _ClientSocket:
    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.messages = Messages()
        self.unsent = bytearray()


class Server:
    """Serves the log at `path`. The caller must hold the log's processor lock.

    It exits after `idle_timeout_s` without clients, or never if that is None. Raises UsageError if it cannot bind.
    """

    def __init__(self, decider: Decider, path: Path, linger_s: float | None) -> None:
        self._decider, self._path, self._linger_s = decider, path, linger_s
        self._clients: dict[socket.socket, _ClientSocket] = {}
        self._said: list[tuple[_ClientSocket | None, EventToAppend]] = []
        """Events with their senders. The watchdog's timeouts have no sender."""
        self._orders: list[tuple[_ClientSocket, EventToAppend]] = []
        self._alone_since_s = time.monotonic()
        self._looked_at_s = 0.0
        self._asked_at_s = 0.0
        self._read_buffer = memoryview(bytearray(_READ_BYTES))
        """Reused, because `recv` would mmap this much memory for each read."""
        self._selector = selectors.DefaultSelector()
        self._listener = open_socket()
        socket_path(path).unlink(missing_ok=True)  # left by a killed processor
        # A chmod after the bind would briefly let other users connect.
        before = os.umask(0o177)
        try:
            reach(path, self._listener.bind)
            self._listener.listen(128)
        except OSError as error:
            self._listener.close()
            raise UsageError(f"{path}: its folder allows no socket ({error.strerror}): name a file elsewhere") from None
        finally:
            os.umask(before)
        self._socket = socket_path(path).stat().st_ino
        self._listener.setblocking(False)
        self._selector.register(self._listener, selectors.EVENT_READ)
        facts = decider.facts
        about = {
            "version": messages.VERSION,
            "program": __version__,
            "process": os.getpid(),
            "decisions": facts.decisions_topic_id,
            "ping": True,
        }
        self._welcome = messages.welcome(json.dumps(about).encode())

    def run(self, stopping: Callable[[], bool]) -> None:
        """Serve until stopped or idle, then close. Raises LogError if the log is deleted."""
        try:
            while not stopping() and not self._is_unneeded():
                for key, _ in self._selector.select(0 if self._said else self._patience_s()):
                    if key.fileobj is self._listener:
                        self._accept()
                    else:
                        self._attend(self._clients[key.fileobj])  # type: ignore[index]
                self._ask_for_overdue()
                self._decide()
                while self._orders:
                    self._carry_out(*self._orders.pop(0))
        finally:
            self.close()

    def _patience_s(self) -> float:
        due_s = self._decider.next_due_s
        return _LOOK_EVERY_S if due_s is None else min(_LOOK_EVERY_S, max(0.0, due_s - time.monotonic()))

    def _is_unneeded(self) -> bool:
        """Return whether the idle timeout has passed. Raises if one of the log's files was deleted."""
        now_s = time.monotonic()
        if self._clients or self._said:
            self._alone_since_s = now_s
        if now_s - self._looked_at_s >= _LOOK_EVERY_S:
            self._looked_at_s = now_s
            self._decider.require_side_files()
            if not self._decider.is_in_place or not self._is_ours(socket_path(self._path)):
                raise LogError(f"{self._path}, or the socket beside it, was deleted while it was in use")
        return self._linger_s is not None and now_s - self._alone_since_s > self._linger_s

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
                    time.sleep(_FULL_PAUSE_S)
                return
            connection.setblocking(False)
            client = self._clients[connection] = _ClientSocket(connection)
            self._selector.register(connection, selectors.EVENT_READ)
            self._send(client, self._welcome)

    def _attend(self, client: _ClientSocket) -> None:
        try:
            if client.unsent:
                self._send(client, b"")
            piece = self._read_buffer[: client.connection.recv_into(self._read_buffer)]
            if not piece:
                self._hang_up(client)
            for message in client.messages.of(piece):
                if isinstance(message, EventToAppend) and message.input == ORDER:
                    self._orders.append((client, message))
                elif isinstance(message, EventToAppend) and message.input == messages.PING:
                    self._send(client, messages.taken(Taken(message.number, 0, 0)))
                elif isinstance(message, EventToAppend):
                    self._said.append((client, message))
        except BlockingIOError:
            pass
        except (OSError, ClusterError):
            self._hang_up(client)

    def _send(self, client: _ClientSocket, data: bytes) -> None:
        if client.connection not in self._clients:
            return  # the client has closed the connection
        had_unsent = bool(client.unsent)
        client.unsent += data
        try:
            del client.unsent[: client.connection.send(client.unsent)]
        except BlockingIOError:
            pass
        except OSError:
            # The next read detects the disconnect.
            client.unsent.clear()
        if len(client.unsent) > _UNREAD_MOST_BYTES:
            self._hang_up(client)
            # Drop its queued events: after reconnecting, it resends those that are not in the file.
            self._said = [one for one in self._said if one[0] is not client]
        elif bool(client.unsent) != had_unsent:
            wanted = selectors.EVENT_READ | (selectors.EVENT_WRITE if client.unsent else 0)
            self._selector.modify(client.connection, wanted)

    def _hang_up(self, client: _ClientSocket) -> None:
        if self._clients.pop(client.connection, None) is not None:
            self._selector.unregister(client.connection)
            client.connection.close()

    def _ask_for_overdue(self) -> None:
        due_s, now_s = self._decider.next_due_s, time.monotonic()
        # `next_due_s` does not know the stream time, and an event can make an old call overdue at any moment.
        if now_s - self._asked_at_s >= _LOOK_EVERY_S or (due_s is not None and due_s <= now_s):
            self._asked_at_s = now_s
            overdue = self._decider.overdue()
            if overdue:
                log.info("watchdog asks for fences", calls=len(overdue))
            self._said += ((None, one) for one in overdue)

    def _decide(self) -> None:
        batch, self._said = self._said[:_MOST_EVENTS], self._said[_MOST_EVENTS:]
        if batch:
            self._decide_all(batch)

    def _decide_all(self, batch: Sequence[tuple[_ClientSocket | None, EventToAppend]]) -> None:
        try:
            outcome = self._decider.decide([said for _, said in batch])
        except DiskError:
            # The outcome is unknown, so send no response. Clients check the file for their events.
            raise
        except EpochfenceError as error:
            log.warning("events are refused", events=len(batch), why=str(error))
            self._refuse(batch, error)
            if isinstance(error, LogError):
                raise  # another program has written to the file, so the next processor must read it again
            return
        except Exception as error:
            # Retry one by one, so that only the event that triggers the bug is rejected.
            if len(batch) > 1:
                for one in batch:
                    self._decide_all([one])
                return
            log.exception("an event has found a bug in this program, and is refused")
            self._refuse(batch, LogError(f"the event has found a bug in epochfence ({type(error).__name__}: {error})"))
            return
        decided = b"".join(map(messages.decided, outcome.decided))
        own: dict[_ClientSocket, list[Taken]] = {}
        for (client, _), taken in zip(batch, outcome.taken, strict=True):
            if client is not None:
                own.setdefault(client, []).append(taken)
        for client in list(self._clients.values()):
            self._send(client, b"".join(map(messages.taken, own.get(client, ()))) + decided)

    def _carry_out(self, sender: _ClientSocket, order: EventToAppend) -> None:
        try:
            step, decisions = self._decider.carry_out(order.key, order.value)
        except EpochfenceError as error:
            self._refuse([(sender, order)], error)
            if isinstance(error, DiskError):
                raise
            return
        for client in list(self._clients.values()):
            self._send(client, b"".join(map(messages.decided, decisions)))
        self._send(sender, messages.taken(Taken(order.number, step.has_more, step.result)))
        self._alone_since_s = time.monotonic()

    def _refuse(self, batch: Sequence[tuple[_ClientSocket | None, EventToAppend]], error: EpochfenceError) -> None:
        for client, said in batch:
            if client is not None:
                self._send(client, messages.refused(Refused(said.number, error)))

    def _is_ours(self, path: Path) -> bool:
        """Whether `path` is still this server's socket. If the log was deleted, another processor may have bound it."""
        try:
            return path.stat().st_ino == self._socket
        except OSError:
            return False

    def close(self) -> None:
        """Remove the socket file and disconnect all clients."""
        if self._is_ours(socket_path(self._path)):
            socket_path(self._path).unlink(missing_ok=True)
        self._listener.close()
        for client in list(self._clients.values()):
            self._hang_up(client)
        self._selector.close()

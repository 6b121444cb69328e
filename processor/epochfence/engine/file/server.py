"""Serves a log in a file to the clients of this machine: it takes their events and sends all decisions.

The loop:

1. *Wait* until a client sends something, or the watchdog has a timeout.
2. *Read* everything that the clients have sent.
3. *Decide* it in one transaction. Events that arrive while that is written belong to the next transaction.
4. *Answer*: each sender gets the offset of its event, and all clients get every decision.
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
"""The most events in one transaction. Others wait for the next one."""
_UNREAD_MOST_BYTES = 64 << 20
"""If a client leaves more unread, its connection is closed. It connects again and reads the missed decisions from the
file."""
_LOOK_EVERY_S = 1.0
"""After this time it checks that the file exists and a client needs it, and asks the watchdog for overdue calls."""


_FULL_PAUSE_S = 0.1


class _ClientSocket:
    """A client's connection."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.messages = Messages()
        self.unsent = bytearray()


class Server:
    """Listens for the clients of `decider`'s log. The caller has the lock.

    `linger_s` is how long it stays without a client; None means for ever. Raises UsageError if the folder cannot have a
    socket.
    """

    def __init__(self, decider: Decider, path: Path, linger_s: float | None) -> None:
        self._decider, self._path, self._linger_s = decider, path, linger_s
        self._clients: dict[socket.socket, _ClientSocket] = {}
        self._said: list[tuple[_ClientSocket | None, EventToAppend]] = []
        self._orders: list[tuple[_ClientSocket, EventToAppend]] = []
        self._alone_since_s = time.monotonic()
        self._looked_at_s = 0.0
        self._asked_at_s = 0.0
        self._read_buffer = memoryview(bytearray(_READ_BYTES))
        """`recv` would map and unmap this much memory for each read."""
        self._selector = selectors.DefaultSelector()
        self._listener = open_socket()
        socket_path(path).unlink(missing_ok=True)  # left by a killed processor
        before = os.umask(0o177)  # from its first moment on only this user can open the socket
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
        """Serve until it must stop, or no client needs it. Raises LogError if the file is deleted."""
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
        now_s = time.monotonic()
        if self._clients or self._said:
            self._alone_since_s = now_s
        if now_s - self._looked_at_s >= _LOOK_EVERY_S:
            self._looked_at_s = now_s
            self._decider.require_side_files()
            if not self._decider.is_in_place or not self._is_ours(socket_path(self._path)):
                raise LogError(f"{self._path}, or the socket beside it, was deleted while it was in use")
        return self._linger_s is not None and now_s - self._alone_since_s > self._linger_s

    # ---- clients ----------------------------------------------------------------------------------------------------

    def _accept(self) -> None:
        """Take all clients that wait. The system's queue for them is short."""
        while True:
            try:
                connection, _ = self._listener.accept()
            except ConnectionAbortedError:
                continue  # this client has gone again
            except OSError as error:
                if error.errno in (errno.EMFILE, errno.ENFILE):
                    log.warning("no more clients can be taken: too many files are open", clients=len(self._clients))
                    time.sleep(_FULL_PAUSE_S)  # the client still waits, so the next look finds it at once
                return  # otherwise no other client waits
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
            client.unsent.clear()  # the next read shows that it has gone
        if len(client.unsent) > _UNREAD_MOST_BYTES:
            self._hang_up(client)
            # The client looks for its events in the file, and sends the missing ones again.
            self._said = [one for one in self._said if one[0] is not client]
        elif bool(client.unsent) != had_unsent:
            wanted = selectors.EVENT_READ | (selectors.EVENT_WRITE if client.unsent else 0)
            self._selector.modify(client.connection, wanted)

    def _hang_up(self, client: _ClientSocket) -> None:
        if self._clients.pop(client.connection, None) is not None:
            self._selector.unregister(client.connection)
            client.connection.close()

    # ---- events -----------------------------------------------------------------------------------------------------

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
            raise  # without an answer: each client looks for its events in the file
        except EpochfenceError as error:
            log.warning("events are refused", events=len(batch), why=str(error))
            self._refuse(batch, error)
            if isinstance(error, LogError):
                raise  # another program has written to the file, so the next processor must read it again
            return
        except Exception as error:
            if len(batch) > 1:  # one event has found a bug, and the others need their decisions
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
        """Whether the file at `path` is the socket of this process. If all files of the log were deleted, it may be the
        socket of another processor."""
        try:
            return path.stat().st_ino == self._socket
        except OSError:
            return False

    def close(self) -> None:
        """Hang up on all clients. `run` does this at its end."""
        if self._is_ours(socket_path(self._path)):
            socket_path(self._path).unlink(missing_ok=True)
        self._listener.close()
        for client in list(self._clients.values()):
            self._hang_up(client)
        self._selector.close()

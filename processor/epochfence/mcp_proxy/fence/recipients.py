"""Decides which client is owed the outcome of a finishing call, and whether it has read it. The core stores that.

A call belongs to its client's session. If that client has left, any client of the same account may repeat the call.
A note about it only goes to a client that has connected since, because only that may be the same one again.

A model reads no answer before all calls of its reply have ended, whether its client sends them at once or one by one.
So a note counts as read only when the client has then been idle for `ONE_TURN_S`. Until then the call stays pending.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from weakref import WeakKeyDictionary, WeakSet, ref

from epochfence.calls.finishing.client_retries import Fate
from epochfence.calls.finishing.deliveries import KEEP_S, Deliveries, Delivery
from epochfence.mcp_proxy.transport.client_presence import ONE_TURN_S
from epochfence.mcp_proxy.transport.messages import id_text
from epochfence.mcp_proxy.transport.session import Session

_CROSSING_S = 5.0
"""A cancellation that comes this soon after an answer has crossed it, and its client has dropped the answer."""


def may_repeat(session: Session, delivery: Delivery) -> bool:
    """Whether an equal call of this session may come from the client of the delivery."""
    if delivery.age_s > KEEP_S or session.account.environment in delivery.refused_for:
        return False
    if delivery.has_client:
        return delivery.client() is session
    return session.account.owns(delivery.environment) or delivery.lasting in (session.account.lasting, None)


def is_recipient(session: Session, delivery: Delivery) -> bool:
    """Whether this session is that of the call's client, or of its successor."""
    if delivery.client() is session:
        return True
    return not delivery.has_client and session.began_s > delivery.at_s and session.account.owns(delivery.environment)


@dataclass
class _UnreadNote:
    """A note that is sent. `callers` may have calls of the same reply: some clients open a session for each call."""

    fate: Fate
    session: Session
    callers: set[Session]


class Recipients:
    """What the clients of one daemon have read and written."""

    def __init__(self, deliveries: Deliveries) -> None:
        self._deliveries = deliveries
        self._just_sent: dict[tuple[Session, str], list[Delivery]] = {}
        """The outcomes in an answer, by its session and its id, until a cancellation cannot cross it."""
        self._unread_in: WeakKeyDictionary[Delivery, str] = WeakKeyDictionary()
        """The id of the request whose answer has the outcome, if the client may still fetch that answer."""
        self._sent_as_note: WeakSet[Delivery] = WeakSet()
        self._unread_notes: dict[Delivery, _UnreadNote] = {}
        self._last_write: WeakKeyDictionary[Session, tuple[str, float]] = WeakKeyDictionary()

    def note_write(self, session: Session, digest: str, running: Iterable[Delivery]) -> None:
        """A client makes a write. It lies between each of its other calls and a later repeat of that call."""
        self._last_write[session] = digest, asyncio.get_running_loop().time()
        self._deliveries.note_write(session.account.environment, digest)
        for delivery in [*self._deliveries.pending.values(), *running]:
            if not delivery.has_write_after and delivery.digest != digest and is_recipient(session, delivery):
                delivery.has_write_after = True
                if delivery.call_id in self._deliveries.pending:
                    self._deliveries.mark_pending(delivery)

    def has_written_since(self, session: Session, delivery: Delivery) -> bool:
        """Whether the call's client, or this one, has made another write after the call."""
        digest, at_s = self._last_write.get(session, (delivery.digest, 0))
        return delivery.has_write_after or (digest != delivery.digest and at_s > delivery.at_s)

    def is_note_due(self, session: Session, delivery: Delivery) -> bool:
        """Whether this session's next answer shall have a note on a pending call."""
        unread = self._unread_notes.get(delivery)
        is_sent = unread is not None and unread.fate is delivery.fate
        return delivery.fate is not Fate.RUNNING and not is_sent and is_recipient(session, delivery)

    def note_sent(self, delivery: Delivery, session: Session, request_id: object, *, as_note: bool = False) -> None:
        """The answer to this request has the outcome of a call. `as_note`: it answers another call."""
        self._sent_as_note.discard(delivery)
        if not session.presence.reads(request_id):
            self._keep_pending(delivery, session, request_id)
            return
        if as_note:
            self._sent_as_note.add(delivery)
            note = self._unread_notes[delivery] = _UnreadNote(delivery.fate, session, {session})
            asyncio.get_running_loop().call_later(ONE_TURN_S, self._receive_when_idle, delivery, note)
        else:
            self._receive(delivery, session)
        key = session, id_text(request_id)
        if key not in self._just_sent:
            sent = self._just_sent[key] = []
            asyncio.get_running_loop().call_later(_CROSSING_S, self._end_crossing_time, key, sent)
        self._just_sent[key].append(delivery)

    def _receive_when_idle(self, delivery: Delivery, note: _UnreadNote) -> None:
        if self._unread_notes.get(delivery) is not note:
            return
        left_s = round(ONE_TURN_S - min(caller.idle_s for caller in note.callers), 3)
        if note.fate is not delivery.fate or delivery.call_id not in self._deliveries.pending:
            del self._unread_notes[delivery]  # its correction is due, or nothing is owed
        elif left_s > 0:
            asyncio.get_running_loop().call_later(left_s, self._receive_when_idle, delivery, note)
        else:
            self._receive(delivery, note.session)

    def _receive(self, delivery: Delivery, session: Session) -> None:
        self._unread_notes.pop(delivery, None)
        delivery.client = ref(session)
        self._deliveries.mark_received(delivery)

    def drop_unread_notes(self, session: Session | None = None) -> None:
        """Make the unread notes of a session, or of all, due again."""
        for delivery, note in list(self._unread_notes.items()):
            if session in (note.session, None):
                del self._unread_notes[delivery]

    def _end_crossing_time(self, key: tuple[Session, str], sent: list[Delivery]) -> None:
        if self._just_sent.get(key) is sent:  # a later answer with the same id has its own list
            del self._just_sent[key]

    def note_new_request(self, session: Session, request_id: object) -> None:
        """A client makes a call. If it uses an id again, a cancellation with it is not about the earlier answer."""
        self._just_sent.pop((session, id_text(request_id)), None)
        for delivery, note in self._unread_notes.items():
            if may_repeat(session, delivery):
                note.callers.add(session)

    def note_reading(self, session: Session, request_id: object, *, reads: bool) -> None:
        """The client has left a request that may be answered already, or has resumed the stream with its answer."""
        if not reads:
            for delivery in self._just_sent.pop((session, id_text(request_id)), []):
                self._keep_pending(delivery, session, request_id)
            return
        for delivery in list(self._deliveries.pending.values()):
            if delivery.client() is session and self._unread_in.get(delivery) == id_text(request_id):
                self.note_sent(delivery, session, request_id, as_note=delivery in self._sent_as_note)

    def _keep_pending(self, delivery: Delivery, session: Session, request_id: object) -> None:
        self._unread_notes.pop(delivery, None)
        delivery.client = ref(session)
        self._unread_in[delivery] = id_text(request_id)
        self._deliveries.mark_pending(delivery)

"""Decides which client should receive the outcome of a call with `in_doubt = "finish"`, and whether it has.

An outcome (a `Delivery`) is *pending* if its client missed it. It is then sent in reply to an identical call, or as a
*notice* appended to another result. Once the original client has disconnected, any client of the same account may
repeat the call. Notices go only to clients that connected after the call, since only they can be that client again.

A model sees no results until all tool calls in its message have finished, whether they run in parallel or in sequence.
So a notice counts as read only after the client has been idle for a moment.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from weakref import WeakKeyDictionary, WeakSet, ref

from epochfence.calls.finishing.client_retries import EffectStatus
from epochfence.calls.finishing.deliveries import DELIVERY_RETENTION_S, Delivery, DeliveryTracker
from epochfence.mcp_proxy.transport.client_presence import ONE_TURN_S
from epochfence.mcp_proxy.transport.messages import id_text
from epochfence.mcp_proxy.transport.session import Session

_CROSSING_S = 5.0
"""A cancellation this soon after a response is assumed to have raced with it, so the client discarded the response."""


def may_repeat(session: Session, delivery: Delivery) -> bool:
    """Whether an identical call from this session could be the original client's repeat."""
    if delivery.age_s > DELIVERY_RETENTION_S or session.account.environment in delivery.refused_for:
        return False
    if delivery.has_client:
        return delivery.client() is session
    return session.account.owns(delivery.environment) or delivery.lasting in (session.account.lasting, None)


def is_recipient(session: Session, delivery: Delivery) -> bool:
    """Whether the session belongs to the original client, or to its successor after a reconnect."""
    if delivery.client() is session:
        return True
    return (
        not delivery.has_client
        and session.began_s > delivery.requested_at_s
        and session.account.owns(delivery.environment)
    )


@dataclass
class _UnreadNote:
    """`callers` are the sessions that may serve the same model message: some clients open one for each call."""

    fate: EffectStatus
    session: Session
    callers: set[Session]


class Recipients:
    """Tracks the writes that a daemon's clients have made, and the outcomes that they have read."""

    def __init__(self, deliveries: DeliveryTracker) -> None:
        self._deliveries = deliveries
        self._just_sent: dict[tuple[Session, str], list[Delivery]] = {}
        """The outcomes in each response, by session and request id, until the race window closes."""
        self._unread_in: WeakKeyDictionary[Delivery, str] = WeakKeyDictionary()
        """The response that carries each outcome. The client may still fetch it by resuming the stream."""
        self._sent_as_note: WeakSet[Delivery] = WeakSet()
        self._unread_notes: dict[Delivery, _UnreadNote] = {}
        self._last_write: WeakKeyDictionary[Session, tuple[str, float]] = WeakKeyDictionary()

    def note_write(self, session: Session, digest: str, running: Iterable[Delivery]) -> None:
        """Record a write, after which a repeat of the client's other calls no longer counts as a retry."""
        self._last_write[session] = digest, asyncio.get_running_loop().time()
        self._deliveries.record_client_write(session.account.environment, digest)
        for delivery in [*self._deliveries.pending.values(), *running]:
            if not delivery.has_write_after and delivery.digest != digest and is_recipient(session, delivery):
                delivery.has_write_after = True
                if delivery.call_id in self._deliveries.pending:
                    self._deliveries.mark_pending(delivery)

    def has_written_since(self, session: Session, delivery: Delivery) -> bool:
        """Whether the original client or this session has made a different write since the call."""
        digest, at_s = self._last_write.get(session, (delivery.digest, 0))
        return delivery.has_write_after or (digest != delivery.digest and at_s > delivery.requested_at_s)

    def is_note_due(self, session: Session, delivery: Delivery) -> bool:
        unread = self._unread_notes.get(delivery)
        is_sent = unread is not None and unread.fate is delivery.status
        return delivery.status is not EffectStatus.RUNNING and not is_sent and is_recipient(session, delivery)

    def note_sent(self, delivery: Delivery, session: Session, request_id: object, *, as_note: bool = False) -> None:
        """Record that the response to `request_id` carries this outcome."""
        self._sent_as_note.discard(delivery)
        if not session.presence.reads(request_id):
            self._keep_pending(delivery, session, request_id)
            return
        if as_note:
            self._sent_as_note.add(delivery)
            note = self._unread_notes[delivery] = _UnreadNote(delivery.status, session, {session})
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
        if note.fate is not delivery.status or delivery.call_id not in self._deliveries.pending:
            # The outcome has changed and needs a new notice, or is no longer pending.
            del self._unread_notes[delivery]
        elif left_s > 0:
            asyncio.get_running_loop().call_later(left_s, self._receive_when_idle, delivery, note)
        else:
            self._receive(delivery, note.session)

    def _receive(self, delivery: Delivery, session: Session) -> None:
        self._unread_notes.pop(delivery, None)
        delivery.client = ref(session)
        self._deliveries.mark_received(delivery)

    def drop_unread_notes(self, session: Session | None = None) -> None:
        """Make a session's unread notices due again. None selects all sessions."""
        for delivery, note in list(self._unread_notes.items()):
            if session in (note.session, None):
                del self._unread_notes[delivery]

    def _end_crossing_time(self, key: tuple[Session, str], sent: list[Delivery]) -> None:
        # A later response may have reused the id.
        if self._just_sent.get(key) is sent:
            del self._just_sent[key]

    def note_new_request(self, session: Session, request_id: object) -> None:
        # If the id is being reused, a cancellation now refers to the new request.
        self._just_sent.pop((session, id_text(request_id)), None)
        for delivery, note in self._unread_notes.items():
            if may_repeat(session, delivery):
                note.callers.add(session)

    def note_reading(self, session: Session, request_id: object, *, reads: bool) -> None:
        """Record that the client dropped or resumed a response stream. The response may already have been sent."""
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

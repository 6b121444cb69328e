"""Decides which client is owed the outcome of a finishing call, and whether it has read it. The core stores that.

A call belongs to its client's session. If that client has left, any client of the same account may repeat the call.
A note about it only goes to a client that has connected since, because only that may be the same one again.
"""

import asyncio
from collections.abc import Iterable
from weakref import WeakKeyDictionary, ref

from epochfence.calls.finishing.deliveries import KEEP_S, Deliveries, Delivery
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


class Recipients:
    """What the clients of one daemon have read and written."""

    def __init__(self, deliveries: Deliveries) -> None:
        self._deliveries = deliveries
        self._just_sent: dict[tuple[Session, str], list[Delivery]] = {}
        """The outcomes in an answer, by its session and its id, until a cancellation cannot cross it."""
        self._unread_in: WeakKeyDictionary[Delivery, str] = WeakKeyDictionary()
        """The id of the request whose answer has the outcome, if the client may still fetch that answer."""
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

    def note_sent(self, delivery: Delivery, session: Session, request_id: object) -> None:
        """The answer to this request has the outcome of a call. It is received if the client reads that answer."""
        delivery.client = ref(session)
        if not session.presence.reads(request_id):
            self._keep_pending(delivery, request_id)
            return
        self._deliveries.mark_received(delivery)
        key = session, id_text(request_id)
        if key not in self._just_sent:
            sent = self._just_sent[key] = []
            asyncio.get_running_loop().call_later(_CROSSING_S, self._end_crossing_time, key, sent)
        self._just_sent[key].append(delivery)

    def _end_crossing_time(self, key: tuple[Session, str], sent: list[Delivery]) -> None:
        if self._just_sent.get(key) is sent:  # a later answer with the same id has its own list
            del self._just_sent[key]

    def note_new_request(self, session: Session, request_id: object) -> None:
        """A client uses an id again. So a cancellation with this id is not about the earlier answer."""
        self._just_sent.pop((session, id_text(request_id)), None)

    def note_reading(self, session: Session, request_id: object, *, reads: bool) -> None:
        """The client has left a request that may be answered already, or has resumed the stream with its answer."""
        if not reads:
            for delivery in self._just_sent.pop((session, id_text(request_id)), []):
                self._keep_pending(delivery, request_id)
            return
        for delivery in list(self._deliveries.pending.values()):
            if delivery.client() is session and self._unread_in.get(delivery) == id_text(request_id):
                self.note_sent(delivery, session, request_id)

    def _keep_pending(self, delivery: Delivery, request_id: object) -> None:
        self._unread_in[delivery] = id_text(request_id)
        self._deliveries.mark_pending(delivery)

"""Decides which client should receive the outcome of a call with `in_doubt = "finish"`, and whether it has.

Such a call is completed, not undone, when its client stops waiting. So `send_email` times out, but the email goes out.
Until the model learns that, the outcome (a `Delivery`) is *pending*, and an identical call (one with the same `digest`)
may be a retry that must not send a second email. `FinishingCoordinator` sends the outcome in one of two ways, and then
calls `record_sent`:

    as                               if                    it stops being pending
    the reply to an identical call   `may_be_same_client`  at once
    a *notice* in any other result   `is_notice_due`       once the client has been idle for TURN_WINDOW_S (1 s)

A notice takes longer because a model sees no results until all calls in its message have finished, and one of those may
still be the retry. If the client drops the response within 5 s, `set_reading` makes the outcome pending again.
*Reading* means only that the client still listens for a response. A notice is *read* once the model should have it.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from weakref import WeakKeyDictionary, WeakSet, ref

from epochfence.calls.finishing.client_retries import EffectStatus
from epochfence.calls.finishing.deliveries import DeliveryTracker
from epochfence.calls.finishing.delivery import DELIVERY_RETENTION_S, Delivery
from epochfence.mcp_proxy.transport.client_presence import TURN_WINDOW_S
from epochfence.mcp_proxy.transport.messages import normalize_id
from epochfence.mcp_proxy.transport.session import Session

_CANCEL_RACE_WINDOW_S = 5.0
"""A cancellation this soon after a response is assumed to have raced with it, so the client discarded the response."""


def may_be_same_client(session: Session, delivery: Delivery) -> bool:
    """Whether an identical call from this session could be a retry. A wrong "no" would repeat the effect."""
    if delivery.age_s > DELIVERY_RETENTION_S:
        return False
    if _was_retry_rejected(session, delivery):  # a repeat despite that rejection is meant as a new call
        return False
    if delivery.has_client:  # the original client is still connected
        return delivery.client() is session
    return _is_same_account(session, delivery) or _may_have_rotated_token(session, delivery)


def is_recipient(session: Session, delivery: Delivery) -> bool:
    """Whether this is the original client, perhaps reconnected. A wrong "yes" would reveal another user's outcome."""
    if delivery.client() is session:
        return True
    may_have_reconnected = not delivery.has_client and session.started_at_s > delivery.requested_at_s
    return may_have_reconnected and _is_same_account(session, delivery)


def _is_same_account(session: Session, delivery: Delivery) -> bool:
    """Compare by `environment`, a hash of a client's credentials and settings. A match is certain."""
    return session.account.owns(delivery.account_digest)


def _may_have_rotated_token(session: Session, delivery: Delivery) -> bool:
    """Compare by `identity_digest`, which omits secrets. Version 0.4.0 stored None."""
    return delivery.identity_digest in (session.account.identity_digest, None)


def _was_retry_rejected(session: Session, delivery: Delivery) -> bool:
    """A repeat that may or may not be a retry is rejected once."""
    return session.account.environment_digest in delivery.rejected_accounts


@dataclass
class _UnreadNotice:
    """A sent notice. It counts as read once all `callers` are idle: some clients open a session for each call."""

    status: EffectStatus
    session: Session
    callers: set[Session]


class RecipientTracker:
    """Tracks which outcomes a daemon's clients have read, and their *writes*: calls that have side effects."""

    def __init__(self, deliveries: DeliveryTracker) -> None:
        self._deliveries = deliveries
        self._unread_notices: dict[Delivery, _UnreadNotice] = {}
        self._last_write: WeakKeyDictionary[Session, tuple[str, float]] = WeakKeyDictionary()
        """The call digest and event loop time of each session's latest write."""

        # For `set_reading`: a client may drop a response, and later fetch it after all by resuming the stream.
        self._recently_sent: dict[tuple[Session, str], list[Delivery]] = {}  # by (session, request id)
        self._dropped_response_ids: WeakKeyDictionary[Delivery, str] = WeakKeyDictionary()
        self._sent_as_notice: WeakSet[Delivery] = WeakSet()

    def record_write(self, session: Session, digest: str, running: Iterable[Delivery]) -> None:
        """Record a write, so that in `set(1)`, `set(2)`, `set(1)` the third call is not taken for a retry."""
        self._last_write[session] = digest, asyncio.get_running_loop().time()
        self._deliveries.record_account_call(session.account.environment_digest, digest)
        for delivery in [*self._deliveries.pending.values(), *running]:
            if not delivery.has_write_after and delivery.digest != digest and is_recipient(session, delivery):
                delivery.has_write_after = True
                if delivery.call_id in self._deliveries.pending:
                    self._deliveries.mark_pending(delivery)  # stores the changed flag

    def has_written_since(self, session: Session, delivery: Delivery) -> bool:
        """Whether the original client or this session has made a different write since the call."""
        digest, written_at_s = self._last_write.get(session, (delivery.digest, 0))
        return delivery.has_write_after or (digest != delivery.digest and written_at_s > delivery.requested_at_s)

    def is_notice_due(self, session: Session, delivery: Delivery) -> bool:
        unread_notice = self._unread_notices.get(delivery)
        is_status_sent = unread_notice is not None and unread_notice.status is delivery.status
        return delivery.status is not EffectStatus.RUNNING and not is_status_sent and is_recipient(session, delivery)

    def record_sent(self, delivery: Delivery, session: Session, request_id: object, *, as_notice: bool = False) -> None:
        self._sent_as_notice.discard(delivery)
        if not session.presence.is_reading(request_id):  # the client has dropped the response stream
            self._record_dropped(delivery, session, request_id)
            return
        if as_notice:
            self._sent_as_notice.add(delivery)
            notice = self._unread_notices[delivery] = _UnreadNotice(delivery.status, session, {session})
            asyncio.get_running_loop().call_later(TURN_WINDOW_S, self._mark_received_when_idle, delivery, notice)
        else:
            self._mark_received(delivery, session)
        self._remember_response(delivery, session, request_id)

    def _remember_response(self, delivery: Delivery, session: Session, request_id: object) -> None:
        key = session, normalize_id(request_id)
        if key not in self._recently_sent:
            sent = self._recently_sent[key] = []
            asyncio.get_running_loop().call_later(_CANCEL_RACE_WINDOW_S, self._expire_response, key, sent)
        self._recently_sent[key].append(delivery)

    def _expire_response(self, key: tuple[Session, str], sent: list[Delivery]) -> None:
        if self._recently_sent.get(key) is sent:  # a later response may have reused the id
            del self._recently_sent[key]

    def _mark_received_when_idle(self, delivery: Delivery, notice: _UnreadNotice) -> None:
        if self._unread_notices.get(delivery) is not notice:
            return
        remaining_s = round(TURN_WINDOW_S - min(caller.idle_s for caller in notice.callers), 3)
        if notice.status is not delivery.status or delivery.call_id not in self._deliveries.pending:
            # The outcome has changed and needs a new notice, or is no longer pending.
            del self._unread_notices[delivery]
        elif remaining_s > 0:
            asyncio.get_running_loop().call_later(remaining_s, self._mark_received_when_idle, delivery, notice)
        else:
            self._mark_received(delivery, notice.session)

    def _mark_received(self, delivery: Delivery, session: Session) -> None:
        self._unread_notices.pop(delivery, None)
        delivery.client = ref(session)
        self._deliveries.mark_received(delivery)

    def requeue_unread_notices(self, session: Session | None = None) -> None:
        """Make a session's unread notices due again. None selects all sessions."""
        for delivery, notice in list(self._unread_notices.items()):
            if session in (notice.session, None):
                del self._unread_notices[delivery]

    def record_new_request(self, session: Session, request_id: object) -> None:
        # If the id is being reused, a cancellation now refers to the new request.
        self._recently_sent.pop((session, normalize_id(request_id)), None)
        for delivery, notice in self._unread_notices.items():
            if may_be_same_client(session, delivery):
                notice.callers.add(session)

    def set_reading(self, session: Session, request_id: object, *, is_reading: bool) -> None:
        """Record that the client dropped or resumed a response stream. The response may already have been sent."""
        if not is_reading:
            for delivery in self._recently_sent.pop((session, normalize_id(request_id)), []):
                self._record_dropped(delivery, session, request_id)
            return
        for delivery in list(self._deliveries.pending.values()):
            if delivery.client() is session and self._dropped_response_ids.get(delivery) == normalize_id(request_id):
                self.record_sent(delivery, session, request_id, as_notice=delivery in self._sent_as_notice)

    def _record_dropped(self, delivery: Delivery, session: Session, request_id: object) -> None:
        self._unread_notices.pop(delivery, None)
        delivery.client = ref(session)
        self._dropped_response_ids[delivery] = normalize_id(request_id)
        self._deliveries.mark_pending(delivery)

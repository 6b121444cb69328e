"""Decides whether a session belongs to the client that made an earlier MCP tool call, and whether it has moved on.

A client times out on `send_email`, reconnects, and sends an identical call. That is a retry only if it is the same
client, and it has made no other *write* (a call with side effects) in between. MCP has no client ids, so clients are
compared by hashes of their credentials.

A `Delivery` describes the earlier call. Its `digest` is equal for identical calls, and `client` is a weak reference to
its session. It is *pending* while the client is still owed the outcome.
"""

import asyncio
from collections.abc import Iterable
from weakref import WeakKeyDictionary

from epochfence.calls.finishing.deliveries import DeliveryTracker
from epochfence.calls.finishing.delivery import DELIVERY_RETENTION_S, Delivery
from epochfence.mcp_proxy.transport.session import Session


def may_be_same_client(session: Session, delivery: Delivery) -> bool:
    """Whether an identical call from this session could be a retry. A wrong "no" would repeat the effect."""
    if delivery.age_s > DELIVERY_RETENTION_S:
        return False
    if session.account.environment_digest in delivery.rejected_accounts:
        return False  # the proxy has rejected this call once as a possible duplicate, so the client means it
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
    """Compare a hash of the client's credentials and settings. A match is certain."""
    return session.account.owns(delivery.account_digest)


def _may_have_rotated_token(session: Session, delivery: Delivery) -> bool:
    """Compare by `identity_digest`, which omits secrets. Version 0.4.0 stored None."""
    return delivery.identity_digest in (session.account.identity_digest, None)


class WriteHistory:
    def __init__(self, deliveries: DeliveryTracker) -> None:
        self._deliveries = deliveries
        self._last_write: WeakKeyDictionary[Session, tuple[str, float]] = WeakKeyDictionary()
        """The call digest and event loop time of each session's latest write."""

    def record_write(self, session: Session, digest: str, running: Iterable[Delivery]) -> None:
        """Record a write, so that in `set(1)`, `set(2)`, `set(1)` the third call is not taken for a retry."""
        self._last_write[session] = digest, asyncio.get_running_loop().time()
        self._deliveries.record_account_call(session.account.environment_digest, digest)
        for delivery in [*self._deliveries.pending.values(), *running]:
            if not delivery.has_write_after and delivery.digest != digest and is_recipient(session, delivery):
                delivery.has_write_after = True
                self._deliveries.save_if_pending(delivery)

    def has_written_since(self, session: Session, delivery: Delivery) -> bool:
        """Whether the original client or this session has made a different write since the call."""
        digest, written_at_s = self._last_write.get(session, (delivery.digest, 0))
        return delivery.has_write_after or (digest != delivery.digest and written_at_s > delivery.requested_at_s)

"""A tool call whose outcome the MCP proxy must deliver to a client.

If a client disconnects during `charge_card` and repeats the call, perhaps on another replica of the proxy, it should
get the first call's result. A `Delivery` holds that result, and the fingerprints by which the repeat is recognized.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from epochfence.calls.finishing.client_retries import EffectStatus
from epochfence.protocol.conventions.proxy_entries import DeliveryView

DELIVERY_RETENTION_S = 24 * 3600


class RemoteClient(Protocol):
    """A client's connection to this replica."""

    @property
    def is_disconnected(self) -> bool:
        """Whether the client has disconnected, or appears to have."""


@dataclass(eq=False)
class Delivery:
    call_id: str
    tool: str
    requested_at_s: float
    """On the event loop's clock."""
    digest: str
    """A fingerprint of the call, which is the same for identical calls."""
    account_digest: str
    """A fingerprint of the client's credentials. Clients with the same value certainly use the same account."""
    identity_digest: str | None
    """A weaker fingerprint that survives token rotation. Clients with the same value may use the same account."""
    timeout_ms: int = 0
    has_write_after: bool = False  # the account has made a different call since
    rejected_accounts: list[str] = field(default_factory=list)
    """Account digests. A repeat that may or may not be a retry is rejected once per account, and runs the next time."""
    status: EffectStatus = EffectStatus.RUNNING
    arguments: bytes | None = None  # None until the call has been read from the log
    payload: bytes | None = None
    client: Callable[[], RemoteClient | None] = lambda: None  # a weak reference
    was_reported_here: bool = False
    """This replica reported the call to a client, so it must also deliver any correction."""
    entry_number: int = 0
    """The position of the call's latest entry in the list that the replicas share."""
    outcome_ready: "asyncio.Future[None]" = field(default_factory=lambda: asyncio.get_running_loop().create_future())

    @property
    def age_s(self) -> float:
        return asyncio.get_running_loop().time() - self.requested_at_s

    @property
    def has_client(self) -> bool:
        """Whether its client is still connected to this replica."""
        client = self.client()
        return client is not None and not client.is_disconnected

    def set_outcome(self, status: EffectStatus, payload: bytes | None = None) -> None:
        self.status = status
        self.payload = payload
        if not self.outcome_ready.done():
            self.outcome_ready.set_result(None)


def parse_delivery(call_id: str, tool: str, requested_at_s: float, stored: DeliveryView) -> Delivery:
    return Delivery(
        call_id,
        tool,
        requested_at_s,
        digest=stored.digest,
        account_digest=stored.account_digest,
        identity_digest=stored.identity_digest,
        timeout_ms=stored.timeout_ms,
        has_write_after=stored.has_write_after,
        rejected_accounts=stored.rejected_accounts,
    )

"""One replica's record of a call whose outcome must reach a client. Times use the event loop's clock."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Protocol

from epochfence.calls.finishing.duplicate_rules import EffectStatus

DELIVERY_RETENTION_S = 24 * 3600


class _RemoteClient(Protocol):
    """A client's connection to this replica."""

    @property
    def is_disconnected(self) -> bool:
        """Whether the client has disconnected, or appears to have."""


@dataclass(eq=False)
class TrackedOutcome:
    call_id: str
    """Provisional until `mark_logged`."""

    # The request, by which a duplicate is recognized.
    tool: Final[str]
    requested_at_s: Final[float]
    digest: Final[str]
    """A hash of the request, equal for identical calls."""
    account_digest: Final[str]
    """A hash of the client's credentials and settings. If equal, it is certainly the same account."""
    identity_digest: Final[str | None]
    """A hash of only non-secret identifiers, which survive a token's renewal. If equal, it may be the same account."""
    timeout_ms: Final[int] = 0

    # Why a duplicate is no retry. Replicas share these, so call `DeliveryTracker.save_if_undelivered` after a change.
    has_write_after: bool = False  # the account has made a different call since
    rejected_accounts: list[str] = field(default_factory=list)
    """Account digests. A repeat that may or may not be a retry is rejected once per account, and runs the next time."""
    is_error_sent: bool = False
    """The client has got a plain error. It is tracked only so that its first equal call is rejected."""

    # What the log says. Only `mark_logged` and `set_outcome` write these.
    is_loaded: bool = False
    arguments: bytes | None = None
    status: EffectStatus = EffectStatus.RUNNING
    payload: bytes | None = None
    outcome_ready: "asyncio.Future[float]" = field(default_factory=lambda: asyncio.get_running_loop().create_future())
    """Its result is the time at which this replica first had an outcome."""

    # The delivery, as this replica sees it.
    client: Callable[[], _RemoteClient | None] = lambda: None  # a weak reference
    plain_error: str | None = None  # its text, if this replica has run the call
    was_reported_here: bool = False
    """This replica reported the call to a client, so it must also deliver any correction."""
    entry_number: int = 0
    """The position of its latest entry in the replicas' shared list, or a lower bound after a background write."""

    @property
    def age_s(self) -> float:
        return asyncio.get_running_loop().time() - self.requested_at_s

    @property
    def has_client(self) -> bool:
        """Whether its client is still connected to this replica."""
        client = self.client()
        return client is not None and not client.is_disconnected

    def mark_logged(self, call_id: str, arguments: bytes | None) -> None:
        """Note what the log has for this call, so that it need not be read again."""
        self.call_id = call_id
        self.arguments = arguments
        self.is_loaded = True

    def set_outcome(self, status: EffectStatus, payload: bytes | None = None) -> None:
        self.status = status
        self.payload = payload
        if not self.outcome_ready.done():
            self.outcome_ready.set_result(self.outcome_ready.get_loop().time())

"""The mutable state that the parts of one `ProxyFence` share."""

import asyncio
from typing import Any

from epochfence.calls.finishing.deliveries import DeliveryTracker
from epochfence.calls.finishing.delivery import Delivery
from epochfence.calls.runtime import CallRuntime
from epochfence.mcp_proxy.config import Config
from epochfence.mcp_proxy.fence.bodies import BodyStore
from epochfence.mcp_proxy.fence.call_opener import CallOpener
from epochfence.mcp_proxy.fence.client_matching import WriteHistory
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall
from epochfence.mcp_proxy.fence.forward_recovery_call import ForwardRecoveryCall
from epochfence.mcp_proxy.fence.recipients import RecipientTracker
from epochfence.mcp_proxy.transport.session import Session
from epochfence.system.tasks import RunningTasks


class FenceState:
    # Replaced on each connection to the log, before `ready` is set.
    runtime: CallRuntime
    opener: CallOpener
    body_store: BodyStore  # encodes bodies (arguments and results) for the log, spilling large ones to files

    def __init__(self, config: Config) -> None:
        self.config = config
        self.ready = asyncio.Event()  # set while the log is connected and recovery is complete
        self.not_ready_reason = "it is being opened"
        self.tasks = RunningTasks()
        self.awaiting_reply: dict[tuple[Session, object], ProxiedCall] = {}
        """Keyed by session and JSON-RPC request id."""
        self.in_flight: set[ProxiedCall] = set()
        """Calls submitted to the runtime whose tools are running or may still start."""

        # For calls that run on after their client stops waiting. A `Delivery` is the outcome owed to that client.
        self.deliveries = DeliveryTracker()
        self.recipients = RecipientTracker(self.deliveries)
        self.writes = WriteHistory(self.deliveries)
        self.call_by_delivery: dict[Delivery, ForwardRecoveryCall] = {}
        """Only the calls that are still running in this daemon."""

    def read_body(self, body: bytes | None) -> dict[str, Any]:
        return self.body_store.decode(body)

    def find_running_conflicts(self, call: ProxiedCall) -> list[ProxiedCall]:
        return [other for other in self.in_flight if other.is_sent and other.conflicts_with(call)]

    def is_blocking(self, call: ProxiedCall) -> bool:
        """Whether a local client is waiting for another call that cannot start until this one finishes."""
        return any(not other.is_sent and other.conflicts_with(call) for other in self.awaiting_reply.values())

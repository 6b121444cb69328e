"""Lets one replica of an agent send each alert, although all of them read the decision that causes it.

1. A replica takes a lease in the call's ledger `alerts`, sends the alert, and records that it is sent.
2. The others wait for that record. If the sending fails, or the lease ends, the next replica sends it.
3. An alert that was sent before a replica began is sent again: a start without a journal reports all that is open.

A duplicate is better than a lost alert. So a replica that cannot reach the ledger sends the alert itself.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto

from epochfence.calls.call_log import CallLog, Numbered, TypedLedger
from epochfence.errors import EpochfenceError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.conventions import fleet
from epochfence.protocol.conventions.fleet import AlertDelivery
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.system.asyncio_compat import timeout

_LEASE_MS = 60_000
_LEDGER_TIMEOUT_S = 5.0


class AlertStep(Enum):
    """What a replica does about an alert."""

    SEND = auto()
    WAIT = auto()
    SKIP = auto()


def next_step(alert: AlertDelivery, newest: Numbered[AlertDelivery] | None, began_ms: int, now_ms: int) -> AlertStep:
    """The step of a replica that began at `began_ms`, by the newest entry of the ledger.

    A later message replaces an earlier one, so a replica that lags sends no alert after its all-clear.
    """
    if newest is None or newest.at_ms <= began_ms:
        return AlertStep.SEND
    if newest.entry.seq < alert.seq:
        return AlertStep.SEND
    if newest.entry.is_sent:
        return AlertStep.SKIP
    return AlertStep.WAIT if now_ms < newest.at_ms + newest.entry.lease_ms else AlertStep.SEND


class SharedAlerts:
    """The alerts of one replica."""

    def __init__(self, calls: CallLog) -> None:
        self._calls = calls
        self._began_ms = calls.now_ms()

    async def deliver(self, cause: CommittedDecision, send: Callable[[], Awaitable[None]]) -> bool:
        """Send the alert, unless another replica has. Returns False while another one is sending it."""
        decision = cause.decision
        ledger = self._calls.ledger(fleet.alerts(CallRef(decision.call_id, decision.incarnation or 0)))
        alert = AlertDelivery(decision.seq)
        step = await self._claim(ledger, alert)
        if step is not AlertStep.SEND:
            return step is AlertStep.SKIP
        try:
            await send()
        except Exception:
            await _record(ledger, alert)
            raise
        await _record(ledger, replace(alert, is_sent=True))
        return True

    async def _claim(self, ledger: TypedLedger[AlertDelivery], alert: AlertDelivery) -> AlertStep:
        with suppress(EpochfenceError, TimeoutError):
            async with timeout(_LEDGER_TIMEOUT_S):
                head = await ledger.head()
                while head is not None and not head.accepted and not head.closed:
                    step = next_step(alert, await ledger.newest(head), self._began_ms, head.now_ms)
                    if step is not AlertStep.SEND:
                        return step
                    head = await ledger.append(replace(alert, lease_ms=_LEASE_MS), expect=head.count)
        return AlertStep.SEND


async def _record(ledger: TypedLedger[AlertDelivery], alert: AlertDelivery) -> None:
    with suppress(EpochfenceError, TimeoutError):
        async with timeout(_LEDGER_TIMEOUT_S):
            await ledger.append(alert)

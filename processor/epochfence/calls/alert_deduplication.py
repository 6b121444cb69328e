"""Lets one of the replicas with the same `on_attention` send each alert, although all read the decision that causes it.

1. A replica takes a lease in the call's ledger `alerts` for its function, sends the alert, and records that it is sent.
2. The others wait for that record. If the sending fails, or the lease ends, the next replica sends it.
3. An alert that was sent before a replica began is sent again: a start without a journal reports all that is open.

A duplicate is better than a lost alert. So a replica that cannot reach the ledger sends the alert itself.
"""

import hashlib
import inspect
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import fields, is_dataclass, replace
from enum import Enum, auto
from functools import lru_cache, partial
from pathlib import PurePath

from epochfence.calls.call_log import CallLog, Numbered, TypedLedger
from epochfence.errors import EpochfenceError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.conventions import fleet
from epochfence.protocol.conventions.fleet import AlertDelivery
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.system.asyncio_compat import timeout

_DEPTH = 5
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


def receiver_id(function: object) -> str:
    """A name for an `on_attention` that is the same in each process: by its code, and the texts bound to it."""
    return _slow_digest(ascii(list(_texts_in(function, _DEPTH))))


@lru_cache(maxsize=16)
def _slow_digest(text: str) -> str:
    """Slow, because a bound text may be a password."""
    return hashlib.scrypt(text.encode(), salt=b"alerts", n=4096, r=8, p=1, dklen=8).hex()


def _texts_in(value: object, depth: int) -> Iterator[str]:
    if isinstance(value, str | PurePath):
        yield str(value)
    elif callable(value) and depth:
        yield str(getattr(value, "__qualname__", type(value).__qualname__))
        for part in _parts_of(value):
            yield from _texts_in(part, depth - 1)


def _parts_of(function: object) -> Iterable[object]:
    """What a callable is made of. A method's object is left out, because it usually has its replica's own state."""
    if isinstance(function, partial):
        return [function.func, *function.args, *function.keywords.values()]
    if inspect.ismethod(function):
        return [function.__func__]
    if inspect.isfunction(function):
        parts = [*function.__code__.co_names, *function.__code__.co_consts, *(function.__defaults__ or ())]
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                parts.append(cell.cell_contents)
        return parts
    if is_dataclass(function):
        return [getattr(function, field.name, None) for field in fields(function)]
    return list(getattr(function, "__dict__", {}).values())


class SharedAlerts:
    """The alerts of one replica. `function` is its `on_attention`."""

    def __init__(self, calls: CallLog, function: object = None) -> None:
        self._function = function
        self._calls = calls
        self._began_ms = calls.now_ms()

    async def deliver(self, cause: CommittedDecision, send: Callable[[], Awaitable[None]]) -> bool:
        """Send the alert, unless another replica has. Returns False while another one is sending it."""
        decision = cause.decision
        of_call = fleet.alerts(CallRef(decision.call_id, decision.incarnation or 0))
        ledger = self._calls.ledger(replace(of_call, name=f"{of_call.name}/{receiver_id(self._function)}"))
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

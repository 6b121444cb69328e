"""Deduplicate `on_attention` alerts across replicas, all of which read the decision that triggers an alert.

Replicas coordinate through one ledger (an append-only list in the log) per call and callback:

1. One replica takes a lease, sends the alert and marks it as sent.
2. The others wait for that mark. If sending fails or the lease expires, another replica takes over.
3. A replica ignores entries from before it started, so that a restart without a journal reports every open alert.

A duplicate is better than a lost alert, so a replica that cannot reach the ledger sends anyway.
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
    SEND = auto()
    WAIT = auto()
    SKIP = auto()


def next_step(alert: AlertDelivery, newest: Numbered[AlertDelivery] | None, began_ms: int, now_ms: int) -> AlertStep:
    """Decide from the newest ledger record what a replica that started at `started_ms` should do.

    A later notification supersedes earlier ones, so a lagging replica does not send an alert after its all-clear.
    """
    if newest is None or newest.at_ms <= began_ms:
        return AlertStep.SEND
    if newest.entry.seq < alert.seq:
        return AlertStep.SEND
    if newest.entry.is_sent:
        return AlertStep.SKIP
    return AlertStep.WAIT if now_ms < newest.at_ms + newest.entry.lease_ms else AlertStep.SEND


def receiver_id(function: object) -> str:
    """Return an id that is stable across processes, derived from the callback's code and bound strings."""
    return _slow_digest(ascii(list(_texts_in(function, _DEPTH))))


@lru_cache(maxsize=16)
def _slow_digest(text: str) -> str:
    """Hash with scrypt, because a bound string may be a password."""
    return hashlib.scrypt(text.encode(), salt=b"alerts", n=4096, r=8, p=1, dklen=8).hex()


def _texts_in(value: object, depth: int) -> Iterator[str]:
    if isinstance(value, str | PurePath):
        yield str(value)
    elif callable(value) and depth:
        yield str(getattr(value, "__qualname__", type(value).__qualname__))
        for part in _parts_of(value):
            yield from _texts_in(part, depth - 1)


def _parts_of(function: object) -> Iterable[object]:
    """Return the values bound to a callable, except a method's `self`, which usually has replica-specific state."""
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
    """Delivers one replica's alerts. `callback` is its `on_attention` function."""

    def __init__(self, calls: CallLog, function: object = None) -> None:
        self._function = function
        self._calls = calls
        self._began_ms = calls.now_ms()

    async def deliver(self, cause: CommittedDecision, send: Callable[[], Awaitable[None]]) -> bool:
        """Send the alert unless another replica has. Return False while another replica holds the lease."""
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
            # An entry without a lease lets another replica take over immediately.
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

"""Stateless validation of events, before they can affect a call.

The processor calls `check_admission` on every untrusted input record. The first failing check determines the rejection
reason, so their order is part of the protocol. Clients call `find_fault` to get a readable message for the same rules.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from epochfence.protocol.events import (
    MAX_CALL_ID_BYTES,
    MAX_LABEL_BYTES,
    MAX_LABEL_NAME_BYTES,
    MAX_LABELS,
    MAX_MAX_EPOCHS,
    MAX_TIMEOUT_MS,
    MIN_MAX_EPOCHS,
    Event,
    Input,
    Timeout,
    ToolCall,
)
from epochfence.protocol.vocabulary import RULES_VERSION, Policy, Reason

UNTIL_ARCHIVED_MS: Final = 36_500 * 86_400_000
"""The `retention_ms` (100 years) of a log whose calls expire only by archiving. The fold does not special-case it."""
ARCHIVED_AFTER_MS: Final = 86_400_000
"""Such a log still retains each call and ledger for at least this long."""


class Parameters(NamedTuple):
    """Operator-configurable limits. The first two are fixed for a transaction and recorded in each checkpoint."""

    retention_ms: int = 86_400_000
    max_body_bytes: int = 262_144
    rules_version: int = RULES_VERSION
    """Partitions on older rules upgrade to this version. They never downgrade."""


def refusal(
    event: Event | None, key: bytes | None, in_its_partition: bool, at: Input, parameters: Parameters
) -> Reason | None:
    """Return the reason to reject the record, or None to admit it.

    `event` is None if decoding failed. `is_correct_partition` says whether the key hashes to the record's partition.
    """
    if event is None:
        return Reason.UNDECODABLE
    call_id = event.call_id.encode()
    if not in_its_partition or key is None or key != call_id:
        return Reason.MISROUTED
    if not call_id or len(call_id) > MAX_CALL_ID_BYTES or call_id[0] == 0:
        return Reason.MALFORMED
    if type(event) is not ToolCall:
        return None
    return _tool_call_refusal(event, at, parameters)


def _tool_call_refusal(event: ToolCall, at: Input, parameters: Parameters) -> Reason | None:
    if not (
        1 <= event.timeout_ms <= MAX_TIMEOUT_MS
        and MIN_MAX_EPOCHS <= event.max_epochs <= MAX_MAX_EPOCHS
        and event.tool
        and event.runner
        and (not event.labels or next(_faults_of_labels(event.labels), None) is None)
    ):
        return Reason.MALFORMED
    if event.policy is Policy.REPLAY and not event.idempotency_key:
        # Without an idempotency key, a replay would duplicate the effect.
        return Reason.MALFORMED
    if event.arguments is not None and len(event.arguments) > parameters.max_body_bytes:
        return Reason.OVERSIZED
    if at.timestamp_ms - event.occurred_at_ms > parameters.retention_ms:
        # This may be a duplicate of a call that has since expired, which must not be opened again.
        return Reason.EXPIRED
    return None


class Fault(NamedTuple):
    """A validation error that does not depend on the call's state."""

    reason: Reason
    """MALFORMED, OVERSIZED or EXPIRED."""
    why: str
    """Names the field, its value and the allowed range. Never includes arguments or payloads."""


def fault(event: Event, timestamp_ms: int, parameters: Parameters) -> Fault | None:
    """Return the first fault for which the processor is certain to reject the event, or None.

    Mirrors `check_admission` and `fold.check_well_formed`, except that null values are assumed to be deliberate.
    `timestamp_ms` is the broker timestamp.
    """
    return next(_faults(event, timestamp_ms, parameters), None)


def _faults(event: Event, timestamp_ms: int, parameters: Parameters) -> Iterator[Fault]:
    size = len(event.call_id.encode())
    if not 1 <= size <= MAX_CALL_ID_BYTES:
        yield Fault(Reason.MALFORMED, f"call_id has {size} bytes: it must have 1 to {MAX_CALL_ID_BYTES}")
    if event.call_id.startswith("\0"):
        yield Fault(Reason.MALFORMED, "call_id begins with a NUL character")
    if type(event) is ToolCall:
        yield from _faults_of_call(event, timestamp_ms, parameters)
        return
    if event.epoch is not None and event.epoch < 1:
        yield Fault(Reason.MALFORMED, f"epoch is {event.epoch}: it must be a whole number from 1")
    if type(event) is Timeout:
        return
    if not event.execution_id:
        yield Fault(Reason.MALFORMED, "execution_id is empty")
    yield from _oversized("payload", event.payload, parameters)


def _faults_of_call(event: ToolCall, timestamp_ms: int, parameters: Parameters) -> Iterator[Fault]:
    numbers = (
        ("timeout_ms", event.timeout_ms, 1, MAX_TIMEOUT_MS),
        ("max_epochs", event.max_epochs, MIN_MAX_EPOCHS, MAX_MAX_EPOCHS),
    )
    for name, value, lowest, highest in numbers:
        if not lowest <= value <= highest:
            why = f"{name} is {value}: it must be a whole number from {lowest} to {highest}"
            yield Fault(Reason.MALFORMED, why)
    for name, text in (("tool", event.tool), ("runner", event.runner)):
        if not text:
            yield Fault(Reason.MALFORMED, f"{name} is empty")
    yield from _faults_of_labels(event.labels)
    if event.policy is Policy.REPLAY and not event.idempotency_key:
        yield Fault(Reason.MALFORMED, "idempotency_key is empty: the policy REPLAY needs one, which the tool honours")
    yield from _oversized("arguments", event.arguments, parameters)
    age_ms = timestamp_ms - event.occurred_at_ms
    if age_ms > parameters.retention_ms:
        why = f"occurred_at_ms is {age_ms} ms ago: more than retention_ms, which is {parameters.retention_ms}"
        yield Fault(Reason.EXPIRED, why)


def _faults_of_labels(labels: dict[str, str]) -> Iterator[Fault]:
    if len(labels) > MAX_LABELS:
        yield Fault(Reason.MALFORMED, f"there are {len(labels)} labels: at most {MAX_LABELS} may be")
    for name, text in labels.items():
        for what, part, longest in (("name", name, MAX_LABEL_NAME_BYTES), ("value", text, MAX_LABEL_BYTES)):
            size = len(part.encode())
            if size > longest:
                yield Fault(Reason.MALFORMED, f"the {what} of a label has {size} bytes: at most {longest} may be")


def _oversized(name: str, body: bytes | None, parameters: Parameters) -> Iterator[Fault]:
    if body is not None and len(body) > parameters.max_body_bytes:
        why = f"{name} has {len(body)} bytes: more than max_body_bytes, which is {parameters.max_body_bytes}"
        yield Fault(Reason.OVERSIZED, why)

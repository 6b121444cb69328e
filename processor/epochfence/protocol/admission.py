"""Stateless validation of events, before they can affect a call.

The processor calls `check_admission` on every untrusted input record. The first failing check determines the rejection
reason, so their order is part of the protocol. Clients call `find_fault` to get a readable message for the same rules.
"""

from collections.abc import Iterator
from typing import NamedTuple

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
from epochfence.protocol.vocabulary import (
    DEFAULT_RETENTION_MS,
    RULES_VERSION,
    Policy,
    Reason,
)


class Parameters(NamedTuple):
    """Operator-configurable limits. The first two are fixed for a transaction and recorded in each checkpoint."""

    retention_ms: int = DEFAULT_RETENTION_MS
    max_body_bytes: int = 262_144
    rules_version: int = RULES_VERSION
    """Partitions on older rules upgrade to this version. They never downgrade."""


def check_admission(
    event: Event | None, key: bytes | None, is_correct_partition: bool, origin: Input, parameters: Parameters
) -> Reason | None:
    """Return the reason to reject the record, or None to admit it.

    `event` is None if decoding failed. `is_correct_partition` says whether the key hashes to the record's partition.
    """
    if event is None:
        return Reason.UNDECODABLE
    call_id = event.call_id.encode()
    if not is_correct_partition or key is None or key != call_id:
        return Reason.MISROUTED
    if not 1 <= len(call_id) <= MAX_CALL_ID_BYTES or call_id[0] == 0:  # NUL starts the table keys of ledgers
        return Reason.MALFORMED
    return _check_tool_call(event, origin, parameters) if type(event) is ToolCall else None


def _check_tool_call(event: ToolCall, origin: Input, parameters: Parameters) -> Reason | None:
    if not (
        1 <= event.timeout_ms <= MAX_TIMEOUT_MS
        and MIN_MAX_EPOCHS <= event.max_epochs <= MAX_MAX_EPOCHS
        and event.tool
        and event.runner
        and _find_label_fault(event.labels) is None
    ):
        return Reason.MALFORMED
    if event.policy is Policy.REPLAY and not event.idempotency_key:
        return Reason.MALFORMED  # a replay would duplicate the effect
    if event.arguments is not None and len(event.arguments) > parameters.max_body_bytes:
        return Reason.OVERSIZED
    if origin.timestamp_ms - event.occurred_at_ms > parameters.retention_ms:
        # This may be a duplicate of a call that has since expired, which must not be opened again.
        return Reason.EXPIRED
    return None


class EventFault(NamedTuple):
    """A validation error that does not depend on the call's state."""

    reason: Reason
    """MALFORMED, OVERSIZED or EXPIRED."""
    message: str
    """Names the field, its value and the allowed range. Never includes arguments or payloads."""


def find_fault(event: Event, timestamp_ms: int, parameters: Parameters) -> EventFault | None:
    """Return the first fault for which the processor is certain to reject the event, or None.

    Mirrors `check_admission` and `fold.check_well_formed`, except that null values are assumed to be deliberate.
    `timestamp_ms` is the broker timestamp.
    """
    return next(_iter_faults(event, timestamp_ms, parameters), None)


def _iter_faults(event: Event, timestamp_ms: int, parameters: Parameters) -> Iterator[EventFault]:
    size = len(event.call_id.encode())
    if not 1 <= size <= MAX_CALL_ID_BYTES:
        yield EventFault(Reason.MALFORMED, f"call_id has {size} bytes: it must have 1 to {MAX_CALL_ID_BYTES}")
    if event.call_id.startswith("\0"):
        yield EventFault(Reason.MALFORMED, "call_id begins with a NUL character")
    if type(event) is ToolCall:
        yield from _iter_tool_call_faults(event, timestamp_ms, parameters)
        return
    if event.epoch is not None and event.epoch < 1:
        yield EventFault(Reason.MALFORMED, f"epoch is {event.epoch}: it must be a whole number from 1")
    if type(event) is Timeout:
        return
    if not event.execution_id:
        yield EventFault(Reason.MALFORMED, "execution_id is empty")
    yield from _iter_size_faults("payload", event.payload, parameters)


def _iter_tool_call_faults(event: ToolCall, timestamp_ms: int, parameters: Parameters) -> Iterator[EventFault]:
    ranges = (
        ("timeout_ms", event.timeout_ms, 1, MAX_TIMEOUT_MS),
        ("max_epochs", event.max_epochs, MIN_MAX_EPOCHS, MAX_MAX_EPOCHS),
    )
    for name, value, minimum, maximum in ranges:
        if not minimum <= value <= maximum:
            message = f"{name} is {value}: it must be a whole number from {minimum} to {maximum}"
            yield EventFault(Reason.MALFORMED, message)
    for name, text in (("tool", event.tool), ("runner", event.runner)):
        if not text:
            yield EventFault(Reason.MALFORMED, f"{name} is empty")
    if label_fault := _find_label_fault(event.labels):
        yield label_fault
    if event.policy is Policy.REPLAY and not event.idempotency_key:
        message = "idempotency_key is empty: the policy REPLAY needs one, which the tool honours"
        yield EventFault(Reason.MALFORMED, message)
    yield from _iter_size_faults("arguments", event.arguments, parameters)
    age_ms = timestamp_ms - event.occurred_at_ms
    if age_ms > parameters.retention_ms:
        message = f"occurred_at_ms is {age_ms} ms ago: more than retention_ms, which is {parameters.retention_ms}"
        yield EventFault(Reason.EXPIRED, message)


def _find_label_fault(labels: dict[str, str]) -> EventFault | None:
    if len(labels) > MAX_LABELS:
        return EventFault(Reason.MALFORMED, f"there are {len(labels)} labels: at most {MAX_LABELS} may be")
    for name, text in labels.items():
        if (size := len(name.encode())) > MAX_LABEL_NAME_BYTES:
            message = f"the name of a label has {size} bytes: at most {MAX_LABEL_NAME_BYTES} may be"
            return EventFault(Reason.MALFORMED, message)
        if (size := len(text.encode())) > MAX_LABEL_BYTES:
            message = f"the value of a label has {size} bytes: at most {MAX_LABEL_BYTES} may be"
            return EventFault(Reason.MALFORMED, message)
    return None


def _iter_size_faults(name: str, body: bytes | None, parameters: Parameters) -> Iterator[EventFault]:
    if body is not None and len(body) > parameters.max_body_bytes:
        message = f"{name} has {len(body)} bytes: more than max_body_bytes, which is {parameters.max_body_bytes}"
        yield EventFault(Reason.OVERSIZED, message)

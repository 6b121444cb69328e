"""The events that the model checker (explorer.py) tries on its one call, a seat reservation.

They come from well-behaved participants, or from a *hostile* sender that ignores the protocol. An event's first
argument is an arbitrary event_id, and its last two are the sender and the time.
"""

from collections.abc import Iterator
from dataclasses import replace

from epochfence.protocol.events import (
    BY_HAND_EPOCH_PREFIX,
    KEPT_EXECUTION_ID,
    Compensation,
    Event,
    Result,
    Timeout,
    ToolCall,
)
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Cause, Outcome
from epochfence.simulation.world import ExplorationSettings, PendingReply

CALL_ID = "7"
SUCCESS_PAYLOAD = b"seat 12 held"
CONFLICTING_PAYLOAD = b"seat 13 held"
_INCARNATION = 0  # the offset of the event that opened the call
WRONG_INCARNATION = 999_999
_OVERSIZED_PAYLOAD = bytes(256 * 1024 + 1)  # one more than the default max_body_bytes

_SENDER_BY_CAUSE = {
    Cause.DEADLINE: "planner",
    Cause.CANCELLED: "planner",
    Cause.WATCHDOG: "watchdog",
    Cause.OPERATOR: "operator",
}


def build_tool_call(settings: ExplorationSettings, call_id: str = CALL_ID) -> ToolCall:
    return ToolCall(
        event_id="s",
        call_id=call_id,
        tool="reserve",
        arguments=b"seat 12",
        idempotency_key="k" if settings.may_rerun else "",
        timeout_ms=1000,
        policy=settings.policy,
        orphans=settings.orphans,
        max_epochs=settings.epochs,
        runner="gateway",
        source="planner",
        occurred_at_ms=0,
    )


def build_reply_event(call: ToolCall, reply: PendingReply) -> Event:
    epoch, execution_id = reply.epoch, reply.execution_id
    if reply.from_tool:
        payload = SUCCESS_PAYLOAD if reply.outcome is Outcome.SUCCESS else None
        return Result("r", call.call_id, epoch, _INCARNATION, execution_id, reply.outcome, payload, "gateway", 0)
    return Compensation("c", call.call_id, epoch, _INCARNATION, execution_id, reply.outcome, None, "compensator", 0)


def iter_valid_events(call: ToolCall, record: CallRecord | None, settings: ExplorationSettings) -> Iterator[Event]:
    """Yield the events that the planner, the watchdog or an operator may send at any time.

    These are the ToolCall, resent after a crash, and possibly delayed Timeouts for every epoch so far. Operator
    timeouts need their own bound because they bypass `max_epochs`.
    """
    yield call
    if record is None:
        yield _build_timeout(call, 1, Cause.CANCELLED)  # it arrives before its call
        return
    for epoch in range(1, record.live_epoch + 1):
        for cause in (Cause.DEADLINE, Cause.CANCELLED, Cause.WATCHDOG):
            yield _build_timeout(call, epoch, cause)
        if record.live_epoch < settings.epochs + settings.operator_epochs:
            yield _build_timeout(call, epoch, Cause.OPERATOR)
    if settings.operator_keeps and record.may_stand:
        live_epoch = record.live_epoch
        yield Compensation(
            "k", call.call_id, live_epoch, _INCARNATION, KEPT_EXECUTION_ID, Outcome.OK, None, "operator", 0
        )
        if live_epoch < settings.epochs + settings.operator_epochs:
            yield replace(_build_timeout(call, live_epoch, Cause.OPERATOR), event_id=BY_HAND_EPOCH_PREFIX)


def _build_timeout(call: ToolCall, epoch: int, cause: Cause) -> Timeout:
    return Timeout("t", call.call_id, epoch, None, cause, _SENDER_BY_CAUSE[cause], 0)  # for any incarnation


def iter_hostile_events(call: ToolCall, record: CallRecord | None) -> Iterator[Event]:
    """Yield events with arbitrary or missing epochs, wrong incarnations, bad payloads and the wrong reply type."""
    live_epoch = 1 if record is None else record.live_epoch
    if record is not None:
        # Other arguments under the same call_id.
        yield replace(call, arguments=b"seat 13", idempotency_key="j", max_epochs=8, source="hostile")
    for epoch in (None, 0, *range(1, live_epoch + 2)):
        yield Timeout("t", call.call_id, epoch, _INCARNATION, Cause.DEADLINE, "hostile", 0)
        for incarnation in (_INCARNATION, WRONG_INCARNATION):
            for outcome in (Outcome.SUCCESS, Outcome.FAILURE, Outcome.UNKNOWN):
                for payload in (SUCCESS_PAYLOAD, CONFLICTING_PAYLOAD, None, _OVERSIZED_PAYLOAD):
                    yield Result("h", call.call_id, epoch, incarnation, "h", outcome, payload, "hostile", 0)
            for outcome in (Outcome.OK, Outcome.FAILED, Outcome.UNKNOWN):
                yield Compensation("h", call.call_id, epoch, incarnation, "h", outcome, None, "hostile", 0)
    yield Timeout("t", call.call_id, live_epoch, WRONG_INCARNATION, Cause.OPERATOR, "hostile", 0)

"""The events that an operator sends about a call. Each request returns the processor's decision on its event.

The protocol has no special events for operators, so two ordinary ones are reused:

- A `Timeout` ends the call's current attempt (its *epoch*), and starts the next.
- A `Compensation` with the outcome OK closes the call. Its reason says whether the effect was undone or kept.

In each method, `watch` is a subscription to the call's decisions, and `state` is the latest one that the caller has.
"""

from epochfence.clients.connections.interface import Connection, Watch
from epochfence.clients.round_trip import NoSuchCallError, build_state_query, new_id, submit_event
from epochfence.errors import UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.conventions.reason_codes import MAX_DETAIL_CHARS
from epochfence.protocol.conventions.resolutions import format_operator_note
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Compensation, Timeout
from epochfence.protocol.vocabulary import Cause, Outcome, Verdict


class OperatorRequests:
    def __init__(self, connection: Connection, name: str, timeout_ms: int) -> None:
        self._connection = connection
        self._name = name
        self._timeout_ms = timeout_ms

    async def query_state(self, watch: Watch, call_id: str) -> CommittedDecision:
        event = build_state_query(call_id, self._name, self._connection.now_ms())
        response = await submit_event(self._connection, watch, event, self._timeout_ms)
        if response.decision.status is None:
            raise NoSuchCallError(
                f"there is no call {call_id!r}: it was never opened, or it has expired (retention_ms)"
            )
        return response

    async def start_epoch(self, watch: Watch, state: Decision, reason_code: str = "") -> CommittedDecision:
        """Start a new epoch, even if the call has reached its limit on epochs."""
        event = self._build_timeout(state, Cause.OPERATOR, reason_code)
        return await submit_event(self._connection, watch, event, self._timeout_ms)

    async def close_call(self, watch: Watch, state: Decision, reason: str, execution_id: str) -> CommittedDecision:
        assert state.incarnation is not None, "a call that waits for a person has been opened"
        event = Compensation(
            event_id=new_id(reason),
            call_id=state.call_id,
            epoch=state.live_epoch,
            incarnation=state.incarnation,
            execution_id=execution_id,
            outcome=Outcome.OK,
            payload=None,
            source=self._name,
            occurred_at_ms=self._connection.now_ms(),
        )
        return await submit_event(self._connection, watch, event, self._timeout_ms)

    async def escalate(self, state: Decision) -> CommittedDecision:
        """Send the Timeout that the processor's watchdog would send once the undo is overdue."""
        event = self._build_timeout(state, Cause.WATCHDOG)
        with self._connection.watch(state.call_id) as watch:
            return await submit_event(self._connection, watch, event, self._timeout_ms)

    def format_reason(self, reason_code: str, note: str) -> str:
        """Combine the reason code and the signed note, which travel in the event id. Raises UsageError if too long."""
        detail = format_operator_note(self._name, note)
        if len(detail) > MAX_DETAIL_CHARS:
            raise UsageError(
                f"the note is too long: together with your name, the limit is {MAX_DETAIL_CHARS} characters"
            )
        return f"{reason_code}\n{detail}"

    def _build_timeout(self, state: Decision, cause: Cause, reason: str = "") -> Timeout:
        now_ms = self._connection.now_ms()
        return Timeout(new_id(reason), state.call_id, state.live_epoch, state.incarnation, cause, self._name, now_ms)


def has_restarted_undo(decision: Decision) -> bool:
    """Whether the processor granted `start_epoch`: it ended (fenced) the old epoch, and ordered another undo."""
    return decision.verdict is Verdict.FENCE and decision.dispatch is not None

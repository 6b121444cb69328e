"""Closes a call whose tool has answered with an error that proves nothing, and is still no reason to page anybody.

An MCP server answers `send_mail` with "Unexpected end of JSON input". The mail may have gone out. But most such errors
come from a model's typo, and an operator could do nothing about them. So the call gets the outcome "error".

The error aborts the call like any other. In place of an undo, its dispatch is then answered with an OK that leaves any
effect in place. So a reader that does not know the OK's reason code sees a kept call, and never "no effect".
"""

from epochfence.calls.finishing.remote_attempt import PlainError
from epochfence.calls.undoing.guard import UndoGuard
from epochfence.clients.compensator import NoAnswer
from epochfence.clients.round_trip import new_id
from epochfence.protocol.events import Compensation
from epochfence.protocol.vocabulary import Outcome, Verdict
from epochfence.wire.event_ids import ERROR_PREFIX, KEPT_EXECUTION_ID, ReasonCode, parse_event_reason


async def close_if_plain_error(guard: UndoGuard) -> None:
    """Raises NoAnswer if it has closed the call, so that no undo follows."""
    logged = guard.get_call_or_raise_if_obsolete().undo_decision
    if logged is None or logged.decision.verdict is not Verdict.FENCE:
        return
    if parse_event_reason(logged.decision.input.event_id).code != ERROR_PREFIX + PlainError.__name__:
        return
    connection = guard.call_log.connection
    event = Compensation(
        event_id=new_id(ReasonCode.EFFECT_UNKNOWN),
        call_id=guard.dispatch.call_id,
        epoch=guard.dispatch.token.epoch,
        incarnation=guard.dispatch.token.incarnation,
        execution_id=KEPT_EXECUTION_ID,  # the same for all replicas, so that a second OK is no second undo
        outcome=Outcome.OK,
        payload=None,
        source=guard.call_log.source,
        occurred_at_ms=connection.now_ms(),
    )
    await connection.append(event)
    raise NoAnswer

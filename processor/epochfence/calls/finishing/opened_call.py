"""Report the outcome of a call that is retried instead of undone (`in_doubt="finish"`).

A payment's connection breaks. The call stays open during retries and searches of the backend, which end in one of:

    send_success     an attempt returned the result, or a search found it
    send_no_effect   the payment was declined, and no earlier attempt can have worked
    send_unknown     there is no attempt or time left, or the error is permanent

Each appends a `Result` to the event log, where the *processor* accepts or rejects it in a `Decision`.
"""

from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from epochfence.calls import ledgers
from epochfence.calls.attempts.attempt_ledger import AttemptLedger
from epochfence.calls.call_log import CallLog
from epochfence.calls.finishing.rules import RecoveryOptions
from epochfence.calls.large_results import replace_if_oversized
from epochfence.calls.ledgers import StartEntry
from epochfence.calls.ledgers.attempts import AttemptOutcome
from epochfence.calls.tools import Tool
from epochfence.clients.round_trip import new_id, retry, submit_event
from epochfence.conventions.endings import RECOVERED_EXECUTION_ID
from epochfence.errors import TooLargeError
from epochfence.logger import Logger
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Result
from epochfence.protocol.vocabulary import Outcome, Reason
from epochfence.wire.call_names import CallRef
from epochfence.wire.event_ids import ReasonCode, ResultSource, format_recovered_reason

log = Logger()

FIRST_EPOCH = 1
"""The fencing epoch of all attempts. Aborting the call starts the next one."""


@dataclass(frozen=True, slots=True)
class OpenedCall:
    """A handle on a call that has been opened in the log. The call may have closed since."""

    call_log: CallLog
    tool: Tool
    ref: CallRef
    ledger: AttemptLedger  # the call's attempts and outcome, which all processes share through the log
    locks_resources: bool

    @property
    def options(self) -> RecoveryOptions:
        return to_recovery_options(self.tool)

    async def read_start_record(self) -> StartEntry | None:
        """Read the locks and old state that a call with resources stores before it starts. None if it has not yet."""
        if not self.locks_resources:
            return StartEntry({})
        return await self.call_log.ledger(ledgers.tool_start(self.ref)).fetch_newest_entry()

    async def send_success(self, result: bytes, source: ResultSource | None, *, is_resent: bool = False) -> None:
        """Send the tool's result to the log. `source` is None if it arrived on time.

        `is_resent` means that it comes from a retry, made after all earlier attempts proved to have had no effect.
        If the result is too large and the tool has no placeholder for it, the call is undone or escalated.
        """
        reason = "" if source is None else format_recovered_reason(source, is_resent=is_resent)
        result = await replace_if_oversized(self.call_log, self.tool, result)
        try:
            decision = await self._send(Outcome.SUCCESS, result, reason, RECOVERED_EXECUTION_ID)
        except TooLargeError as error:
            log.warning("an answer could not be sent", call_id=self.ref.call_id, why=str(error))
        else:
            if decision.reason is not Reason.OVERSIZED:
                return
        # Store UNKNOWN before the abort, so that nobody retries for a result that cannot be logged.
        attempts = await retry(partial(self.ledger.set_outcome, AttemptOutcome.UNKNOWN))
        if attempts.outcome is not AttemptOutcome.KEPT:  # KEPT: a replica had already kept another attempt's result
            await self.send_unknown(ReasonCode.RESULT_TOO_LARGE)

    async def send_no_effect(self, payload: bytes | None) -> None:
        """Report that the call failed without an effect. An oversized payload is omitted."""
        with suppress(TooLargeError):
            decision = await self._send(Outcome.FAILURE, payload, reason="", execution_id=new_id())
            if decision.reason is not Reason.OVERSIZED:
                return
        await self._send(Outcome.FAILURE, payload=None, reason="", execution_id=new_id())

    async def send_unknown(self, reason: str) -> None:
        """Have the processor abort the call and request its undo.

        Whoever handles that request checks `ledger` first. Unless an outcome there forbids it, a late result is kept.
        """
        await self._send(Outcome.UNKNOWN, payload=None, reason=reason, execution_id=new_id())

    async def _send(self, outcome: Outcome, payload: bytes | None, reason: str, execution_id: str) -> Decision:
        """Send a Result. If the call has been aborted, its epoch is stale and the processor rejects it as late."""
        call_log = self.call_log
        call_id, incarnation = self.ref  # the incarnation distinguishes reuses of an id
        event = Result(
            event_id=new_id(reason),  # the event has no field for a reason, so it travels in the id
            call_id=call_id,
            epoch=FIRST_EPOCH,
            incarnation=incarnation,
            execution_id=execution_id,
            outcome=outcome,
            payload=payload,
            source=call_log.source,
            occurred_at_ms=call_log.connection.now_ms(),
        )
        with call_log.connection.watch(call_id) as watch:
            submit = partial(submit_event, call_log.connection, watch, event, call_log.answer_timeout_ms)
            return (await retry(submit)).decision


def to_recovery_options(tool: Tool) -> RecoveryOptions:
    return RecoveryOptions(
        tool.idempotent, tool.lookup is not None, tool.undo is not None, tool.settle_ms, tool.allows_resend
    )

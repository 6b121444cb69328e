"""Find out and report the outcome of a call whose tool is declared with `in_doubt="finish"`.

If such a call, say a payment, times out, it is completed instead of undone. `LookupRunner` runs the tool's `lookup`,
the user's function that searches the backend for the payment. `OpenedCall` writes the outcome to the event log, where
the *processor* accepts or rejects it in a `Decision`. A tool's `settle_ms` is how long after its timeout a request can
still take effect. Its *resources* are the things that it locks while it runs.
"""

import zlib
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from epochfence.calls.call_log import CallLog
from epochfence.calls.finishing.attempt_ledger import AttemptLedger
from epochfence.calls.finishing.rules import RecoveryInputs, RecoveryOptions
from epochfence.calls.large_results import replace_if_oversized
from epochfence.calls.tools import Effect, Tool
from epochfence.clients.cluster_retries import retry
from epochfence.clients.compensator import NoAnswer
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.round_trip import new_id, submit_event
from epochfence.clients.tool_errors.messages import locate_error
from epochfence.log.interface import TooLargeError
from epochfence.logger import Logger
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.attempts import AttemptOutcome
from epochfence.protocol.conventions.finishing import ResultSource, format_recovered_reason
from epochfence.protocol.conventions.ledgers import CallRef, StartEntry
from epochfence.protocol.conventions.reason_codes import ReasonCode
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Result
from epochfence.protocol.vocabulary import Outcome, Reason
from epochfence.system.asyncio_compat import timeout
from epochfence.system.backoff import backoff_delay

log = Logger()

FIRST_EPOCH = 1
"""The fencing epoch of all attempts. Aborting the call starts the next one."""

_INITIAL_BACKOFF_MS = 100
_MAX_BACKOFF_MS = 5_000
_MIN_LOOKUPS = 10
"""The backoff is capped so that this many lookups fit into `timeout_ms + settle_ms`."""
_MIN_LOOKUP_TIMEOUT_MS = 30_000
_SUCCESS_EXECUTION_ID = "finishing"
"""Shared by all successes, so that the processor treats a second result as a duplicate and dispatches no undo."""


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

    async def send_success(
        self, result: bytes, source: ResultSource | None, *, were_earlier_requests_lost: bool = False
    ) -> None:
        """Send the tool's result to the log. `source` is None if it arrived on time.

        If the result is too large and the tool has no placeholder for it, the call is undone or escalated.
        """
        reason = "" if source is None else format_recovered_reason(source, is_resent=were_earlier_requests_lost)
        result = await replace_if_oversized(self.call_log, self.tool, result)
        try:
            decision = await self._send(Outcome.SUCCESS, result, reason, _SUCCESS_EXECUTION_ID)
        except TooLargeError as error:
            log.warning("an answer could not be sent", call_id=self.ref.call_id, why=str(error))
        else:
            if decision.reason is not Reason.OVERSIZED:
                return
        await self._abort_as_unknown(ReasonCode.RESULT_TOO_LARGE)

    async def send_no_effect(self, payload: bytes | None) -> None:
        """Report that the call failed without an effect. An oversized payload is omitted."""
        with suppress(TooLargeError):
            decision = await self._send(Outcome.FAILURE, payload, reason="", execution_id=new_id())
            if decision.reason is not Reason.OVERSIZED:
                return
        await self._send(Outcome.FAILURE, payload=None, reason="", execution_id=new_id())

    async def send_unknown(self, reason: str) -> None:
        """Report that the outcome is unknown. The processor then aborts the call and requests its undo."""
        await self._send(Outcome.UNKNOWN, payload=None, reason=reason, execution_id=new_id())

    async def _abort_as_unknown(self, reason: str) -> None:
        """Leave the call to be undone or escalated to an operator, unless a late result was accepted first (KEPT)."""
        attempts = await retry(partial(self.ledger.set_outcome, AttemptOutcome.UNKNOWN))
        if attempts.outcome is not AttemptOutcome.KEPT:
            await self.send_unknown(reason)

    async def _send(self, outcome: Outcome, payload: bytes | None, reason: str, execution_id: str) -> Decision:
        """Send a Result. If the call has been aborted, its epoch is stale and the processor rejects it as late."""
        call_log = self.call_log
        call_id, incarnation = self.ref  # the incarnation distinguishes reuses of an id
        now_ms = call_log.connection.now_ms()
        event = Result(
            event_id=new_id(reason),  # the event has no field for a reason, so it travels in the id
            call_id=call_id,
            epoch=FIRST_EPOCH,
            incarnation=incarnation,
            execution_id=execution_id,
            outcome=outcome,
            payload=payload,
            source=call_log.source,
            occurred_at_ms=now_ms,
        )
        with call_log.connection.watch(call_id) as watch:
            submit = partial(submit_event, call_log.connection, watch, event, call_log.answer_timeout_ms)
            return (await retry(submit)).decision


def to_recovery_options(tool: Tool) -> RecoveryOptions:
    return RecoveryOptions(tool.idempotent, tool.lookup is not None, tool.undo is not None, tool.settle_ms)


def compute_backoff_ms(tool: Tool, retry_count: int) -> int:
    max_backoff_ms = min((tool.timeout_ms + tool.settle_ms) // _MIN_LOOKUPS, _MAX_BACKOFF_MS)
    return backoff_delay(retry_count, _INITIAL_BACKOFF_MS, max(max_backoff_ms, _INITIAL_BACKOFF_MS))


def retry_delay_ms(call: OpenedCall, request_count: int, retry_after_ms: int | None) -> int:
    """Jitter comes from the call's id, to spread out calls that fail together and keep seeded tests deterministic."""
    backoff_ms = compute_backoff_ms(call.tool, request_count)
    jitter_ms = zlib.crc32(f"{call.ref} {request_count}".encode()) % (backoff_ms // 2)
    return max(backoff_ms - jitter_ms, (retry_after_ms or 0) + jitter_ms)


class LookupRunner:
    """Runs a call's `lookup` and tracks its timing for the retry rules."""

    def __init__(self, call_log: CallLog, tool: Tool) -> None:
        self._call_log = call_log
        self._tool = tool
        self._count = 0
        self._next_lookup_ms = 0
        self._last_lookup_ms = 0
        self._last_empty_lookup_ms = 0

    def schedule_at(self, at_ms: int) -> None:
        self._next_lookup_ms = at_ms
        self._count = 0

    def with_lookup_times(self, inputs: RecoveryInputs) -> RecoveryInputs:
        return replace(
            inputs,
            next_lookup_ms=self._next_lookup_ms,
            last_lookup_ms=self._last_lookup_ms,
            last_empty_lookup_ms=self._last_empty_lookup_ms,
        )

    async def run(self, effect: Effect, attempt_count: int) -> bytes | None:
        """Return the call's result, or None if the backend shows no effect. Errors from `lookup` propagate.

        `effect` describes what to search for. NoEffect means that the backend refused a request. It becomes None if an
        idempotent tool was retried, as an earlier attempt may have succeeded. Other tools rule that out before a retry.
        """
        assert self._tool.lookup is not None
        self._last_lookup_ms = self._call_log.now_ms()
        try:
            async with timeout(max(self._tool.timeout_ms, _MIN_LOOKUP_TIMEOUT_MS) / 1000):
                result = await self._tool.lookup(effect)
        except NoEffect:
            if attempt_count == 1 or not self._tool.idempotent:
                raise
            result = None
        except NoAnswer:  # the lookup is no longer needed, which is not a failure
            raise
        except Exception as error:
            location = locate_error(error)
            log.warning("a lookup has failed", call_id=effect.call_id, error=type(error).__name__, **location)
            raise
        finally:
            self._next_lookup_ms = self._call_log.now_ms() + compute_backoff_ms(self._tool, self._count)
            self._count += 1
        if result is None:
            self._last_empty_lookup_ms = self._last_lookup_ms
        return result

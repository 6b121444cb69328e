"""Log and backend operations on an `in_doubt="finish"` call, shared by `RetryLoop` and `Reconciler`.

`OpenedCall` sends the call's Result events. `LookupRunner` runs the tool's `lookup`, the user's function that searches
the backend for the call's effect.
"""

import zlib
from dataclasses import dataclass, replace
from functools import partial

from epochfence.calls.call_log import CallLog
from epochfence.calls.finishing.rules import Doubt, FinishOptions
from epochfence.calls.finishing.tries_ledger import TriesLedger
from epochfence.calls.large_answers import fitted_answer
from epochfence.calls.tools import Effect, Tool
from epochfence.clients.cluster_retries import retry
from epochfence.clients.compensator import NoAnswer
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.round_trip import ask, new_id
from epochfence.clients.tool_errors.messages import locate_error
from epochfence.log.interface import TooLargeError
from epochfence.logger import Log
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.finishing import FinishedBy, finished_why
from epochfence.protocol.conventions.ledgers import CallRef, StartEntry
from epochfence.protocol.conventions.remarks import Why
from epochfence.protocol.conventions.tries import Ending
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Result
from epochfence.protocol.vocabulary import Outcome, Reason
from epochfence.system.asyncio_compat import timeout
from epochfence.system.backoff import backoff

log = Log()

_FIRST_PAUSE_MS = 100
_LONGEST_PAUSE_MS = 5_000
_LOOKS_IN_A_DOUBT = 10
"""The backoff is capped so that this many lookups fit into `timeout + settle`."""
_SHORTEST_LOOKUP_MS = 30_000
_ANSWERS = "finishing"
"""Shared by all successes, so that the processor treats a second result as a duplicate and dispatches no undo."""


@dataclass(frozen=True, slots=True)
class OpenedCall:
    """A handle on a call that has been opened in the log. The call may have closed since."""

    calls: CallLog
    tool: Tool
    ref: CallRef
    ledger: TriesLedger
    has_resources: bool

    @property
    def options(self) -> FinishOptions:
        return finish_options(self.tool)

    async def read_start(self) -> StartEntry | None:
        """Read the call's resource claims and saved state. Return None if it has resources but has not started."""
        if not self.has_resources:
            return StartEntry({})
        return await self.calls.ledger(ledgers.start(self.ref)).read_newest()

    async def send_answer(self, answer: bytes, by: FinishedBy | None, *, is_resent: bool = False) -> None:
        """Send the tool's result to the log. `finished_by` is None if it arrived on time.

        If the result is too large and the tool has no placeholder for it, forward recovery is abandoned.
        """
        why = "" if by is None else finished_why(by, is_resent=is_resent)
        answer = await fitted_answer(self.calls, self.tool, answer)
        try:
            decision = await self._send(Outcome.SUCCESS, answer, why, _ANSWERS)
        except TooLargeError as error:
            log.warning("an answer could not be sent", call_id=self.ref.call_id, why=str(error))
        else:
            if decision.reason is not Reason.OVERSIZED:
                return
        await self.drop(Why.SIZE)

    async def send_refusal(self, payload: bytes | None) -> None:
        """Report that the call failed without an effect. An oversized payload is omitted."""
        try:
            decision = await self._send(Outcome.FAILURE, payload, "", new_id())
        except TooLargeError:
            pass
        else:
            if decision.reason is not Reason.OVERSIZED:
                return
        await self._send(Outcome.FAILURE, None, "", new_id())

    async def send_unknown(self, why: str) -> None:
        """Report that the outcome is unknown. This fences the call, which dispatches its compensation."""
        await self._send(Outcome.UNKNOWN, None, why, new_id())

    async def drop(self, why: str) -> None:
        """Stop forward recovery, so that the call is undone or escalated."""
        tries = await retry(partial(self.ledger.end, Ending.DROPPED))
        if tries.ending is not Ending.KEPT:
            await self.send_unknown(why)

    async def _send(self, outcome: Outcome, payload: bytes | None, why: str, execution_id: str) -> Decision:
        """Send a Result event. All attempts use epoch 1, so a result commits only while the call is not yet fenced."""
        calls = self.calls
        call_id, incarnation = self.ref
        now_ms = calls.connection.now_ms()
        result = Result(new_id(why), call_id, 1, incarnation, execution_id, outcome, payload, calls.source, now_ms)
        with calls.connection.watch(call_id) as watch:
            found = await retry(partial(ask, calls.connection, watch, result, calls.answer_timeout_ms))
        return found.decision


def finish_options(tool: Tool) -> FinishOptions:
    return FinishOptions(tool.idempotent, tool.lookup is not None, tool.undo is not None, tool.settle_ms)


def pause_ms(tool: Tool, earlier_pauses: int) -> int:
    """Return the exponential backoff before the next lookup or attempt."""
    longest_ms = min((tool.timeout_ms + tool.settle_ms) // _LOOKS_IN_A_DOUBT, _LONGEST_PAUSE_MS)
    return backoff(earlier_pauses, _FIRST_PAUSE_MS, max(longest_ms, _FIRST_PAUSE_MS))


def retry_delay_ms(call: OpenedCall, requests: int, retry_after_ms: int | None) -> int:
    """Return the longer of the backoff and `Retry-After`, with jitter.

    The jitter is derived from the call's id, which spreads out calls that fail together and keeps seeded tests
    deterministic.
    """
    backoff_ms = pause_ms(call.tool, requests)
    jitter_ms = zlib.crc32(f"{call.ref} {requests}".encode()) % (backoff_ms // 2)
    return max(backoff_ms - jitter_ms, (retry_after_ms or 0) + jitter_ms)


class Lookups:
    """Runs a call's `lookup` and tracks its timing for `rules.next_step`."""

    def __init__(self, calls: CallLog, tool: Tool) -> None:
        self._calls = calls
        self._tool = tool
        self._count = 0
        self._next_ms = 0
        self._asked_ms = 0
        self._found_nothing_ms = 0

    def begin_at(self, at_ms: int) -> None:
        """Schedule the next lookup and reset the backoff."""
        self._next_ms = at_ms
        self._count = 0

    def added_to(self, doubt: Doubt) -> Doubt:
        return replace(
            doubt, look_at_ms=self._next_ms, asked_ms=self._asked_ms, found_nothing_ms=self._found_nothing_ms
        )

    async def ask(self, effect: Effect, tries_begun: int) -> bytes | None:
        """Return the call's result, or None if the backend shows no effect. Errors from `lookup` propagate.

        NoEffect propagates only if it is conclusive: a refused retry says nothing about earlier attempts.
        """
        assert self._tool.lookup is not None
        self._asked_ms = self._calls.now_ms()
        try:
            async with timeout(max(self._tool.timeout_ms, _SHORTEST_LOOKUP_MS) / 1000):
                answer = await self._tool.lookup(effect)
        except NoEffect:
            if tries_begun == 1 or not self._tool.idempotent:
                raise
            answer = None
        except NoAnswer:
            raise
        except Exception as error:
            log.warning(
                "a lookup has failed", call_id=effect.call_id, error=type(error).__name__, **locate_error(error)
            )
            raise
        finally:
            self._next_ms = self._calls.now_ms() + pause_ms(self._tool, self._count)
            self._count += 1
        if answer is None:
            self._found_nothing_ms = self._asked_ms
        return answer

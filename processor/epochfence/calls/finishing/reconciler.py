"""The compensation of a finishing call that is fenced. Any replica runs it, and it never starts the tool.

It follows `rules.next_step` until the ledger has an ending. An answer closes the call as kept. After any other ending
the usual undo goes on. So no undo runs for a call that may still be kept.
"""

import math
from dataclasses import replace
from functools import partial
from typing import NoReturn

from epochfence.calls.finishing import rules
from epochfence.calls.finishing.opened_call import Lookups, OpenedCall
from epochfence.calls.finishing.rules import Doubt, NextAction
from epochfence.calls.finishing.tries_ledger import Reading
from epochfence.calls.open_calls import OpenCalls, UnfinishedCall
from epochfence.calls.recovery import CallRecovery
from epochfence.calls.tools import Effect, PersonNeeded, UndoFailedError
from epochfence.clients.compensator import CompensationRun, NoAnswer
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.round_trip import new_id
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.closings import KEPT_EXECUTION_ID
from epochfence.protocol.conventions.finishing import FinishedBy, kept_why
from epochfence.protocol.conventions.remarks import Why
from epochfence.protocol.conventions.tries import Ending, Tries
from epochfence.protocol.events import Compensation
from epochfence.protocol.vocabulary import Outcome, Status

_ENDINGS = {NextAction.KEEP: Ending.KEPT, NextAction.CLOSE: Ending.ABSENT, NextAction.UNDO: Ending.DROPPED}


class Reconciler:
    """One try of the compensation `run`. `lineage` names the ledger of the call's inner calls."""

    def __init__(
        self, recovery: CallRecovery, unfinished: OpenCalls, call: OpenedCall, run: CompensationRun, lineage: str
    ) -> None:
        self._recovery = recovery
        self._unfinished = unfinished
        self._call = call
        self._calls = call.calls
        self._run = run
        self._inner_calls = call.calls.ledger(ledgers.inner(lineage))
        self._lookups = Lookups(call.calls, call.tool)

    async def keep_or_let_undo(self, effect: Effect) -> Tries:
        """Return the final state of the tries if the call is not kept. `effect` is for `lookup`.

        Raises NoAnswer after it has kept the call, PersonNeeded, and UndoFailedError for a `lookup` that fails.
        """
        while True:
            was_running = self._unfinished.is_tool_running(self._run.call_id)
            reading = await self._call.ledger.read()
            if reading.tries.ending is Ending.KEPT:
                await self._close_as_kept(reading.tries)
            if reading.tries.ending is not None:
                return reading.tries
            start = await self._call.read_start()
            inner = await self._inner_calls.head()
            unfinished = self._recovery.live(self._run)
            if was_running != self._unfinished.is_tool_running(self._run.call_id):
                continue  # the reading may lack the end of that try
            has_inner_calls = inner is not None and inner.count > 0
            has_lost_inner_calls = inner is not None and inner.count > 0 and inner.closed  # by an older replica
            if _is_unwanted(unfinished) or has_lost_inner_calls:
                await self._call.ledger.end(Ending.TAKEN_BACK)
                continue
            doubt = Doubt(
                reading.tries,
                self._calls.now_ms(),
                has_answer=self._run.evidence is not None,
                runs_here=was_running,
                has_started=start is not None,
                has_inner_calls=has_inner_calls,
            )
            with_before = effect if start is None else replace(effect, before=start.before)
            await self._take_step(self._lookups.added_to(doubt), reading, with_before)

    async def _take_step(self, doubt: Doubt, reading: Reading, effect: Effect) -> None:
        """Do what the rules say next: wait, ask `lookup`, escalate, or record how the finishing has ended."""
        action, until_ms = rules.next_step(self._call.options, doubt)
        quiet_ms = rules.quiet_ms(doubt.tries, self._call.tool.settle_ms)
        if action is NextAction.WAIT:
            await self._recovery.pause(self._run, math.inf if until_ms is None else until_ms, quiet_ms)
        elif action is NextAction.LOOK:
            await self._look(effect, reading, is_last=doubt.now_ms >= quiet_ms)
        elif action is NextAction.ASK_A_PERSON:
            raise PersonNeeded(Why.NO_UNDO.value)
        else:
            released = self._recovery.live(self._run).released
            assert released is not None, "a compensation has its decision"
            answer_seq = None
            if action is NextAction.KEEP:
                answer_seq = released.decision.seq
            await self._call.ledger.replace(reading, rules.end(reading.tries, _ENDINGS[action], answer_seq))

    async def _look(self, effect: Effect, reading: Reading, *, is_last: bool) -> None:
        """An answer begins a new epoch, whose compensation has the answer as its evidence."""
        try:
            answer = await self._lookups.ask(effect, reading.tries.begun)
        except NoEffect:
            await self._call.ledger.change(partial(rules.refuse, number=reading.tries.begun))
        except NoAnswer:
            raise
        except Exception as error:
            if is_last and isinstance(error, PersonNeeded):
                raise
            if is_last:
                raise UndoFailedError(error) from None
        else:
            if answer is not None:
                await self._call.send_answer(answer, FinishedBy.LOOKUP)

    async def _close_as_kept(self, tries: Tries) -> NoReturn:
        """Every replica sends the same execution_id, so a second OK is a plain duplicate."""
        assert tries.answer_seq is not None, "a kept call has an answer"
        connection = self._calls.connection
        incarnation, epoch = self._run.token
        event_id = new_id(kept_why(tries.answer_seq))
        answer = KEPT_EXECUTION_ID, Outcome.OK, None
        sender = self._calls.source, connection.now_ms()
        await connection.append(Compensation(event_id, self._run.call_id, epoch, incarnation, *answer, *sender))
        raise NoAnswer


def _is_unwanted(call: UnfinishedCall) -> bool:
    """Whether the call was cancelled, or was closed before this compensation. A caller may rely on its absence then."""
    is_closed = call.released is not None and call.released.decision.status is Status.COMMITTED
    return call.is_cancelled or is_closed

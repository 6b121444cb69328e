"""Decides whether a fenced (timed-out or failed) `in_doubt="finish"` call is kept or undone.

This is the first step of the call's compensation. Any replica can run it, and it never starts the tool. It follows
`rules.next_step` until the attempt ledger has a final outcome. If a result arrives late, or the tool's `lookup` finds
one, the call is closed as *kept*. Only after any other outcome does the normal undo proceed.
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
    """Reconciles a call for one attempt of the compensation `run`. `lineage` identifies its nested-call ledger."""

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
        """Return the final attempt state if the call is not kept. `effect` is passed to `lookup`.

        Raises NoAnswer after keeping the call, so that the compensator sends nothing more. Raises PersonNeeded to
        escalate, and UndoFailedError if the final lookup fails.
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
                # A local attempt started or finished during the reads, so the snapshot may be stale.
                continue
            has_inner_calls = inner is not None and inner.count > 0
            # A closed ledger means that a replica of an older release has started to undo the nested calls.
            has_lost_inner_calls = inner is not None and inner.count > 0 and inner.closed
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
        """Wait, run a lookup, escalate, or record the final outcome, as the rules decide."""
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
        """Run `lookup` and send any result. That starts a new epoch, whose compensation gets it as `evidence`."""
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
        """Send the compensation's OK. All replicas use one execution_id, so a second OK is a harmless duplicate."""
        assert tries.answer_seq is not None, "a kept call has an answer"
        connection = self._calls.connection
        incarnation, epoch = self._run.token
        event_id = new_id(kept_why(tries.answer_seq))
        answer = KEPT_EXECUTION_ID, Outcome.OK, None
        sender = self._calls.source, connection.now_ms()
        await connection.append(Compensation(event_id, self._run.call_id, epoch, incarnation, *answer, *sender))
        raise NoAnswer


def _is_unwanted(call: UnfinishedCall) -> bool:
    """Such a call must not be kept, because a caller may already rely on it having no effect."""
    is_closed = call.released is not None and call.released.decision.status is Status.COMMITTED
    return call.is_cancelled or is_closed

"""The undo of one call, from its compensation's dispatch to the OK.

1. Close the call's ledgers. From then on its tool cannot start, and neither can an inner call.
2. Take back its inner calls, newest first.
3. Run the tool's undo. If the tool has not answered, a request may still land. Then the compensation stays open, and
   the undo runs again when the call has settled. A late answer begins a new epoch, and its undo is the last one.

One process at a time runs the tool's undo. Otherwise a slow one could remove the effect of the next call.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import IntEnum
from functools import partial

from epochfence.calls.call_log import KEEP_WHILE_UNDONE_MS, ROLLBACK, TRANSACTION, CallLog, kind_of
from epochfence.calls.caretaker import Caretaker
from epochfence.calls.identity import raise_newest_run
from epochfence.calls.labels import CLAIMS, KEY, KEY_RUN, LINEAGE, of_user
from epochfence.calls.resources import Resources
from epochfence.calls.runs import Happened, Phase
from epochfence.calls.taking_back import Rollbacks, TakingBack, WhyNotUndone
from epochfence.calls.tools import CannotUndoNow, Effect, PersonNeeded, Tool
from epochfence.calls.unfinished import Unfinished, UnfinishedCall, target_of
from epochfence.clients import spans
from epochfence.clients.call_state import HOLD_MAX_MS
from epochfence.clients.compensator import CompensationRun, NoAnswer, NotCompensated
from epochfence.clients.handlers import NoEffect
from epochfence.clients.outcomes import Escalated
from epochfence.clients.round_trip import again_and_again, pauses_s
from epochfence.clients.token import FenceToken
from epochfence.errors import LogError
from epochfence.logger import Log
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef, Position, UndoTurn
from epochfence.stories.relations import is_undo
from epochfence.stories.remarks import NO_UNDO
from epochfence.system.asyncio_compat import timeout

log = Log()

_OTHERS_OK_MS = 3_000
"""Time for the OK of the process that has run the last undo. A second OK would be reported as a broken promise."""
_WORTH_A_STAGE_MS = 5_000
_ASK_AGAIN_MS = 1_000
_SHORTEST_TRY_MS = 120_000
_FUNCTIONS_AT_ONCE = 64


class Stage(IntEnum):
    """The runs of an undo for a tool without an answer. With an answer there is only the last."""

    AT_ONCE = 1
    SETTLED = 2
    """`settle` after the tool has ended, if the last is much later."""
    LAST = 3
    """`settle` after the deadline."""


@dataclass(slots=True)
class _Case:
    """A try to undo an effect. `run` is the compensation: that of the effect's own call, or of its undo call."""

    run: CompensationRun
    tool: Tool
    effect: Effect
    incarnation: int
    labels: dict[str, str]
    occurred_ms: int
    may_have_inner_calls: bool = True
    claims: Mapping[str, Position] | None = None
    has_tried_turn: bool = False
    has_run_last: bool = False
    doubt_until_ms: int = 0
    last_turn: asyncio.Task[None] | None = None
    """Writes the end of the last turn. The OK does not wait for this, because the OK also ends the undo."""

    @property
    def undone(self) -> CallRef:
        return CallRef(self.effect.call_id, self.incarnation)

    @property
    def compensated(self) -> CallRef:
        return CallRef(self.run.call_id, self.run.token.incarnation)


class _UndoFailedError(Exception):
    """Carries an error of the tool's undo past the retries that are meant for the log."""


class Undoing:
    """See the module. `undo` is the compensator's function."""

    def __init__(
        self,
        calls: CallLog,
        tools: dict[str, Tool],
        unfinished: Unfinished,
        caretaker: Caretaker,
        resources: Resources,
        taking_back: TakingBack,
        rollbacks: Rollbacks,
    ) -> None:
        self._calls, self._tools, self._unfinished, self._caretaker = calls, tools, unfinished, caretaker
        self._resources, self._taking_back, self._rollbacks = resources, taking_back, rollbacks
        self._functions = asyncio.Semaphore(_FUNCTIONS_AT_ONCE)

    async def undo(self, run: CompensationRun) -> None:
        """Return when the call's effect is absent. Raises the error of the tool's undo, PersonNeeded and NoAnswer."""
        try:
            await again_and_again(lambda: self._undo(run))
        except _UndoFailedError as failed:
            raise failed.args[0] from None
        except PersonNeeded as error:
            call = self._caretaker.live(run)
            if error.reason != NO_UNDO:
                compensated = CallRef(run.call_id, run.token.incarnation)
                await again_and_again(partial(self._calls.record_refusal, compensated, run.token.epoch, error.reason))
            call.is_refused = True
            raise

    async def _undo(self, run: CompensationRun) -> None:
        if (
            self._caretaker.live(run).is_escalated
            and await self._calls.refusal(Escalated(run.call_id, *run.token)) is not None
        ):
            self._caretaker.leave_to_a_person(run)
        if (ours := self._unfinished.runs.get(run.call_id)) is not None:
            ours.meets(Happened.GIVEN_UP)
        case = await self._case_of(run)
        kind, why_not = kind_of(case.effect.call_id), None
        has_started = await self._close_start(case) and (ours is None or ours.phase is not Phase.NOT_STARTED)
        if kind == ROLLBACK:
            await self._rollbacks.compensate(run.call_id, run.arguments)
        elif case.may_have_inner_calls and (has_started or LINEAGE in case.labels):
            why_not = await self._take_back_inner_calls(case, [] if ours is None else ours.inner)
        if has_started and kind not in (ROLLBACK, TRANSACTION):
            await self._remove_effect(case)
        if why_not is not None:
            if case.last_turn is not None:
                await asyncio.shield(case.last_turn)  # the refusal is the next entry of the same ledger
            raise why_not
        await self._finish(case)

    async def _case_of(self, run: CompensationRun) -> _Case:
        labels, occurred_ms = await self._opening(run.call_id, run.token.incarnation)
        shown, may_have_inner_calls = run, True
        if is_undo(run.call_id):
            success = await self._taking_back.success_undone_by(CallRef(run.call_id, run.token.incarnation))
            if success is None:
                raise PersonNeeded(WhyNotUndone.FORGOTTEN.value)
            state, call, may_have_inner_calls = success
            labels, occurred_ms = call.labels, call.occurred_at_ms
            # A fence guard compares the tokens of one call_id. The undo's token must be above that of the success.
            token = FenceToken(state.incarnation, state.epoch + run.token.epoch)
            shown = replace(run, call_id=state.call_id, token=token, evidence=state.payload)
        key, arguments = run.call_idempotency_key, run.arguments or b""
        effect = Effect(shown.call_id, arguments, key, shown.evidence, None, of_user(labels), True, shown)
        return _Case(
            run, self._tools[run.tool], effect, shown.token.incarnation, labels, occurred_ms, may_have_inner_calls
        )

    async def _opening(self, call_id: str, incarnation: int) -> tuple[dict[str, str], int]:
        """The labels and the time of a call. The log may have deleted a very old ToolCall."""
        if call_id.startswith("undo/"):
            return {}, 0
        try:
            call = await self._calls.tool_call(call_id, incarnation)
        except LogError:
            return {}, 0
        return call.labels, call.occurred_at_ms

    def _may_be_forgotten(self, case: _Case) -> bool:
        """Whether a ledger of the call can have been forgotten. Then an empty one proves nothing."""
        return self._calls.now_ms() - case.occurred_ms > self._calls.surely_remembered_ms + case.tool.quiet_ms

    async def _close_start(self, case: _Case) -> bool:
        """Whether the tool may have started."""
        if CLAIMS not in case.labels:
            return True
        starts = self._calls.ledger(ledgers.start(case.undone))
        start = await starts.newest(await starts.close(keep_ms=KEEP_WHILE_UNDONE_MS))
        if start is None:
            if case.effect.answer is not None or self._may_be_forgotten(case):
                raise PersonNeeded("the log has forgotten the state before the call")
            return False
        case.claims = start.entry.claims
        case.effect = replace(case.effect, before=start.entry.before)
        return True

    async def _take_back_inner_calls(self, case: _Case, known_here: list[str]) -> PersonNeeded | None:
        """Returns the refusal if an inner call still has its effect."""
        lineage, call = case.labels.get(LINEAGE, str(case.undone)), self._unfinished.calls.get(case.run.call_id)
        # The first try may have removed the reason of a refusal. More tries would only repeat the alarms.
        asks_again = call is None or not call.is_refused or call.failures <= 1
        inner = await self._taking_back.inner_calls(lineage, known_here, asks_again=asks_again)
        if inner.is_empty and kind_of(case.effect.call_id) == TRANSACTION and self._may_be_forgotten(case):
            return PersonNeeded("the log has forgotten its calls")
        return inner.refusal

    async def _finish(self, case: _Case) -> None:
        """Wait for what is left before the OK, and let one process send it."""
        await self._in_turn(case, Stage.LAST, None)
        while case.claims and self._calls.now_ms() < case.doubt_until_ms:
            await self._caretaker.pause(case.run, case.doubt_until_ms)  # a failed try of the undo may still land
        if KEY in case.labels:
            await raise_newest_run(self._calls, case.labels[KEY], int(case.labels[KEY_RUN]) + 1)
        until_ms = self._calls.now_ms() + (0 if case.has_run_last else _OTHERS_OK_MS)
        while self._calls.now_ms() < until_ms:
            await self._caretaker.pause(case.run, until_ms)
        self._caretaker.live(case.run)

    # ---- the tool's own effect --------------------------------------------------------------------------------------

    async def _remove_effect(self, case: _Case) -> None:
        run, tool, reached = case.run, case.tool, 0
        while not (call := self._caretaker.live(run)).had_no_effect or case.effect.answer is not None:
            ours = self._unfinished.runs.get(run.call_id)
            if ours is not None and ours.phase is Phase.NO_EFFECT and not tool.idempotent:
                return
            if tool.undo is None and (tool.lookup is None or case.effect.answer is not None):
                raise PersonNeeded(NO_UNDO)
            if not case.claims and not is_undo(run.call_id):
                for later in await self._equal_calls_since(case):
                    if await self._calls.has_effect(later) is not False:
                        raise PersonNeeded(
                            f"an equal call was made since ({later}), and the undo could remove its effect"
                        )
            times, now_ms = _due_times(case, call), self._calls.now_ms()
            times = {stage: at_ms and at_ms + self._caretaker.head_start_ms(call) for stage, at_ms in times.items()}
            due = max((stage for stage, at_ms in times.items() if at_ms <= now_ms), default=None)
            if due is not None and due > reached:
                if await self._has_run_stage(case, due):
                    reached = due
                else:
                    await self._caretaker.pause(run, now_ms + _ASK_AGAIN_MS, math.inf)
            elif reached == Stage.LAST:
                return
            else:
                next_ms = min((at_ms for at_ms in times.values() if at_ms > now_ms), default=now_ms)
                await self._caretaker.pause(run, next_ms, times[Stage.LAST])

    async def _equal_calls_since(self, case: _Case) -> list[str]:
        """Only a late answer gives a compensation a second key. An equal call may have come before that answer."""
        run, target = case.run, target_of(case.tool, case.run.arguments)
        since = []
        if target is not None and not run.idempotency_key.endswith(":compensate"):
            since = self._unfinished.equal_calls_since(run.call_id, target, case.occurred_ms)
            equal_calls = self._calls.ledger(ledgers.equal(*target))
            async for equal in equal_calls.newest_first(await equal_calls.head()):
                if equal.at_ms < case.occurred_ms or equal.entry.call_id == run.call_id:
                    break
                since.append(equal.entry.call_id)
            self._caretaker.live(run)
        return since

    async def _has_run_stage(self, case: _Case, stage: Stage) -> bool:
        """False if the undo must wait. See `Tool.can_undo`."""
        with suppress(CannotUndoNow):
            if case.tool.can_undo is None or await case.tool.can_undo(case.effect, case.run.call_id):
                await self._run_stage(case, stage)
                return True
        return False

    async def _run_stage(self, case: _Case, stage: Stage) -> None:
        tool, effect = case.tool, replace(case.effect, is_last=stage is Stage.LAST)

        async def undo() -> None:
            found = effect.answer
            if found is None and tool.lookup is not None:
                try:
                    found = await tool.lookup(effect)
                except NoEffect:
                    return
                except Exception:
                    if tool.undo is None:  # an undo can do without the answer
                        raise
            if tool.undo is not None:
                with suppress(*(() if effect.is_last else (PersonNeeded,))):
                    await tool.undo(replace(effect, answer=found))
            elif found is not None:
                raise PersonNeeded(NO_UNDO)

        await self._in_turn(case, stage, undo)

    async def _in_turn(self, case: _Case, stage: Stage, work: Callable[[], Awaitable[None]] | None) -> None:
        """Do a stage, unless a process has done it. A turn without a reported end lasts while it can land."""
        if case.has_run_last:
            return
        key, pauses, lease_ms = case.run.idempotency_key, pauses_s(), case.tool.timeout_ms + case.tool.settle_ms
        turns = self._calls.ledger(ledgers.undos(case.compensated))
        while True:
            # Most undos have one turn. So the first try expects an empty ledger, and does not read it.
            call = self._caretaker.live(case.run)
            is_first = not case.has_tried_turn and case.run.attempt == 1 and not case.claims
            head = None if is_first else await turns.head()
            case.has_tried_turn = True
            newest = await turns.newest(head)
            last = call.turn if newest is None else newest.entry
            case.doubt_until_ms = last.doubt_until_ms
            turn = UndoTurn(key, last.done if last.key == key else 0, last.doubt_until_ms)
            if turn.done >= stage:
                return
            if self._calls.now_ms() < last.runs_until_ms:
                await self._caretaker.pause(case.run, self._calls.now_ms() + next(pauses) * 1000, last.runs_until_ms)
                continue
            if work is not None and case.claims:
                await self._resources.claim_again(case.compensated, case.undone, case.claims, case.tool.quiet_ms)
            async with self._functions:
                until_ms, count = self._calls.now_ms() + lease_ms, 0 if head is None else head.count
                taken = replace(turn, done=stage) if work is None else replace(turn, runs_until_ms=until_ms)
                until_s = asyncio.get_running_loop().time() + lease_ms / 1000
                if await self._write_turn(case, call, taken, count):
                    if work is not None:
                        if await self._has_lost_turn(case, until_s, count + 1):
                            continue
                        await self._work(case, call, work, turn, stage, count + 1)
                    case.has_run_last = stage is Stage.LAST
                    return

    async def _has_lost_turn(self, case: _Case, until_s: float, count: int) -> bool:
        """Whether this process stood still for its whole turn, and another one has taken the next."""
        if asyncio.get_running_loop().time() < until_s:
            return False
        head = await self._calls.ledger(ledgers.undos(case.compensated)).head()
        return head is not None and head.count != count

    async def _work(
        self,
        case: _Case,
        call: UnfinishedCall,
        work: Callable[[], Awaitable[None]],
        turn: UndoTurn,
        stage: Stage,
        count: int,
    ) -> None:
        began_ms = self._calls.now_ms()
        # An undo that hangs is tried again. Each try gets twice the time, so that a slow undo ends too.
        most_ms = max(case.tool.timeout_ms + case.tool.settle_ms, _SHORTEST_TRY_MS) << min(call.failures, 10)
        try:
            with spans.span("undo", case.tool.name, of_call=case.labels, call_id=case.effect.call_id):
                async with timeout(most_ms / 1000):
                    await work()
        except Exception as error:
            if not isinstance(error, NotCompensated | NoAnswer):
                turn = replace(turn, doubt_until_ms=began_ms + case.tool.timeout_ms + case.tool.settle_ms)
            await again_and_again(lambda: self._write_turn(case, call, turn, count))
            if isinstance(error, PersonNeeded | NoAnswer):
                raise
            raise _UndoFailedError(error) from None
        ending = self._end_turn(case, call, replace(turn, done=stage), count)
        if stage is Stage.LAST:
            case.last_turn = self._caretaker.beside_the_undos(ending)
        else:
            await ending

    async def _end_turn(self, case: _Case, call: UnfinishedCall, turn: UndoTurn, count: int) -> None:
        if not await again_and_again(lambda: self._write_turn(case, call, turn, count)):
            log.error(
                "an undo took longer than timeout + settle, so it may have removed the effect of a later call",
                tool=case.tool.name,
                call_id=case.effect.call_id,
                what_to_do="check the later calls on the same thing",
            )

    async def _write_turn(self, case: _Case, call: UnfinishedCall, turn: UndoTurn, count: int) -> bool:
        turns = self._calls.ledger(ledgers.undos(case.compensated))
        entered = await turns.append(turn, expect=count, keep_ms=case.tool.quiet_ms)
        if entered is None:
            call.turn = turn
        return entered is None or entered.accepted


def _due_times(case: _Case, call: UnfinishedCall) -> dict[Stage, int]:
    """When each stage is due, on the log's clock."""
    if case.effect.answer is not None:
        return {Stage.LAST: 0}
    tool, given_up_ms = case.tool, call.given_up_ms or 0
    timeout_ms, longest_ms = call.timeouts_ms
    opened_ms = case.occurred_ms + HOLD_MAX_MS if call.opened_ms is None else call.opened_ms
    deadline_ms = min(opened_ms + longest_ms, given_up_ms + timeout_ms)
    first_ms = 0 if call.heard_ms is not None or not tool.linger_ms else min(deadline_ms, given_up_ms) + tool.linger_ms
    last_ms = max(max(deadline_ms, call.heard_ms or 0) + tool.settle_ms, first_ms)
    if tool.undo is None:
        return {Stage.LAST: last_ms}
    times = {Stage.AT_ONCE: first_ms, Stage.LAST: last_ms}
    if call.heard_ms is not None and call.heard_ms + tool.settle_ms + _WORTH_A_STAGE_MS < last_ms:
        times[Stage.SETTLED] = call.heard_ms + tool.settle_ms
    return times

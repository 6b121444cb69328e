"""One request for a call, from its identity to its end.

1. Wait for the calls that must be over first. A repeated call only fetches its answer, and does not wait.
2. Open the call. Its entries in the conversation and in its outer call travel with the ToolCall.
3. If this request has the right to start the tool: claim the resources, read the old state, start.
4. Follow the call to its end. If that end leaves the call free, go on with its next run.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import aclosing, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

from epochfence.calls.call_log import CallLog, Standing, as_label, is_absent, is_over, known, read, ref_of
from epochfence.calls.conversations import has_later_effect
from epochfence.calls.identity import Identity, newest_run, raise_newest_run
from epochfence.calls.labels import CLAIMS, KEY, KEY_RUN, LINEAGE
from epochfence.calls.resources import BusyError, Free, Resources, Turn
from epochfence.calls.runs import Happened, Lineage, Phase, Run, RunningCall
from epochfence.calls.taking_back import TakenBackInPartError, TakingBack
from epochfence.calls.tools import EPOCHS_WITHOUT_UNDO, Effect, Tool
from epochfence.calls.unfinished import Unfinished, as_target, target_of
from epochfence.clients import spans
from epochfence.clients.call_run import CallRun, RunningTools
from epochfence.clients.call_state import CallHistory, opening_id
from epochfence.clients.compensator import CompensationRun
from epochfence.clients.handlers import NoEffect, ToolRun
from epochfence.clients.outcomes import Cancelled, Committed, Compensated, Compensating, Escalated, Failed, Kept, Permit
from epochfence.clients.round_trip import CallConflictError, end_tasks, pauses_s
from epochfence.errors import EpochfenceError, UsageError
from epochfence.logger import Log
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import (
    CallRef,
    CallRequested,
    CallWaits,
    EqualCall,
    Heartbeat,
    InnerCall,
    RollbackBegun,
    Start,
)
from epochfence.protocol.events import ToolCall
from epochfence.protocol.vocabulary import Orphans, Policy
from epochfence.stories.relations import CONVERSATION, OUTER, undo_id
from epochfence.system.asyncio_compat import timeout_at

log = Log()

TAKEN_BACK = "taken back"
"""The reason in the outcome of a call whose success was undone."""
_MOST_RUNS = 1_000
"""The largest number of runs of one call that one request passes. All but the last had no effect."""
_NOT_STARTED = b'{"not_started":true}'

Outcome = Committed | Failed | Compensating | Compensated | Escalated | Cancelled


class OuterCallEndedError(EpochfenceError):
    """The call, transaction or conversation around a call has ended or was taken back. No tool has started."""

    def __init__(self, why: str = "the call or transaction around it has ended") -> None:
        super().__init__(why)


class InnerCallsStandError(EpochfenceError):
    """A tool has said that it had no effect, but its inner calls could not be undone."""


@dataclass(slots=True)
class Request:
    """A request for a call. Its functions run in the event loop of the connection.

    - `execute`: runs the tool and returns its answer. It raises NoEffect if the tool did nothing. If the payload of
      that is a JSON object with `"asks"`, the tool has asked a question, and its next run keeps the inner calls.
    - `outer`: the run within which this call is made.
    - `before`: reads the old state, as UTF-8, when the call has its `resources`.
    - `alone_on`: values of `Tool.target`, the call's own first. The call also waits for open calls with these targets.
      Unlike `resources`, this costs no request to the log, and it sees another process's call only once that is read.
    - `last_arguments`: gives the arguments anew when nothing is in the call's way any more.
    - `note`: further fields for the call's entry in its conversation.
    - `undo_if_cancelled`: give the call up when the last request that waits for it is cancelled.
    """

    tool: Tool
    arguments: bytes
    execute: Callable[[RunningCall], Awaitable[bytes]]
    identity: Identity = field(default_factory=Identity)
    conversation: str | None = None
    outer: Run | None = None
    resources: Collection[str] = ()
    before: Callable[[], Awaitable[bytes]] | None = None
    labels: Mapping[str, str] = field(default_factory=dict)
    note: Mapping[str, Any] = field(default_factory=dict)
    undo_if_cancelled: bool = False
    alone_on: Sequence[bytes] = ()
    last_arguments: Callable[[], Awaitable[bytes]] | None = None


class Ended(NamedTuple):
    """The end of a request. `run` is None if another request has run the tool."""

    outcome: Outcome
    run: Run | None


@dataclass(slots=True)
class Shared:
    """The parts that all calls of a process share."""

    calls: CallLog
    agent: str
    unfinished: Unfinished
    resources: Resources
    taking_back: TakingBack
    running: RunningTools
    wait_timeout_ms: int

    def spawn(self, work: Coroutine[Any, Any, Any]) -> "asyncio.Task[Any]":
        """Run work that the end of the process waits for. Its error is for the tasks that await it."""
        task = asyncio.create_task(work)
        task.add_done_callback(_retrieve)
        self.running.keep(task)
        return task

    def record_heartbeat(self, run: Run) -> None:
        """See Run."""
        heartbeats = self.calls.ledger(ledgers.heartbeats(CallRef(run.call_id, run.incarnation)))
        self.spawn(heartbeats.append(Heartbeat(), keep_ms=run.tool.quiet_ms))


def _retrieve(ended: "asyncio.Task[Any]") -> None:
    if not ended.cancelled():
        ended.exception()


class Call:
    """See the module. `at_open` is called when `call_id` names an open call of this request."""

    def __init__(self, shared: Shared, request: Request, at_open: Callable[["Call"], None]) -> None:
        self._shared, self._calls, self._at_open = shared, shared.calls, at_open
        self.request, self._tool, self._identity = request, request.tool, request.identity
        self.call_id: str | None = None
        """The open call that this request follows."""
        self.is_waiting = self.is_cancelled = self.is_to_be_given_up = False
        self._turn = Turn(shared.resources, request.resources, request.outer)
        self._number = self._newest_number = 0
        self._lineage: Lineage | None = None
        self._is_first_try = True
        self._follows_an_undo = False
        self._waits_since: int | None = None
        self._wait_until_s = asyncio.get_running_loop().time() + shared.wait_timeout_ms / 1000
        self._followed: str | None = None
        self._history: CallHistory | None = None
        self._started: tuple[Run, CallRun] | None = None
        self._entries: asyncio.Task[bool] | None = None
        self._refusal: BaseException | None = None
        """The reason why this request did not start its tool, if another run cannot help."""

    async def run(self) -> Ended:
        """Returns the end of the call. Raises BusyError, OuterCallEndedError, the error of `before`, and the planner's
        errors. Raises ClusterError if the log does not answer."""
        for _ in range(_MOST_RUNS):
            try:
                state = await self._reach()
                run = None if self._started is None else self._started[0]
                outcome = await self._follow(state)
            finally:
                self._let_go()
            if self.request.outer is not None:
                await self._shared.taking_back.note_end(self.request.outer, self._tool.name, outcome)
            if self._refusal is not None:
                raise self._refusal
            if run is not None and (run.phase is not Phase.NOT_STARTED or not isinstance(outcome, Failed)):
                return Ended(outcome, run)
            last = await self._last_word(outcome)
            if last is not None or self.is_cancelled:
                return Ended(last or outcome, None)
            self._number = max(self._number + 1, self._newest_number)
            if self._identity.is_key and self._number:
                self._number = await raise_newest_run(self._calls, self._identity.first_id, self._number)
        raise UsageError(f"{self._tool.name} was run {_MOST_RUNS:,} times for one call, without an effect")

    def is_for_call_of(self, other: "Call") -> bool:
        """Whether two requests are known to be for one call. A step's call has no id before it has opened."""
        if self._identity.step and not self._identity.is_key:
            return self.call_id is not None and self.call_id == other.call_id
        return self._identity.first_id == other._identity.first_id

    def _let_go(self) -> None:
        self._turn.leave()
        self._stop_following()
        self._started, self.call_id = None, None

    def _stop_following(self) -> None:
        if self._history is not None:
            self._history.close()
        if self._followed is not None:
            self._shared.unfinished.leave(self._followed)
        self._history = self._followed = None

    # ---- 1. wait ----------------------------------------------------------------------------------------------------

    async def _reach(self) -> Standing:
        """Find this run of the call in the log, or open it."""
        identity, is_first = self._identity, self._number == 0
        around = [] if self.request.outer is None else self.request.outer.chain
        free = None
        while True:
            async with identity.choosing() if is_first else nullcontext():
                if is_first:
                    await identity.choose(self._calls)
                call_id = identity.run_id(self._number)
                free = await self._way(call_id, None) if free is None else free
                is_outer_late = any(run.is_given_up or run.has_ended for run in around)
                if free is None or is_outer_late:
                    state, is_equal = await self._calls.state(call_id, with_reason=True), False
                else:
                    state, is_equal = await self._open(call_id, free)
                if state is not None:
                    if is_first and not is_equal and not await self._is_ours(state):
                        continue
                    if is_first:
                        identity.opened(self._tool.name, is_new=self._started is not None)
                    return state
            if is_outer_late:
                raise OuterCallEndedError
            await self._tell_of_waiting()
            if self.is_cancelled:
                raise asyncio.CancelledError
            self.is_waiting = True
            try:
                free = await self._way(call_id, self._wait_until_s)
            finally:
                self.is_waiting = False

    async def _tell_of_waiting(self) -> None:
        """A waiting call is not in the log yet. Its entry here lets it see a rollback that comes while it waits."""
        if self.request.conversation is not None and self._waits_since is None:
            conversation = self._calls.ledger(ledgers.conversation(self.request.conversation))
            waits = CallWaits(self._tool.name, self._shared.agent)
            head = await conversation.append(waits, keep_ms=self._tool.quiet_ms)
            self._waits_since = None if head is None else head.count

    async def _is_ours(self, state: Standing) -> bool:
        if not isinstance(state, Cancelled) and not self._identity.is_key:
            call = await self._calls.tool_call(state.call_id, state.incarnation)
            if (call.tool, call.arguments) == (self._tool.name, self.request.arguments):
                return True
        return await self._identity.is_ours(self._calls, state)

    async def _way(self, call_id: str, until_s: float | None) -> list[Free] | None:
        """The call's resources, once nothing is in its way. None if something is, and `until_s` is None."""
        if self.request.alone_on and not await self._is_alone(call_id, until_s):
            return None
        if self.request.resources or self.request.alone_on:
            return await self._turn.take(until_s)
        unfinished = self._shared.unfinished
        target = target_of(self._tool, self.request.arguments) if unfinished.has_targets else None
        while earlier := [
            one for one in unfinished.with_target(target) if one != call_id and await self._is_in_the_way(one)
        ]:
            if until_s is None:
                return None
            await self._outwait(earlier[0], until_s)
        return []

    async def _is_alone(self, call_id: str, until_s: float | None) -> bool:
        """Wait for the calls with a target of `Request.alone_on`. The open ones of this process stand in a queue."""
        with_target = self._shared.unfinished.with_target
        targets = [as_target(self._tool, one) for one in self.request.alone_on]
        if not await self._turn.join((targets[0][1].hex(), targets[0][0]), until_s):
            return False
        while earlier := [one for target in targets for one in with_target(target) if one != call_id]:
            if until_s is None:
                self._turn.leave()
                return False
            await self._outwait(earlier[0], until_s)
        return True

    async def _is_in_the_way(self, call_id: str) -> bool:
        """Whether an equal call is given up, or is open in this conversation. Its process may have died."""
        call, run = self._shared.unfinished.calls.get(call_id), self._shared.unfinished.runs.get(call_id)
        if call is None or call.given_up_ms is not None:
            return True
        if run is not None:
            return run.is_given_up
        if self._calls.now_ms() >= (call.opened_ms or 0) + call.timeouts_ms[0]:
            return True
        labels = (await self._calls.tool_call(call_id, call.token.incarnation)).labels
        return self.request.conversation is not None and labels.get(CONVERSATION) == as_label(self.request.conversation)

    async def _outwait(self, call_id: str, until_s: float) -> None:
        """Wait for the last undo of an equal call. A tool that still runs here will cause another undo."""
        unfinished, loop = self._shared.unfinished, asyncio.get_running_loop()
        run = unfinished.runs.get(call_id)
        if run is not None and run.task is not None and run.is_at_work:
            await asyncio.wait([run.task], timeout=max(until_s - loop.time(), 0))
        async with aclosing(self._calls.states(call_id, until_s)) as states:
            async for state in states:
                if is_over(state) or (isinstance(state, Escalated) and await self._calls.refusal(state)):
                    break  # no undo follows one that was refused
            else:
                if call_id in unfinished.calls:
                    raise BusyError(call_id)
        unfinished.drop_target(call_id)
        self._follows_an_undo = True

    # ---- 2. open ----------------------------------------------------------------------------------------------------

    async def _open(self, call_id: str, free: list[Free]) -> tuple[Standing, bool]:
        """Send the ToolCall. Returns the call's state, and whether its bytes are those of this request."""
        shared, request, calls = self._shared, self.request, self._calls
        self._stop_following()
        if request.last_arguments is not None:
            request.arguments = await request.last_arguments()
        shared.unfinished.follow(call_id)
        self._followed, self._history = call_id, CallHistory(calls.connection, call_id)
        call_run = CallRun(calls.connection, self._history, calls.source, calls.answer_timeout_ms, shared.running)
        run = Run(self._tool, call_id, request.outer, shared.record_heartbeat)
        self._entries = shared.spawn(self._enter_ledgers(call_id)) if self._is_first_try else None
        self._is_first_try = False
        again = self._tool.idempotent and not request.resources and call_id not in shared.unfinished.runs
        try:
            state = known(
                await call_run.open(self._tool_call(call_id), partial(self._start, run, free), idempotent=again)
            )
        except CallConflictError as error:
            if error.standing is None:
                raise
            return known(error.standing), False
        if call_run.has_started:
            assert isinstance(state, Permit)
            run.opened(state.incarnation, self._lineage)
            run.resources = frozenset(request.resources)
            shared.unfinished.runs[call_id] = run
            self._started = run, call_run
            if request.outer is not None:
                request.outer.inner.append(call_id)
        return state, True

    def _tool_call(self, call_id: str) -> ToolCall:
        request, tool, labels = self.request, self._tool, {**self.request.labels, **spans.labels()}
        if request.conversation is not None:
            labels[CONVERSATION] = as_label(request.conversation)
        if request.outer is not None:
            labels[OUTER] = request.outer.lineage.call_id
        if request.resources:
            labels[CLAIMS] = str(len(request.resources))
        if self._lineage is not None:
            labels[LINEAGE] = as_label(str(self._lineage))
        if self._identity.is_key:
            labels |= {KEY: self._identity.first_id, KEY_RUN: str(self._number)}
        return ToolCall(
            event_id=opening_id(self._calls.answer_timeout_ms),
            call_id=call_id,
            tool=tool.name,
            arguments=request.arguments,
            # Without the incarnation, the key stays the same after the log has forgotten the call.
            idempotency_key=call_id if self._identity.is_key else "",
            timeout_ms=tool.timeout_in_log_ms,
            policy=Policy.COMPENSATE,
            orphans=Orphans.COMPENSATE,
            max_epochs=tool.max_epochs,
            runner=self._calls.source,
            source=self._calls.source,
            occurred_at_ms=self._calls.connection.now_ms(),
            labels=labels,
        )

    async def _enter_ledgers(self, call_id: str) -> bool:
        """Enter the call into its conversation and its outer call. Returns whether its tool may start."""
        request, outer = self.request, self.request.outer
        asked: list[Awaitable[Any]] = []
        if outer is not None:
            asked.append(self._enter_outer_call(call_id, outer))
        if request.conversation is not None:
            asked.append(self._enter_conversation(call_id, request.conversation))
        if self._identity.is_key and not self._number:
            asked.append(self._is_newest_run())
        return False not in ([await asked[0]] if len(asked) == 1 else await asyncio.gather(*asked))

    async def _enter_conversation(self, call_id: str, name: str) -> None:
        outer, agent = self.request.outer, self._shared.agent
        requested = CallRequested(
            call_id,
            self._tool.name,
            agent,
            outer=None if outer is None else outer.lineage.call_id,
            step=self._identity.step or None,
            first_run=self._identity.first_id if self._number else None,
            note=self.request.note,
        )
        conversation = self._calls.ledger(ledgers.conversation(name))
        head = await conversation.append(requested, keep_ms=self._tool.quiet_ms)
        since = [] if self._waits_since is None else await conversation.entries(head, self._waits_since)
        if any(isinstance(later.entry, RollbackBegun) and later.entry.agent == agent for later in since):
            raise OuterCallEndedError("its conversation was rolled back while it waited")

    async def _enter_outer_call(self, call_id: str, outer: Run) -> None:
        inner = self._calls.ledger(ledgers.inner(str(outer.lineage)))
        keep_ms = max(run.tool.quiet_ms for run in outer.chain)
        entered = await inner.append(InnerCall(call_id, self._tool.name, outer.lineage.call_id), keep_ms=keep_ms)
        if entered is not None and not entered.accepted:
            raise OuterCallEndedError

    async def _is_newest_run(self) -> bool:
        """The log may have forgotten a key's first run, and still know a later one."""
        self._newest_number = await newest_run(self._calls, self._identity.first_id)
        return not self._newest_number

    # ---- 3. start ---------------------------------------------------------------------------------------------------

    async def _start(self, run: Run, free: list[Free], given: ToolRun) -> bytes:
        """The function that the planner runs. It returns the answer for the log, or raises."""
        unfinished = self._shared.unfinished
        run.task = asyncio.current_task()
        assert run.task is not None
        run.task.add_done_callback(lambda _: unfinished.forget_if_over(run.call_id) if run.is_given_up else None)
        try:
            is_entered, before = await self._enter(run, free)
        except Exception as error:  # noqa: BLE001 - `before` is the user's
            is_entered, before, self._refusal = False, None, error
        event = Happened.GIVEN_UP if run.is_late else Happened.ENTERED if is_entered else Happened.REFUSED
        try:
            if run.meets(event) is not Phase.RUNNING:
                raise NoEffect(_NOT_STARTED)
            answer = await self._execute(run, given, before)
            if run.is_late:
                with spans.span("late answer", run.tool.name, call_id=run.call_id):
                    return answer
            return answer
        finally:
            if run.cancelling is not None:
                await asyncio.shield(run.cancelling)

    async def _enter(self, run: Run, free: list[Free]) -> tuple[bool, bytes | None]:
        """Returns whether the tool may start, and the old state."""
        entries = self._entries or self._enter_ledgers(run.call_id)
        if not await entries:
            return False, None
        if not free:
            await self._warn_later_undos(run)
            return True, None
        claims = await self._shared.resources.claim(run, free)
        if claims is None:
            return False, None
        before = None if self.request.before is None else await self.request.before()
        start = self._calls.ledger(ledgers.start(CallRef(run.call_id, run.incarnation)))
        keep_ms = max(one.tool.quiet_ms for one in run.chain)
        entered = await start.append(Start(claims, before), keep_ms=keep_ms)
        return entered is not None and entered.accepted, before

    async def _warn_later_undos(self, run: Run) -> None:
        """An equal call may still answer, and be undone again by a process that has not read of this call yet."""
        arguments = self.request.arguments
        if self._follows_an_undo or self._shared.unfinished.awaits_late_answer(self._tool, arguments):
            target = target_of(self._tool, arguments)
            if target is not None:
                equal_calls = self._calls.ledger(ledgers.equal(*target))
                await equal_calls.append(EqualCall(run.call_id), keep_ms=self._tool.quiet_ms)

    async def _execute(self, run: Run, given: ToolRun, before: bytes | None) -> bytes:
        call = RunningCall(
            given.call_id,
            given.tool,
            given.arguments,
            given.token,
            given.idempotency_key,
            given.execution_id,
            run.deadline_s,
            given.attempt,
            run,
        )
        try:
            answer = await self._answer(run, call, before)
        except NoEffect as error:
            if (run.inner or self._lineage is not None) and "asks" not in read(error.payload):
                await self._take_back_inner_calls(run)
            run.meets(Happened.REFUSED)
            raise
        except BaseException:
            run.meets(Happened.RAISED)
            raise
        run.meets(Happened.RETURNED)
        return answer

    async def _answer(self, run: Run, call: RunningCall, before: bytes | None) -> bytes:
        """The answer of the tool, or of its lookup if the tool has raised."""
        try:
            return await self.request.execute(call)
        except Exception as error:
            if self._tool.lookup is None or isinstance(error, NoEffect):
                raise
            run.meets(Happened.LOST)
            found = await self._look_up(call, before, run.deadline_s, lambda: run.is_late)
            if found is None:
                raise
            return found

    async def _take_back_inner_calls(self, run: Run) -> None:
        """A call without an effect must not leave the effects of its inner calls."""
        inner = await self._shared.taking_back.inner_calls(str(run.lineage), run.inner)
        if inner.refusal is not None:
            raise InnerCallsStandError(inner.refusal.reason)

    async def _look_up(
        self, given: ToolRun, before: bytes | None, deadline_s: float, is_late: Callable[[], bool]
    ) -> bytes | None:
        """Ask for a lost answer until the deadline, or until no request can land any more."""
        lookup, loop, pauses = self._tool.lookup, asyncio.get_running_loop(), pauses_s()
        assert lookup is not None
        key, arguments = given.idempotency_key, given.arguments or b""
        shown = CompensationRun(given.call_id, given.tool, arguments, None, given.token, key, key, "", deadline_s, 1)
        effect = Effect(given.call_id, arguments, key, None, before, self.request.labels, False, shown)
        settled_s = loop.time() + self._tool.settle_ms / 1000
        with suppress(TimeoutError):
            async with timeout_at(deadline_s):
                while not is_late():
                    is_last = loop.time() >= settled_s
                    try:
                        if (found := await lookup(effect)) is not None or is_last:
                            return found
                    except NoEffect:
                        raise
                    except Exception as error:  # noqa: BLE001 - the user's function
                        log.warning("a lookup has failed", call_id=given.call_id, error=type(error).__name__)
                    await asyncio.sleep(min(next(pauses), 1, self._tool.timeout_ms / 10_000))
        return None

    # ---- 4. follow --------------------------------------------------------------------------------------------------

    async def _follow(self, state: Standing) -> Outcome:
        unfinished = self._shared.unfinished
        if not isinstance(state, Permit):
            return state
        self.call_id = state.call_id
        self._at_open(self)
        if self._started is None:
            self._turn.leave()
            self._stop_following()
            return await self._follow_another(state)
        run, call_run = self._started
        outcome = None
        try:
            outcome = known(await call_run.to_the_end(state, lambda: run.deadline_s))
        finally:
            if isinstance(outcome, Committed | Failed):
                unfinished.runs.pop(run.call_id, None)
            else:
                run.meets(Happened.GIVEN_UP)
                unfinished.note_target(run.call_id, target_of(self._tool, self.request.arguments))
        if isinstance(outcome, Committed) and run.resources:
            self._shared.resources.note_success(outcome)
        assert not isinstance(outcome, Permit)
        return outcome

    async def _follow_another(self, permit: Permit) -> Outcome:
        """Wait for a call that another request runs. Its process may have died, so its answer is looked up."""
        is_lost = self._tool.lookup is not None and permit.call_id not in self._shared.unfinished.runs
        looking = [asyncio.create_task(self._answer_for_another(permit))] if is_lost else []
        try:
            outcome = known(await self._calls.planner.wait(permit))
        finally:
            await end_tasks(looking)
        assert not isinstance(outcome, Permit)
        return outcome

    async def _answer_for_another(self, permit: Permit) -> None:
        with suppress(EpochfenceError):
            call = await self._calls.tool_call(permit.call_id, permit.incarnation)
            start = await self._calls.ledger(ledgers.start(ref_of(permit))).read_newest()
            before = None if start is None else start.before
            left_ms = call.occurred_at_ms + self._tool.timeout_ms - self._calls.now_ms()
            deadline_s = asyncio.get_running_loop().time() + left_ms / 1000
            key = permit.idempotency_key
            given = ToolRun(call.call_id, call.tool, call.arguments, permit.token, key, "", deadline_s, 1)
            try:
                found = await self._look_up(given, before, deadline_s, lambda: left_ms <= 0)
            except NoEffect as refused:
                await self._calls.planner.fail(permit, refused.payload)
                return
            if found is not None:
                await self._calls.planner.complete(permit, found)

    async def _last_word(self, outcome: Outcome) -> Outcome | None:
        """The answer to a request that has not run the tool. None if the call is free for another run."""
        if isinstance(outcome, Failed):
            return None if await self._is_tried_again(outcome) else outcome
        given_up: Standing = outcome
        if isinstance(outcome, Committed):
            if not await self._is_answer_given(outcome):
                await self._until_undo_opens(outcome)
            still, undo = await self._calls.with_undo(outcome)
            if still is None:
                self._number -= 1  # the log has just forgotten this run, so its call_id is free
                return None
            if undo is None:
                return outcome
            given_up = undo
        if self._identity.is_key:
            given_up = await self._until_undone(given_up)
            if is_absent(given_up) and not await self._has_step_gone_on(outcome):
                self._follows_an_undo = True
                self._lineage = None
                return None
        if isinstance(given_up, Compensated) and given_up.unsettled and await self._calls.refusal(given_up):
            given_up = Escalated(given_up.call_id, given_up.incarnation, given_up.epoch, given_up.reason)
        if isinstance(given_up, Permit):
            given_up = Compensating(given_up.call_id, given_up.incarnation, given_up.epoch)
        if isinstance(outcome, Committed) and isinstance(given_up, Compensating | Compensated | Escalated):
            return replace(given_up, call_id=outcome.call_id, reason=TAKEN_BACK)
        return given_up

    async def _is_answer_given(self, success: Committed) -> bool:
        """Enter this request as a repetition of a keyed call. Returns False if an undo has withheld the answer."""
        if not self._identity.is_key:
            return True
        return await self._shared.taking_back.hold(success, self.request.conversation, self.request.outer)

    async def _until_undo_opens(self, success: Committed) -> None:
        """Wait for the undo of a call whose answer is withheld. It never comes if only an inner call was undone."""
        if await self._calls.with_undo(success) != (success, None):
            return
        if self._tool.max_epochs == EPOCHS_WITHOUT_UNDO:
            raise TakenBackInPartError(success.call_id, has_undo=False)
        await self._tell_of_waiting()
        self.is_waiting = True
        try:
            async with aclosing(self._calls.states(undo_id(success.call_id), self._wait_until_s)) as states:
                async for state in states:
                    if state is not None and not isinstance(state, Cancelled):
                        return
        finally:
            self.is_waiting = False
        raise TakenBackInPartError(success.call_id, has_undo=True)

    async def _until_undone(self, state: Standing) -> Standing:
        """A key is free after the last undo of its call."""
        if is_absent(state) or isinstance(state, Kept | Escalated):
            return state
        await self._tell_of_waiting()
        self.is_waiting = True
        try:
            async with aclosing(self._calls.states(state.call_id, self._wait_until_s, with_reason=True)) as states:
                async for now in states:
                    state = now or state
                    if is_over(now) or isinstance(now, Escalated):
                        break
        finally:
            self.is_waiting = False
        return state

    async def _is_tried_again(self, failed: Failed) -> bool:
        said = read(failed.payload)
        if "asks" in said:
            self._lineage = self._lineage or Lineage(failed.call_id, failed.incarnation)
        elif "not_started" not in said:
            self._lineage = None
            return not await self._has_step_gone_on(failed)
        return True

    async def _has_step_gone_on(self, ended: Outcome) -> bool:
        """Whether the step has done something else after this run, and has not run the call again."""
        identity = self._identity
        if isinstance(ended, Cancelled) or not await has_later_effect(
            self._calls, ended, identity, self.request.conversation
        ):
            return False
        return await self._calls.state(identity.run_id(self._number + 1)) is None

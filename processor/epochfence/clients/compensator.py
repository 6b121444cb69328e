"""The compensator: runs the user's undo function for each aborted call, and reports the outcome to the log.

The processor requests an undo with a COMPENSATE *dispatch* (a command inside a decision), and retries it under new
epochs with the same idempotency key. Reporting OK means that no effect of the call remains. `DispatchLoop` reads and
schedules the dispatches. A *journal*, the compensator's own durable store, makes it crash-safe:

1. A completed undo is journaled with its key and execution_id before OK is sent. A later dispatch of that key gets the
   same OK, without running the function again.
2. An undo that is not journaled runs again. The function must therefore look up the effect by the call's key first,
   because an earlier attempt may have partly undone it.
"""

import asyncio
import os
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from epochfence.clients.attention import Attention, AttentionFunction, log_options
from epochfence.clients.bodies import Body, as_payload, must_be_functions
from epochfence.clients.cluster_retries import retry
from epochfence.clients.connections.interface import Batch, Connection, home_of
from epochfence.clients.dispatch_loop import GRACE_MS, DispatchLoop
from epochfence.clients.function_runner import FunctionOutcome, end_of, records_messages, warn_of_outcome, with_message
from epochfence.clients.journal.grouped import Grouped
from epochfence.clients.journal.interfaces import CompensatorJournal, Done, DoneJournal, ErasesAnswers
from epochfence.clients.open_dispatches import OpenDispatch
from epochfence.clients.recovery_policy import RecoveryPolicy
from epochfence.clients.round_trip import new_id
from epochfence.clients.token import FenceToken
from epochfence.errors import PortableError, UsageError, must_be, must_be_function
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.interface import TooLargeError
from epochfence.logger import Log
from epochfence.protocol.conventions.remarks import Why
from epochfence.protocol.decisions import Dispatch
from epochfence.protocol.events import Compensation
from epochfence.protocol.vocabulary import Action, EventType, Outcome, Reason, Verdict
from epochfence.stories.sentences import command
from epochfence.system.backoff import backoff
from epochfence.system.bounded_dict import BoundedDict
from epochfence.system.threads import callback_threads, in_thread
from epochfence.text.secret_masking import without_credentials
from epochfence.wire.call_uuid import HasUuid

log = Log()

REMEMBER_MS = 30 * 24 * 3600 * 1000
"""How long completed undos stay in the journal. If a call is still unsettled then, its undo may run again."""
_FORGET_EVERY_MS = 3600 * 1000
_ACCEPTED = (Verdict.COMMIT, Verdict.SETTLE)
_KEEPS_FAILING = 3
"""A threshold rather than an exact match, because a late result can supersede an attempt."""
_MOST_FAILING = 10_000
OTHERS_FIRST_MS = 3_000
"""How long other compensators wait, so that the process that made a call can undo it first."""


class NotCompensated(PortableError):  # noqa: N818 - an answer, not a fault of the program
    """Raised by an undo function if the effect definitely still exists.

    The function is retried in the next epoch. `payload` is stored in the log.
    """

    remark: str = Why.NOT_UNDONE

    def __init__(self, payload: Body = None) -> None:
        super().__init__()
        self.payload = as_payload(payload)


class NoAnswer(Exception):  # noqa: N818 - no fault of the program
    """Raised by an undo function to report nothing, leaving the call to a newer epoch or another process."""


@dataclass(frozen=True, slots=True)
class CompensationRun(HasUuid):
    """One attempt to undo a call, passed to the undo function.

    - `uuid`, `call_idempotency_key`: the original call's keys. Find the effect by whichever the tool sent to the
      backend.
    - `idempotency_key`: the key of the compensation itself, the same for every attempt.
    - `evidence`: the payload of the tool's late result, if there was one.
    - `token`: store it at the resource (`epochfence.clients.fence_guard`), even if there is nothing to undo, so that
      the resource rejects a late write from the tool.
    - `deadline_s`: on the event loop's clock.
    """

    call_id: str
    tool: str
    arguments: bytes | None
    evidence: bytes | None
    token: FenceToken
    idempotency_key: str
    call_idempotency_key: str
    execution_id: str
    deadline_s: float
    attempt: int

    def _key_of_call(self) -> str:
        return self.call_idempotency_key


CompensationFunction = Callable[[CompensationRun], Awaitable[Body]] | Callable[[CompensationRun], Body]
"""A coroutine function, or a plain function. A plain function runs in a thread and cannot be cancelled."""


class Compensator(DispatchLoop):
    """Undoes aborted calls with `handlers`: a mapping of tool name to function, or one function for all tools.

    Returning reports OK (no effect remains), NotCompensated reports FAILED, and any other error reports UNKNOWN.
    Attempts for one call never overlap. The retry delay starts at `retry_first_ms` and doubles, capped by
    `retry_max_ms` and the call's `timeout_ms`. Calls to a tool without a function wait until `register` adds one.

    - `journal`: must be durable, and shared by all compensators of a topic prefix. Two of them may run the same undo
      concurrently, but both report the same execution.
    - `concurrency`, `concurrency_per_tool`: limits on running functions, overall and per tool. By default, tools share
      64 slots, and each is guaranteed 8 even when those are full.
    - `is_ours`: for replicas with the same handlers. Given a call_id, returns whether this process made the call. Other
      replicas wait 3 s, or half the call's `timeout_ms` if that is shorter, before undoing it.
    - `on_attention`: receives the `epochfence.stories.Story` of each escalated call to these tools, at least once. It
      is retried if it raises.
    - `policy`: recovery hooks. A `Fence` passes its own, which also recovers abandoned calls.
    - `grace_ms`: how long to wait for pending undos when the `async with` block exits.

    Use it as an async context manager, or `run` it until `stop` is called. Raises UsageError for an invalid option.

    Example:

        import asyncio
        from epochfence.clients import Compensator, FileJournal, Planner, connect

        seats = {}

        async def release(run):
            seats.pop(run.uuid, None)

        async def main():
            with FileJournal("undo.sqlite") as journal:
                async with connect() as connection, Compensator(connection, {"reserve": release}, journal=journal):
                    async with Planner(connection, "agent") as planner:
                        permit = await planner.open("reserve", "seat 12", runner="agent")
                        seats[permit.uuid] = "seat 12"
                        await planner.give_up(permit)
                        await planner.settled(permit.call_id, within_ms=30_000)
            assert not seats

        asyncio.run(main())
    """

    one_at_a_time_of_a_call = True
    skips_finished_calls = True
    answers_with = Compensation

    def __init__(
        self,
        connection: Connection,
        handlers: Mapping[str, CompensationFunction] | CompensationFunction,
        *,
        journal: CompensatorJournal,
        name: str = "compensator",
        concurrency: int | None = None,
        concurrency_per_tool: int | None = None,
        retry_first_ms: int = 500,
        retry_max_ms: int = 60_000,
        is_ours: Callable[[str], bool] | None = None,
        on_attention: AttentionFunction | None = None,
        policy: RecoveryPolicy | None = None,
        grace_ms: int = GRACE_MS,
    ) -> None:
        if isinstance(handlers, Mapping):
            must_be_functions(handlers)
        else:
            must_be_function(handlers, "handlers")
        if on_attention is not None:
            must_be_function(on_attention, "on_attention")
        if not 0 <= retry_first_ms <= retry_max_ms:
            raise UsageError("retry_first_ms must be 0 or more, and retry_max_ms must not be smaller")
        super().__init__(connection, name, _is_compensation, concurrency, concurrency_per_tool)
        self._handlers = handlers
        self._registered: dict[str, CompensationFunction] = {}
        self._journal = journal
        self._retry_first_ms = retry_first_ms
        self._retry_max_ms = retry_max_ms
        self._is_ours = is_ours
        self._policy = policy or RecoveryPolicy()
        self._grace_ms = grace_ms
        self._attention = Attention(connection, on_attention, self._alerts_for, self._moved.set, self._policy)
        self._owed: frozenset[str] | None = None
        """The calls to undo before shutting down. None until shutdown starts."""
        self._warned: set[str] = set()
        self._failing: BoundedDict[str, None] = BoundedDict(_MOST_FAILING)
        self._unread: dict[str, Compensation] = {}
        """event_id -> sent event with a payload. Retained in case the processor rejects it as oversized."""
        self._keys_with_payload: dict[str, str] = {}
        """execution_id -> journal key whose payload can be erased once the processor accepts the OK."""
        self._keys_to_erase: list[str] = []
        self._forgot_at_ms = 0
        self._written_before: dict[tuple[str, int], int] = {}
        """(input topic, partition) -> last offset that the connection wrote before this compensator started."""
        self._decided: dict[tuple[str, int], int] = {}
        """(input topic, partition) -> offset of the last event whose decision has been read."""
        self._awaited: dict[tuple[str, int], int] = {}
        """(input topic, partition) -> offset that `_decided_offsets` must reach before shutdown."""

    def register(self, tool: str, function: CompensationFunction) -> None:
        """Set the tool's undo function. It also applies to calls that are already waiting. Thread-safe."""
        must_be(str, tool=tool)
        must_be_functions({tool: function})
        self._registered[tool] = function
        home = home_of(self._connection)
        if home is None:
            self._start_calls_of(tool)
        else:
            home.loop.call_soon_threadsafe(self._start_calls_of, tool)

    def undoes(self, decisions_topic_id: str, tool: str) -> bool:
        """Whether this compensator has a function for the tool and reads this topic of decisions."""
        return self._connection.decisions_topic_id == decisions_topic_id and self._handler(tool) is not None

    # ---- called by the recovery policy -------------------------------------------------------------------------------

    def reopen(self, released: CommittedDecision) -> None:
        """Retry the dispatch of this decision, although the processor has escalated its call."""
        self._open.take(released)

    def postpone(self, run: CompensationRun) -> None:
        """Requeue the attempt's dispatch with its backoff delay. The attempt must then raise NoAnswer."""
        opened = self._open.under_token(run.call_id, run.token)
        waiting = ((queued.call_id, queued.token) for queued in (*self._queue, *self._due))
        if opened is not None and (run.call_id, run.token) not in waiting:
            self._enqueue(opened)

    def abandon(self, run: CompensationRun) -> None:
        """Drop the attempt's dispatch without reporting an outcome."""
        self._open.leave(run.call_id, run.token)

    def spawn(self, work: Coroutine[Any, Any, None], *, delays_end: bool = True) -> "asyncio.Task[None]":
        """Start a background task whose failure stops the compensator. With `delays_end`, shutdown waits for it."""
        return self._start_task(work) if delays_end else self._spawned(work)

    # ---- lifecycle and journal ---------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Undo calls until `stop` is called. Call this once per instance, in the connection's event loop.

        Waits out cluster outages. Raises UsageError if a topic is missing or access is denied, and LogError if the log
        is inconsistent. Journal errors propagate.
        """
        _RUNNING.add(self)
        try:
            await super().run()
        finally:
            _RUNNING.discard(self)

    async def _begin(self) -> Mapping[int, int]:
        self._written_before = dict(self._connection.written)
        topic_id = self._connection.decisions_topic_id
        owner = self.name + self._policy.positions_suffix
        self._keys: DoneJournal = await in_thread(self._journal.done_keys, topic_id, owner)
        self._looking: Grouped[str, Done | None] = Grouped(self._keys.done)
        self._finishing: Grouped[tuple[Done, int], Done] = Grouped(self._record_done)
        positions = await in_thread(self._keys.positions)
        self._attention.begin_at(positions)
        return positions

    def _needs_finished_calls(self) -> bool:
        return self._attention.needs_finished_calls

    def _tool_prefix(self) -> str:
        return self._policy.tool_prefix()

    async def _settle_earlier_starts(self) -> None:
        """Log the backlog of undos. Their dispatches are still open, so they are scheduled as usual."""
        owed = Counter(opened.tool for opened in self._open if self._handler(opened.tool) is not None)
        if owed:
            message = "the compensator undoes calls that were given up before it started"
            log.warning(message, name=self.name, calls=dict(owed))
        self._policy.on_start([opened for opened in self._open if self._handler(opened.tool) is None])

    async def _end(self) -> None:
        """Stop sending alerts, and wait for the journal's last reads and writes."""
        await self._policy.close()
        await self._attention.close()
        await self._looking.close()
        await self._finishing.close()

    async def _save(self, positions: Mapping[int, int]) -> None:
        """Save the read positions, erase accepted payloads, and periodically prune the journal.

        The positions never advance past an undelivered alert.
        """
        now_ms = self._connection.now_ms()
        await in_thread(self._keys.move, self._attention.held(self._policy.held(positions)))
        keys = list(self._keys_to_erase)
        if keys and isinstance(self._keys, ErasesAnswers):
            await in_thread(self._keys.erase, keys)
        del self._keys_to_erase[: len(keys)]
        if now_ms - self._forgot_at_ms > _FORGET_EVERY_MS:
            self._forgot_at_ms = now_ms
            await in_thread(self._keys.forget, now_ms - REMEMBER_MS)

    # ---- draining at shutdown ----------------------------------------------------------------------------------------

    async def _finish_work(self) -> None:
        """Undo the calls aborted so far, before shutting down.

        1. Wait for the decisions on all events written over this connection. A planner that has just closed may have
           sent a late result, whose decision dispatches an undo.
        2. Start the pending undos immediately, and retry until they are done. Ignore newer calls, or a steady load
           would prevent shutdown.
        """
        await self._wait_until(lambda: self._caught_up)
        await self._policy.before_stopping()
        self._awaited = {
            place: offset
            for place, offset in self._connection.written.items()
            # Decisions about older events may lie before the position where this compensator began to read.
            if offset > self._written_before.get(place, -1)
        }
        await self._wait_until(lambda: self._caught_up and self._has_read_awaited_decisions())
        self._owed = frozenset(opened.call_id for opened in self._open)
        self._start_only(None if self._policy.has_dependent_undos else self._owed)
        self._policy.on_stopping()
        await self._wait_until(lambda: not self._calls_to_undo())
        await self._attention.finish()

    def _has_read_awaited_decisions(self) -> bool:
        return all(self._decided.get(place, -1) >= offset for place, offset in self._awaited.items())

    def _calls_to_undo(self) -> int:
        owed = (opened for opened in self._open if self._owed is None or opened.call_id in self._owed)
        return sum(
            self._handler(opened.tool) is not None and not self._policy.leaves_to_others(opened.call_id)
            for opened in owed
        )

    def _log_remaining_work(self) -> None:
        """Warn at shutdown if undos are pending, or if undecided events may still dispatch one."""
        calls = self._calls_to_undo()
        if calls:
            what = "the compensator stops before all calls are undone"
        elif not self._has_read_awaited_decisions():
            what = "the compensator stops before all events are decided, and some calls may still have to be undone"
        else:
            return
        what_to_do = "start it again with the same journal"
        log.warning(f"{what}: {what_to_do}", name=self.name, calls=calls)

    # ---- running an undo ---------------------------------------------------------------------------------------------

    def _wait_s(self, opened: OpenDispatch) -> float:
        """Combine the head start of the process that made the call with an exponential retry backoff."""
        usual_ms = 0 if opened.attempt < 2 else backoff(opened.attempt - 2, self._retry_first_ms, self._retry_max_ms)
        return self._policy.backoff_ms(opened, self._maker_first_ms(opened), usual_ms) / 1000

    def _maker_first_ms(self, opened: OpenDispatch) -> int:
        if self._is_ours is None or self._is_ours(opened.call_id):
            return 0
        passed_ms = max(self._connection.now_ms() - opened.decided_at_ms, 0)
        return max(min(OTHERS_FIRST_MS, opened.timeout_ms // 2) - passed_ms, 0)

    def _alerts_for(self, tool: str) -> bool:
        return self._has_function(tool) or self._policy.also_alerts_for(tool)

    def _has_function(self, tool: str) -> bool:
        return self._handler(tool) is not None

    def _handler(self, tool: str) -> CompensationFunction | None:
        if tool in self._registered:
            return self._registered[tool]
        if isinstance(self._handlers, Mapping):
            return self._handlers.get(tool)
        return self._handlers

    async def _act_on(self, opened: OpenDispatch) -> None:
        """Resend the journaled OK if this undo has already completed. Otherwise run it."""
        function = self._handler(opened.tool)
        if function is None:
            self._warn_of(opened.tool)
            return
        dispatch = await self._dispatch(opened)
        done = await self._looking.do(dispatch.idempotency_key)
        if done is not None:
            self._erase_later(done)
            await self._answer(opened, done.execution_id, Outcome.OK, done.payload)
        elif self._open.under_token(opened.call_id, opened.token) is not None:
            await self._compensate(function, opened, dispatch)

    def _erase_later(self, done: Done) -> None:
        if done.payload:
            self._keys_with_payload[done.execution_id] = done.key

    def _record_done(self, done_at_ms: Sequence[tuple[Done, int]]) -> list[Done]:
        """Journal a batch of (entry, time in ms) at its last time. Return the stored entries: first write wins."""
        return self._keys.finish([done for done, _ in done_at_ms], done_at_ms[-1][1])

    def _warn_of(self, tool: str) -> None:
        if tool not in self._warned:
            self._warned.add(tool)
            log.warning("this compensator has no function for the tool, and ignores its calls", tool=tool)

    async def _compensate(self, function: CompensationFunction, opened: OpenDispatch, dispatch: Dispatch) -> None:
        """Run one undo attempt, journal it if it succeeded, and report the outcome."""
        execution_id = new_id()
        run = CompensationRun(
            opened.call_id,
            opened.tool,
            dispatch.arguments,
            dispatch.evidence,
            opened.token,
            dispatch.idempotency_key,
            dispatch.call_idempotency_key or "",
            execution_id,
            self._deadline_s(opened),
            opened.attempt,
        )
        try:
            outcome, payload, why = await _run(function, run, records_messages(self._connection))
        except NoAnswer:
            # Shutdown may no longer need to wait for this call.
            self._changed.set()
            return
        if outcome is Outcome.OK:
            done = Done(dispatch.idempotency_key, execution_id, payload)
            first_done = await self._finishing.do((done, self._connection.now_ms()))
            # If another compensator journaled this key first, report its execution and payload.
            execution_id = first_done.execution_id
            payload = first_done.payload
            self._erase_later(first_done)
        elif opened.attempt >= _KEEPS_FAILING and not why.startswith((Why.REFUSED, Why.NO_UNDO)):
            self._log_once_as_failing(run, dispatch.idempotency_key, why)
        await self._answer(opened, execution_id, outcome, payload, why)

    def _log_once_as_failing(self, run: CompensationRun, key: str, why: str) -> None:
        if key in self._failing:
            return
        self._failing[key] = None
        see = command("audit timeline", run.call_id, log_options(self._connection))
        log.error("an undo keeps failing", tool=run.tool, call_id=run.call_id, why=why.partition("\n")[0], see=see)

    # ---- reporting outcomes ------------------------------------------------------------------------------------------

    async def _answer(
        self, opened: OpenDispatch, execution_id: str, outcome: Outcome, payload: bytes | None, why: str = ""
    ) -> None:
        """Send a Compensation under the dispatch's token. `reason` explains a failed or unknown outcome."""
        event = Compensation(
            new_id(why),
            opened.call_id,
            opened.token.epoch,
            opened.token.incarnation,
            execution_id,
            outcome,
            payload,
            self.name,
            self._connection.now_ms(),
        )
        await self._send(event)

    async def _send(self, event: Compensation) -> None:
        """Append the event, retrying until it is acknowledged. Drop the payload if it is too large."""
        if event.payload is not None:
            self._unread[event.event_id] = event
        try:
            await retry(lambda: self._connection.append(event))
        except TooLargeError as error:
            if event.payload is None:
                raise
            log.warning("an answer could not be sent", call_id=event.call_id, why=str(error))
            await self._send_without_payload(event)

    async def _send_without_payload(self, event: Compensation) -> None:
        self._unread.pop(event.event_id, None)
        await self._send(replace(event, event_id=new_id(), payload=None))

    def _take(self, batch: Batch) -> None:
        super()._take(batch)
        if batch.caught_up:
            self._attention.tell()
            self._policy.on_caught_up()

    def _read_back(self, committed: CommittedDecision) -> None:
        """Track the decided input offsets, and follow up on this compensator's own events.

        An accepted event's payload can be erased from the journal. An oversized event is resent without its payload.
        """
        self._attention.take(committed)
        self._policy.take(committed)
        decision = committed.decision
        self._decided[decision.input.topic, decision.input.partition] = decision.input.offset
        # A checkpoint also covers the decisions that the reader skipped.
        if decision.checkpoint is not None:
            for position in decision.checkpoint.inputs:
                self._decided[position.topic, committed.partition] = position.next_offset - 1
        if decision.verdict in _ACCEPTED:
            key = self._keys_with_payload.pop(decision.execution_id or "", None)
            if key:
                self._keys_to_erase.append(key)
        event = self._unread.get(decision.input.event_id)
        if event is None or decision.call_id != event.call_id or decision.event is not EventType.COMPENSATION:
            return
        del self._unread[event.event_id]
        if decision.reason is Reason.OVERSIZED:
            log.warning("an answer is larger than max_body_bytes", call_id=event.call_id)
            self._start_task(self._send_without_payload(event))


_RUNNING: set[Compensator] = set()
os.register_at_fork(after_in_child=_RUNNING.clear)


class MissingCompensators:
    """Warns when a tool runs without a compensator, since any call may be aborted and need an undo.

    Only compensators in this process are visible. `compensated_elsewhere` disables the check.
    """

    def __init__(self, connection: Connection, elsewhere: bool) -> None:
        self._decisions_topic_id = connection.decisions_topic_id
        self._elsewhere = elsewhere
        self._known: set[str] = set()

    def look_for(self, tool: str) -> None:
        """Warn, once for each tool, if no compensator in this process undoes the tool."""
        if self._elsewhere or tool in self._known:
            return
        self._known.add(tool)
        if not any(compensator.undoes(self._decisions_topic_id, tool) for compensator in _RUNNING):
            log.warning(
                "no compensator in this process undoes this tool: a call that is given up waits for a person, unless "
                "another process undoes it",
                tool=tool,
                what_to_do="open a Compensator for it, or set compensated_elsewhere=True",
            )


def _is_compensation(dispatch: Dispatch) -> bool:
    return dispatch.action is Action.COMPENSATE


async def _run(function: CompensationFunction, run: CompensationRun, messages: bool) -> FunctionOutcome:
    """Run an undo function and classify its outcome. `include_messages` adds the error message to the reason.

    Raises only NoAnswer and CancelledError.
    """
    end = await end_of(function, run, threads=callback_threads)
    if isinstance(end.error, NoAnswer):
        raise end.error
    if isinstance(end.error, NotCompensated):
        text = without_credentials((end.error.payload or b"").decode(errors="replace"))
        if text == Why.NO_UNDO:
            why = text
        elif messages:
            why = f"{end.error.remark}\n{text}"
        else:
            why = f"{end.error.remark}\n"
        return FunctionOutcome(Outcome.FAILED, end.error.payload, why)
    if end.error is None:
        return FunctionOutcome(Outcome.OK, end.payload)
    why = warn_of_outcome("a compensation", run.tool, run.call_id, end.error)
    if messages:
        why = with_message(why, end.error)
    return FunctionOutcome(Outcome.UNKNOWN, None, why)

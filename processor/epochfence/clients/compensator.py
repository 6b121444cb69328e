"""The compensator undoes the effect of a fenced call for each COMPENSATE dispatch.

Its answer OK means that the effect of the call is absent. Through a crash at any line:

1. When a key is done, the journal records it with its execution. Then the compensator sends OK. It does not run the key
   again: it answers a later dispatch of the key with OK and the same execution.
2. A key that is not done runs again. So the function must first look for the effect by the call's own key, because an
   earlier run may have undone a part of it.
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
"""Time until the journal forgets a done key. If a call is still unsettled then, its compensation may run again."""
_FORGET_EVERY_MS = 3600 * 1000
_ACCEPTED = (Verdict.COMMIT, Verdict.SETTLE)
_KEEPS_FAILING = 3
"""The first failed try from this number on is logged as an error. A late answer may replace a try."""
_MOST_FAILING = 10_000
OTHERS_FIRST_MS = 3_000
"""Time for which a compensator leaves a call to the process that has made the call."""


class NotCompensated(PortableError):  # noqa: N818 - an answer, not a fault of the program
    """Raised by a compensator's function if the effect is certainly still there.

    The function runs again in the next epoch. `payload` is stored in the log.
    """

    remark: str = Why.NOT_UNDONE

    def __init__(self, payload: Body = None) -> None:
        super().__init__()
        self.payload = as_payload(payload)


class NoAnswer(Exception):  # noqa: N818 - no fault of the program
    """Raised by a function that leaves its dispatch to a newer epoch or to another process. Nothing is sent."""


@dataclass(frozen=True, slots=True)
class CompensationRun(HasUuid):
    """One try to undo a call. The compensator's function gets this.

    - `uuid`, `call_idempotency_key`: the keys that the tool had. The function finds the effect by the one it sent.
    - `idempotency_key`: the key of the compensation. It is the same in every try.
    - `evidence`: the payload of a late answer about the effect, or None.
    - `token`: store it at the resource (`epochfence.clients.fence_guard`), also if there is nothing to undo. Then the
      resource refuses a later execution of the call.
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
    """Undoes calls with `handlers`: tool -> function, or one function for all tools.

    If the function returns, the outcome is OK: the effect is absent. NotCompensated means FAILED, and any other error
    UNKNOWN. For one call, only one function runs at a time. The second try waits `retry_first_ms`. Each later try waits
    twice as long, up to `retry_max_ms` and the call's `timeout_ms`.

    - `journal`: must survive the process. All compensators of a topic prefix share it. Two compensators may run a key
      at the same time, and still answer with one execution.
    - `concurrency`, `concurrency_per_tool`: the most functions that run at once, in all and of one tool. With neither,
      the tools share 64 slots, and each may run 8 functions even if those are taken.
    - `is_ours`: for several processes with the same handlers. It says whether this process has made the call with a
      call_id. The others leave the call to this process for 3 s, or half of the call's `timeout_ms`.
    - `on_attention`: gets the `epochfence.stories.Story` of each call of these tools that needs an operator, at least
      once. If it raises, it is called again later.
    - `policy`: a fence gives its own, which also recovers abandoned calls. `grace_ms`: the time for the last undos at
      the end of an `async with` block.

    The calls of a tool without a function wait until `register` adds one.

    Use it as an async context manager, or `run` it until `stop` is called. Raises UsageError if a value does not fit.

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
        """The calls that are undone before the end. None until the end begins."""
        self._warned: set[str] = set()
        self._failing: BoundedDict[str, None] = BoundedDict(_MOST_FAILING)
        """The keys of the undos that were logged as failing, oldest first."""
        self._unread: dict[str, Compensation] = {}
        """event_id -> answer with a payload whose decision has not been read."""
        self._keys_with_payload: dict[str, str] = {}
        """execution_id -> a done key whose payload the journal has, until the log has accepted it."""
        self._keys_to_erase: list[str] = []
        self._forgot_at_ms = 0
        self._written_before: dict[tuple[str, int], int] = {}
        """(input topic, partition) -> offset that the connection had written when this compensator began."""
        self._decided: dict[tuple[str, int], int] = {}
        """(input topic, partition) -> offset up to which decisions were read."""
        self._awaited: dict[tuple[str, int], int] = {}
        """(input topic, partition) -> offset up to which decisions must be read before the end."""

    def register(self, tool: str, function: CompensationFunction) -> None:
        """Undo the calls of this tool with this function from now on, also the calls that wait.

        Any thread may call this.
        """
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

    # ---- for its policy -----------------------------------------------------------------------------------------

    def reopen(self, released: CommittedDecision) -> None:
        """Retry the dispatch of this decision, although the processor has escalated its call."""
        self._open.take(released)

    def postpone(self, run: CompensationRun) -> None:
        """Queue the dispatch of a try again, behind its backoff. The try must end with NoAnswer."""
        opened = self._open.under_token(run.call_id, run.token)
        waiting = ((queued.call_id, queued.token) for queued in (*self._queue, *self._due))
        if opened is not None and (run.call_id, run.token) not in waiting:
            self._enqueue(opened)

    def abandon(self, run: CompensationRun) -> None:
        """End the dispatch of a try without an answer."""
        self._open.leave(run.call_id, run.token)

    def spawn(self, work: Coroutine[Any, Any, None], *, delays_end: bool = True) -> "asyncio.Task[None]":
        """Run work beside the undos. Its error ends the compensator."""
        return self._start_task(work) if delays_end else self._spawned(work)

    # ---- start and journal --------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Undo calls until `stop` is called. This works once for each object, in the event loop of its connection.

        It waits while the cluster does not answer. Raises UsageError if a topic is missing or may not be used, LogError
        if the log contradicts itself, and the errors of the journal.
        """
        _RUNNING.add(self)
        try:
            await super().run()
        finally:
            _RUNNING.discard(self)

    async def _begin(self) -> Mapping[int, int]:
        """Open the journal. Returns for each partition the offset where the reading begins."""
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
        """Log how many calls wait to be undone. Their dispatches are still open, so nothing else is to do."""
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
        """Write to the journal where the next start reads, and erase the payloads that the log has accepted.

        The positions stay before each call of which an operator is not told yet. Old keys are forgotten once an hour.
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

    # ---- end --------------------------------------------------------------------------------------------------

    async def _finish_work(self) -> None:
        """Undo the calls that are given up, before the compensator ends.

        1. A planner that has just closed may have sent a late answer. The decision about it releases a compensation. So
           first wait for the decisions about all events that were written over this connection.
        2. Then try the open calls at once, and again until they are done. Do not start other calls, because a steady
           load would never let this end.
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
        """Whether the decisions were read about all events that this connection had written when the end began."""
        return all(self._decided.get(place, -1) >= offset for place, offset in self._awaited.items())

    def _calls_to_undo(self) -> int:
        """The number of calls that wait for this compensator."""
        owed = (opened for opened in self._open if self._owed is None or opened.call_id in self._owed)
        return sum(
            self._handler(opened.tool) is not None and not self._policy.leaves_to_others(opened.call_id)
            for opened in owed
        )

    def _log_remaining_work(self) -> None:
        """Warn at the end if calls are not undone yet, or if undecided events may still release an undo."""
        calls = self._calls_to_undo()
        if calls:
            what = "the compensator stops before all calls are undone"
        elif not self._has_read_awaited_decisions():
            what = "the compensator stops before all events are decided, and some calls may still have to be undone"
        else:
            return
        what_to_do = "start it again with the same journal"
        log.warning(f"{what}: {what_to_do}", name=self.name, calls=calls)

    # ---- a try ----------------------------------------------------------------------------------------------------

    def _wait_s(self, opened: OpenDispatch) -> float:
        """The delay before this try: the head start of the call's own process, and an exponential backoff."""
        usual_ms = 0 if opened.attempt < 2 else backoff(opened.attempt - 2, self._retry_first_ms, self._retry_max_ms)
        return self._policy.backoff_ms(opened, self._maker_first_ms(opened), usual_ms) / 1000

    def _maker_first_ms(self, opened: OpenDispatch) -> int:
        """The time for which this process still leaves a call to the process that has made it. 0 for its own calls."""
        if self._is_ours is None or self._is_ours(opened.call_id):
            return 0
        passed_ms = max(self._connection.now_ms() - opened.decided_at_ms, 0)
        return max(min(OTHERS_FIRST_MS, opened.timeout_ms // 2) - passed_ms, 0)

    def _alerts_for(self, tool: str) -> bool:
        return self._has_function(tool) or self._policy.also_alerts_for(tool)

    def _has_function(self, tool: str) -> bool:
        return self._handler(tool) is not None

    def _handler(self, tool: str) -> CompensationFunction | None:
        """The function that undoes a tool, or None. A registered function comes before the functions in `handlers`."""
        if tool in self._registered:
            return self._registered[tool]
        if isinstance(self._handlers, Mapping):
            return self._handlers.get(tool)
        return self._handlers

    async def _act_on(self, opened: OpenDispatch) -> None:
        """Answer a COMPENSATE dispatch: with the journal's OK if its key is done, otherwise by running the function."""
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
        """Note that the journal may drop the payload of this key when the log has accepted the answer."""
        if done.payload:
            self._keys_with_payload[done.execution_id] = done.key

    def _record_done(self, done_at_ms: Sequence[tuple[Done, int]]) -> list[Done]:
        """Record a group of keys as done, at the time of the last one. Returns the journal's first entry for each."""
        return self._keys.finish([done for done, _ in done_at_ms], done_at_ms[-1][1])

    def _warn_of(self, tool: str) -> None:
        """Warn, once for each tool, that this compensator cannot undo it."""
        if tool not in self._warned:
            self._warned.add(tool)
            log.warning("this compensator has no function for the tool, and ignores its calls", tool=tool)

    async def _compensate(self, function: CompensationFunction, opened: OpenDispatch, dispatch: Dispatch) -> None:
        """Run the function once, record the key if the effect is gone, and send the answer."""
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
            self._changed.set()  # the end may not have to wait for this call any more
            return
        if outcome is Outcome.OK:
            done = Done(dispatch.idempotency_key, execution_id, payload)
            first_done = await self._finishing.do((done, self._connection.now_ms()))
            # If another compensator was first, the answer has its execution and its payload.
            execution_id = first_done.execution_id
            payload = first_done.payload
            self._erase_later(first_done)
        elif opened.attempt >= _KEEPS_FAILING and not why.startswith((Why.REFUSED, Why.NO_UNDO)):
            self._log_once_as_failing(run, dispatch.idempotency_key, why)
        await self._answer(opened, execution_id, outcome, payload, why)

    def _log_once_as_failing(self, run: CompensationRun, key: str, why: str) -> None:
        """Log an error for an undo that keeps failing, once for each key."""
        if key in self._failing:
            return
        self._failing[key] = None
        see = command("audit timeline", run.call_id, log_options(self._connection))
        log.error("an undo keeps failing", tool=run.tool, call_id=run.call_id, why=why.partition("\n")[0], see=see)

    # ---- an answer ------------------------------------------------------------------------------------------------

    async def _answer(
        self, opened: OpenDispatch, execution_id: str, outcome: Outcome, payload: bytes | None, why: str = ""
    ) -> None:
        """Send a Compensation under the dispatch's token. `why` is the reason of a failed or unknown outcome."""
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
        """Send the answer until the cluster has it. An answer that is too large is sent without its payload."""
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
        """Send the answer again under a new event_id, without its payload, which was too large."""
        self._unread.pop(event.event_id, None)
        await self._send(replace(event, event_id=new_id(), payload=None))

    def _take(self, batch: Batch) -> None:
        """Take a batch of decisions. When all are read, begin to send alerts."""
        super()._take(batch)
        if batch.caught_up:
            self._attention.tell()
            self._policy.on_caught_up()

    def _read_back(self, committed: CommittedDecision) -> None:
        """Note how far the inputs are decided, and what the log has made of an answer of this compensator.

        The payload of an accepted answer may leave the journal. An answer that was too large is sent without its
        payload.
        """
        self._attention.take(committed)
        self._policy.take(committed)
        decision = committed.decision
        self._decided[decision.input.topic, decision.input.partition] = decision.input.offset
        if decision.checkpoint is not None:  # it also covers the decisions that the reading has left out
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
    """Warns about tools that no compensator undoes. It warns when a tool starts, because any call may be given up.

    It does not see compensators in other processes. `elsewhere` says that there are some.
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
    """Run the function to its end and return its outcome. `messages`: the reason also has the message of an error.

    Raises NoAnswer, CancelledError if this is cancelled, and no other error.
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

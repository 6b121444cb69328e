"""The tool gateway runs a tool for each CALL dispatch of its runner, at most once for each fence token.

It keeps the promises of a gateway (docs/protocol.md) through a crash at any line:

1. The start is durable in the journal before the tool's function runs. The journal refuses a second start of the token.
2. The answer is durable in the journal before it is sent. It is sent again with the same ids until the decision about
   it has been read.
3. If the journal has a start without an answer from an earlier process, the gateway answers UNKNOWN, because the
   function may have run. An idempotent tool runs again instead, while its token is live.

A start is *settled* when the decision about its answer has been read. The gateway owes nothing for it then.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Literal

from epochfence.clients.bodies import must_be_functions
from epochfence.clients.cluster_retries import retry
from epochfence.clients.compensator import MissingCompensators
from epochfence.clients.connections.interface import Connection
from epochfence.clients.dispatch_loop import DispatchLoop
from epochfence.clients.function_runner import NoEffect, ToolFunction, ToolRun, records_messages, run_tool
from epochfence.clients.journal.grouped import Grouped
from epochfence.clients.journal.interfaces import Entry, ErasesAnswers, Journal, RecordedAnswer, Start, StartJournal
from epochfence.clients.open_dispatches import OpenDispatch
from epochfence.clients.round_trip import new_id
from epochfence.clients.token import FenceToken
from epochfence.clients.tool_errors.declaration import NoEffectDeclaration, NoEffectOption, error_tests
from epochfence.errors import FencedError, UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.interface import TooLargeError
from epochfence.logger import Log
from epochfence.protocol.conventions.remarks import Why
from epochfence.protocol.decisions import Dispatch
from epochfence.protocol.events import Result
from epochfence.protocol.vocabulary import Action, EventType, Outcome, Reason
from epochfence.system.threads import in_thread

log = Log()

REMEMBER_MS = 24 * 3600 * 1000
"""Time until the journal forgets a settled start. Another gateway of the runner may read decisions with this delay."""
_FORGET_EVERY_MS = 3600 * 1000
_NEVER_ANSWERED = "never answered"


class ToolGateway(DispatchLoop):
    """Runs the functions in `tools` for the calls with this `runner`.

    - `tools`: tool -> function.
    - `journal`: must survive the process. All gateways of a runner share it.
    - `name`: the name of this gateway, by default the runner's. Two processes with the same name fence each other.
      Keep the name after a restart, so that the gateway finds the tools that were interrupted.
    - `idempotent`: tools that may run twice under one token.
    - `concurrency`, `concurrency_per_tool`: the most functions that run at once, in all and of one tool. With neither,
      the tools share 64 slots, and each may run 8 functions even if those are taken.
    - `unknown_tools`: "leave" leaves the calls of other tools to other gateways and the watchdog. "fail" answers them
      with FAILURE. Use "fail" only if no other gateway of the runner has other tools.
    - `compensated_elsewhere`: other processes undo the tools. Then there is no warning about a missing compensator.
    - `no_effect`: exception classes and predicates, such as `is_refusal`, after which a tool has done nothing. Such an
      error is answered with FAILURE. A dict gives each tool its own.

    Use it as an async context manager, or `run` it until `stop` is called. Raises UsageError if a value does not fit.

    Example:

        import asyncio
        from epochfence.clients import FileJournal, Planner, ToolGateway, connect

        async def reserve(run):
            return b"reserved " + run.arguments

        async def main():
            with FileJournal("gateway.sqlite") as journal:
                async with connect() as connection, ToolGateway(connection, {"reserve": reserve}, journal=journal):
                    async with Planner(connection) as planner:  # usually in another process
                        outcome = await planner.call("reserve", "seat 12")
            assert outcome.payload == b"reserved seat 12"

        asyncio.run(main())
    """

    skips_finished_calls = True
    answers_with = Result

    def __init__(
        self,
        connection: Connection,
        tools: Mapping[str, ToolFunction],
        *,
        journal: Journal,
        runner: str = "gateway",
        name: str = "",
        idempotent: Collection[str] = (),
        concurrency: int | None = None,
        concurrency_per_tool: int | None = None,
        unknown_tools: Literal["leave", "fail"] = "leave",
        compensated_elsewhere: bool = False,
        no_effect: NoEffectOption | Mapping[str, NoEffectOption] = (),
    ) -> None:
        must_be_functions(tools)
        declared = no_effect if isinstance(no_effect, Mapping) else dict.fromkeys(tools, no_effect)
        for option, named in {"idempotent": idempotent, "no_effect": declared}.items():
            if missing := sorted(set(named) - set(tools)):
                raise UsageError(f"`{option}` names tools that this gateway does not have: {', '.join(missing)}")
        self._no_effect = {tool: NoEffectDeclaration(tool, error_tests(declared.get(tool))) for tool in tools}
        super().__init__(connection, name or runner, self._is_ours, concurrency, concurrency_per_tool)
        self.runner = runner
        self._tools = dict(tools)
        self._journal = journal
        self._idempotent = frozenset(idempotent)
        self._unknown_tools = unknown_tools
        self._warned: set[str] = set()
        self._missing_compensators = MissingCompensators(connection, compensated_elsewhere)
        self._unanswered: dict[tuple[str, FenceToken], Start] = {}
        """Starts of an earlier process that have no answer."""
        self._to_run_again: dict[tuple[str, FenceToken], Start] = {}
        """Starts in `_unanswered` that run again, because their tools are idempotent."""
        self._unread: dict[str, tuple[Start, RecordedAnswer]] = {}
        """event_id -> answer whose decision has not been read."""
        self._settled: list[Start] = []
        """Settled starts that the journal does not know as settled."""
        self._forgot_at_ms = 0

    def _is_ours(self, dispatch: Dispatch) -> bool:
        """Whether a dispatch asks this gateway's runner to run a tool."""
        return dispatch.action is Action.CALL and dispatch.runner == self.runner

    # ---- start, end and journal ---------------------------------------------------------------------------------

    async def _begin(self) -> Mapping[int, int]:
        """Open the journal, and load the starts that an earlier process has left. Returns the offsets to read from."""
        topic_id = self._connection.decisions_topic_id
        self._starts: StartJournal = await in_thread(self._journal.starts, topic_id, self.runner, self.name)
        self._beginning: Grouped[Start, Entry | None] = Grouped(self._starts.begin)
        self._answering: Grouped[tuple[Start, RecordedAnswer], None] = Grouped(self._record_answers)
        for start, _, answer in await in_thread(self._starts.unsettled):
            if answer is None:
                self._unanswered[start.call_id, start.token] = start
            else:
                self._unread[answer.event_id] = start, answer
        return await in_thread(self._starts.positions)

    def _needs_finished_calls(self) -> bool:
        """An answer of an earlier process is sent again unless its decision is read."""
        return bool(self._unread)

    async def _settle_earlier_starts(self) -> None:
        """Send again the answers without a decision.

        Answer UNKNOWN for starts without an answer that may not run again.
        """
        for start, answer in list(self._unread.values()):
            self._start_task(self._send(start, answer))
        for key, start in self._unanswered.items():
            opened = self._open.under_token(*key)
            if opened is not None and opened.tool in self._idempotent:
                self._to_run_again[key] = start
            else:
                self._answer_unknown(start)

    def _answer_unknown(self, start: Start) -> None:
        """Answer UNKNOWN, in a task, for a start whose tool may have run before a crash."""
        log.warning("a tool was started and never answered, so its outcome is unknown", call_id=start.call_id)
        self._start_task(self._answer(start, Outcome.UNKNOWN, None, _NEVER_ANSWERED))

    def _answer_fenced_repetitions(self) -> None:
        """Answer UNKNOWN for starts that were fenced before they could run again."""
        for key in [key for key in self._to_run_again if self._open.under_token(*key) is None]:
            self._answer_unknown(self._to_run_again.pop(key))

    async def _end(self) -> None:
        """Wait for the journal's last writes."""
        await self._beginning.close()
        await self._answering.close()

    async def _save(self, positions: Mapping[int, int]) -> None:
        """Write to the journal which starts are settled and where the next start reads.

        Forget old starts once an hour.
        """
        if not self._stopping.is_set():
            self._answer_fenced_repetitions()
        settled = list(self._settled)
        now_ms = self._connection.now_ms()
        await in_thread(self._starts.settle, settled, now_ms)
        if settled and isinstance(self._starts, ErasesAnswers):
            await in_thread(self._starts.erase, settled)
        del self._settled[: len(settled)]
        await in_thread(self._starts.move, positions)
        if now_ms - self._forgot_at_ms > _FORGET_EVERY_MS:
            self._forgot_at_ms = now_ms
            await in_thread(self._starts.forget, now_ms - REMEMBER_MS)

    # ---- a start --------------------------------------------------------------------------------------------------

    async def _act_on(self, opened: OpenDispatch) -> None:
        """Record the start of a CALL dispatch, run its tool, and send the answer.

        Nothing runs if the token has a start.
        """
        function = self._tools.get(opened.tool)
        if function is None and self._unknown_tools == "leave":
            self._warn_of(opened.tool)
            return
        dispatch = await self._dispatch(opened)
        start = Start(opened.call_id, opened.token, new_id(), opened.decided_at_ms)
        if not await self._claim_start(start, opened):
            return
        if self._open.under_token(opened.call_id, opened.token) is None:
            await self._answer_not_run(start)
            return
        run = ToolRun(
            opened.call_id,
            opened.tool,
            dispatch.arguments,
            opened.token,
            dispatch.idempotency_key,
            start.execution_id,
            self._deadline_s(opened),
            opened.attempt,
        )
        if function is not None:
            self._missing_compensators.look_for(opened.tool)
        messages = records_messages(self._connection)
        no_effect = self._no_effect.get(opened.tool)
        outcome, payload, why = await run_tool(function or _no_such_tool, run, messages=messages, no_effect=no_effect)
        await self._answer(start, outcome, payload, why)

    def _warn_of(self, tool: str) -> None:
        """Warn, once for each tool, that this gateway does not have it."""
        if tool not in self._warned:
            self._warned.add(tool)
            log.warning("this gateway does not have the tool, and ignores its calls", tool=tool, runner=self.runner)

    async def _claim_start(self, start: Start, opened: OpenDispatch) -> bool:
        """Record the start in the journal, and return whether the function may run.

        It may run if this is the only start of its token, or if the tool is idempotent. The start of another gateway is
        answered by that gateway, now or after its restart.
        """
        key = opened.call_id, opened.token
        if self._to_run_again.pop(key, None) is not None:
            await retry(lambda: in_thread(self._starts.begin_again, start))
            return True
        if key in self._unanswered:
            return False
        existing = await self._beginning.do(start)
        if existing is None:
            return True
        if existing.start.execution_id != start.execution_id:
            return False
        # The journal has recorded the start, but it may have forgotten an earlier one of the token.
        self._unanswered[key] = start
        if opened.tool not in self._idempotent:
            self._answer_unknown(start)
            return False
        return True

    async def _answer_not_run(self, start: Start) -> None:
        """Answer a call that was fenced after its start was recorded, and before its function ran.

        It had no effect, unless an earlier process has run the function.
        """
        if (start.call_id, start.token) in self._unanswered:
            await self._answer(start, Outcome.UNKNOWN, None, _NEVER_ANSWERED)
        else:
            await self._answer(start, Outcome.FAILURE, None)

    # ---- an answer ------------------------------------------------------------------------------------------------

    def _record_answers(self, answers: Sequence[tuple[Start, RecordedAnswer]]) -> list[None]:
        """Write a group of answers to the journal. `Grouped` expects one value for each."""
        self._starts.answer(answers)
        return [None] * len(answers)

    async def _answer(self, start: Start, outcome: Outcome, payload: bytes | None, why: str = "") -> None:
        """Record and send an answer. `why` is the reason of an unknown outcome."""
        answer = RecordedAnswer(new_id(why), outcome, payload)
        fenced: FencedError | None = None
        try:
            await self._answering.do((start, answer))
        except FencedError as error:
            # Another process has this gateway's name, and has answered UNKNOWN for this start. The real answer is the
            # only evidence of the effect. So it is sent too: the processor rejects it and has the effect undone.
            fenced = error
        await self._send(start, answer)
        if fenced is not None:
            raise fenced

    async def _send(self, start: Start, answer: RecordedAnswer) -> None:
        """Send the answer until the cluster has it. An answer that is too large is sent without its payload."""
        event = Result(
            answer.event_id,
            start.call_id,
            start.token.epoch,
            start.token.incarnation,
            start.execution_id,
            answer.outcome,
            answer.payload,
            self.name,
            self._connection.now_ms(),
        )
        self._unread[answer.event_id] = start, answer
        try:
            await retry(lambda: self._connection.append(event))
        except TooLargeError as error:
            if answer.payload is None:
                raise
            log.warning("an answer could not be sent", call_id=start.call_id, why=str(error))
            await self._answer_without_payload(start, answer)

    async def _answer_without_payload(self, start: Start, answer: RecordedAnswer) -> None:
        """Answer without the payload.

        A success becomes UNKNOWN, because its planner cannot get the payload. The effect is then undone.
        """
        self._unread.pop(answer.event_id, None)
        if answer.outcome is Outcome.SUCCESS:
            await self._answer(start, Outcome.UNKNOWN, None, Why.SIZE)
        else:
            await self._answer(start, answer.outcome, None)

    def _read_back(self, committed: CommittedDecision) -> None:
        """If the decision is about an answer of this gateway, settle its start.

        An answer that was too large is replaced.
        """
        decision = committed.decision
        unread = self._unread.get(decision.input.event_id)
        if unread is None or decision.event is not EventType.RESULT or decision.call_id != unread[0].call_id:
            return
        start, answer = self._unread.pop(decision.input.event_id)
        if decision.reason is Reason.OVERSIZED:
            log.warning("an answer is larger than max_body_bytes", call_id=start.call_id)
            self._start_task(self._answer_without_payload(start, answer))
        else:
            self._settled.append(start)


async def _no_such_tool(run: ToolRun) -> None:
    """Stands in for a tool that this gateway lacks, if `unknown_tools` is "fail"."""
    raise NoEffect(f"no such tool: {run.tool}")

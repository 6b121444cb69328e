"""The tool gateway: runs tools for remote planners, at most once per fence token.

The processor requests an execution with a CALL *dispatch* (a command inside a decision). It names a *runner*, the group
of gateways responsible. `DispatchLoop` reads and schedules the dispatches. A durable *journal* preserves the guarantees
of docs/protocol.md across crashes:

1. A *start* record is journaled before the tool runs. The journal rejects a second start with the same token.
2. The result is journaled before it is sent, and resent with the same ids until its decision has been read. The start
   is then *settled*.
3. A start that a previous process left without a result is reported as UNKNOWN, because the tool may have run. An
   idempotent tool is rerun instead, if its token is still live.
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
"""How long settled starts stay in the journal. This bounds how far another gateway of the runner may lag."""
_FORGET_EVERY_MS = 3600 * 1000
_NEVER_ANSWERED = "never answered"


class ToolGateway(DispatchLoop):
    """Runs the functions in `tools` for calls addressed to `runner`.

    - `tools`: tool name -> function.
    - `journal`: must be durable, and shared by all gateways of the runner.
    - `name`: defaults to `runner`. Two processes with the same name fence each other. Keep it stable across restarts,
      so that the gateway finds its interrupted executions.
    - `idempotent`: tools that may run twice under one token.
    - `concurrency`, `concurrency_per_tool`: limits on running functions, overall and per tool. By default, tools share
      64 slots, and each is guaranteed 8 even when those are full.
    - `unknown_tools`: "leave" ignores calls to other tools, so that they run on another gateway or time out. "fail"
      reports FAILURE; use it only if no other gateway of the runner has additional tools.
    - `compensated_elsewhere`: suppresses the missing-compensator warning when other processes run the undos.
    - `no_effect`: exception classes and predicates, such as `is_refusal`, for errors that prove that a tool changed
      nothing. These are reported as FAILURE. Pass a dict to set them per tool.

    Use it as an async context manager, or `run` it until `stop` is called. Raises UsageError for an invalid option.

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
        """Starts that a previous process left without a result, by (call_id, token)."""
        self._to_run_again: dict[tuple[str, FenceToken], Start] = {}
        """The interrupted starts whose tools are idempotent."""
        self._unread: dict[str, tuple[Start, RecordedAnswer]] = {}
        """event_id -> result whose decision has not been read yet."""
        self._settled: list[Start] = []
        """Starts to mark as settled at the next save."""
        self._forgot_at_ms = 0

    def _is_ours(self, dispatch: Dispatch) -> bool:
        return dispatch.action is Action.CALL and dispatch.runner == self.runner

    # ---- lifecycle and journal ---------------------------------------------------------------------------------------

    async def _begin(self) -> Mapping[int, int]:
        """Load the unsettled starts of a previous process, and return the offsets to resume from."""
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
        """Skipping the decision on a previous process's result would cause a needless resend."""
        return bool(self._unread)

    async def _settle_earlier_starts(self) -> None:
        """Resend undecided results, and report UNKNOWN for interrupted starts that cannot be rerun."""
        for start, answer in list(self._unread.values()):
            self._start_task(self._send(start, answer))
        for key, start in self._unanswered.items():
            opened = self._open.under_token(*key)
            if opened is not None and opened.tool in self._idempotent:
                self._to_run_again[key] = start
            else:
                self._answer_unknown(start)

    def _answer_unknown(self, start: Start) -> None:
        log.warning("a tool was started and never answered, so its outcome is unknown", call_id=start.call_id)
        self._start_task(self._answer(start, Outcome.UNKNOWN, None, _NEVER_ANSWERED))

    def _answer_fenced_repetitions(self) -> None:
        """Report UNKNOWN for interrupted starts that were fenced before their rerun."""
        for key in [key for key in self._to_run_again if self._open.under_token(*key) is None]:
            self._answer_unknown(self._to_run_again.pop(key))

    async def _end(self) -> None:
        """Wait for the journal's last writes."""
        await self._beginning.close()
        await self._answering.close()

    async def _save(self, positions: Mapping[int, int]) -> None:
        """Journal the settled starts, then the read positions. Periodically prune old starts."""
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

    # ---- running a tool ----------------------------------------------------------------------------------------------

    async def _act_on(self, opened: OpenDispatch) -> None:
        """Claim the dispatch in the journal, run its tool, and report the result."""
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
        if tool not in self._warned:
            self._warned.add(tool)
            log.warning("this gateway does not have the tool, and ignores its calls", tool=tool, runner=self.runner)

    async def _claim_start(self, start: Start, opened: OpenDispatch) -> bool:
        """Journal the start, and return whether the tool may run.

        It may if this is the token's first start, or the rerun of an idempotent tool. If another gateway has claimed
        the token, that gateway reports the result, after a restart if necessary.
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
        # Getting our own start back means that it was recorded, but a database failover may have lost an earlier start
        # of this token. Treat it as interrupted.
        self._unanswered[key] = start
        if opened.tool not in self._idempotent:
            self._answer_unknown(start)
            return False
        return True

    async def _answer_not_run(self, start: Start) -> None:
        """Report a call that was fenced between journaling its start and running its tool.

        It had no effect, unless a previous process ran the tool.
        """
        if (start.call_id, start.token) in self._unanswered:
            await self._answer(start, Outcome.UNKNOWN, None, _NEVER_ANSWERED)
        else:
            await self._answer(start, Outcome.FAILURE, None)

    # ---- reporting results -------------------------------------------------------------------------------------------

    def _record_answers(self, answers: Sequence[tuple[Start, RecordedAnswer]]) -> list[None]:
        """Journal a batch of results. The batch writer expects one return value per item."""
        self._starts.answer(answers)
        return [None] * len(answers)

    async def _answer(self, start: Start, outcome: Outcome, payload: bytes | None, why: str = "") -> None:
        """Journal a result, then send it. `reason` explains an unknown outcome."""
        answer = RecordedAnswer(new_id(why), outcome, payload)
        fenced: FencedError | None = None
        try:
            await self._answering.do((start, answer))
        except FencedError as error:
            # Another process has taken over this gateway's name and reported UNKNOWN for this start. Send the real
            # result anyway, as the only evidence of the effect: the processor rejects it and dispatches an undo.
            fenced = error
        await self._send(start, answer)
        if fenced is not None:
            raise fenced

    async def _send(self, start: Start, answer: RecordedAnswer) -> None:
        """Append the result, retrying until it is acknowledged. Drop the payload if it is too large."""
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
        """Replace an oversized result. A success becomes UNKNOWN and is undone, since the planner cannot get it."""
        self._unread.pop(answer.event_id, None)
        if answer.outcome is Outcome.SUCCESS:
            await self._answer(start, Outcome.UNKNOWN, None, Why.SIZE)
        else:
            await self._answer(start, answer.outcome, None)

    def _read_back(self, committed: CommittedDecision) -> None:
        """Settle a start once its result is decided, or replace the result if it was rejected as oversized."""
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
    """The fallback for unregistered tools when `unknown_tools` is "fail"."""
    raise NoEffect(f"no such tool: {run.tool}")

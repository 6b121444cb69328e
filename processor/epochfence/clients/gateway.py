"""A worker that runs tools for remote callers, without running one twice after a crash.

The gateway reads commands such as "run `reserve`" (*dispatches*) from the processor's log of decisions. If it crashes
after reserving, it reads that command again. So it keeps a durable *journal*, keyed by the call's id and the dispatch's
fencing token. `DispatchLoop` calls:

1. `_handle_dispatch`, which journals the start (`_claim_start`) and only then runs the tool. `_report_outcome` journals
   the result and only then sends it.
2. `_on_decision`, which sees the processor's decision on that result. Nothing is left to do: the start is *settled*.
3. `_save`, periodically, which journals that fact.
4. After a restart, `_open_journal` and `_recover`, for the unsettled starts. A result is resent with the same ids.
   Without one the tool may have run, so it is reported as UNKNOWN, or rerun if it is idempotent and still wanted.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Literal

from epochfence.clients.bodies import validate_tool_functions
from epochfence.clients.compensator_check import MissingCompensatorCheck
from epochfence.clients.connections.interface import Connection
from epochfence.clients.dispatch_loop import DispatchLoop
from epochfence.clients.function_runner import NoEffect, ToolFunction, ToolRun, run_tool, should_record_messages
from epochfence.clients.journal.batch_writer import BatchWriter
from epochfence.clients.journal.interfaces import Entry, Journal, RecordedAnswer, Start, StartJournal, SupportsErase
from epochfence.clients.misuse import require_async_connection, require_attribute
from epochfence.clients.open_dispatches import OpenDispatch
from epochfence.clients.option_rules import check_options
from epochfence.clients.round_trip import new_id, retry
from epochfence.clients.token import FenceToken
from epochfence.clients.tool_errors.declaration import NoEffectDeclaration, NoEffectOption, parse_error_matchers
from epochfence.clients.tool_errors.returned_errors import (
    ResultDeclaration,
    ResultPredicate,
    is_doubtful_result,
    require_predicate,
)
from epochfence.conventions.encrypted import ENCRYPTED, ERASED, describe_unreadable
from epochfence.errors import FencedError, TooLargeError, UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Logger
from epochfence.protocol.decisions import Dispatch
from epochfence.protocol.events import Result
from epochfence.protocol.vocabulary import Action, EventType, Outcome, Reason
from epochfence.system.threads import run_in_thread
from epochfence.wire.event_ids import ReasonCode, strip_detail

log = Logger()

JOURNAL_RETENTION_MS = 24 * 3600 * 1000
"""How long settled starts stay in the journal. This bounds how far another gateway of the runner may lag."""
_PRUNE_INTERVAL_MS = 3600 * 1000
_INTERRUPTED_REASON = "never answered"

ResultOption = ResultPredicate | Mapping[str, ResultPredicate | None] | None


class ToolGateway(DispatchLoop):
    """Runs the functions in `tools` for calls addressed to `runner`.

    - `tools`: tool name -> function.
    - `journal`: must be durable, and shared by all gateways of the runner.
    - `name`: defaults to `runner`. A new process locks out an older one with the same name. Keep it stable across
      restarts, so that the gateway finds its interrupted executions.
    - `idempotent`: tools that may run twice under one token.
    - `concurrency`, `concurrency_per_tool`: limits on running functions, overall and per tool. By default, tools share
      64 slots, and each is guaranteed 8 even when those are full.
    - `unknown_tools`: "leave" ignores calls to other tools, so that they run on another gateway or time out. "fail"
      reports FAILURE; use it only if no other gateway of the runner has additional tools.
    - `compensated_elsewhere`: suppresses the missing-compensator warning when other processes run the undos.
    - `no_effect`: exception classes and predicates, such as `is_refusal`, for errors that prove that a tool changed
      nothing. These are reported as FAILURE. Pass a dict to set them per tool.
    - `refused`, `failed`: predicates for errors that a tool returns, or dicts of them by tool. A value that `refused`
      covers is reported as FAILURE. Any other that `failed` covers is reported as UNKNOWN. A tool that a dict leaves
      out keeps the default. With `failed=None`, every value is a success.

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
        refused: ResultOption = None,
        failed: ResultOption = is_doubtful_result,
    ) -> None:
        check_options(runner=runner, idempotent=idempotent, unknown_tools=unknown_tools)
        validate_tool_functions(tools)
        no_effect_by_tool = no_effect if isinstance(no_effect, Mapping) else dict.fromkeys(tools, no_effect)
        refused_by_tool = _to_predicates_by_tool("refused", refused, tools)
        failed_by_tool = _to_predicates_by_tool("failed", failed, tools)
        named_tools = {
            "idempotent": idempotent,
            "no_effect": no_effect_by_tool,
            "refused": refused_by_tool,
            "failed": failed_by_tool,
        }
        for option, tool_names in named_tools.items():
            if missing := sorted(set(tool_names) - set(tools)):
                problem = f"`{option}` names tools that this gateway does not have: {', '.join(missing)}"
                raise UsageError(f"{problem}. Its tools are {list(tools)}")
        self._no_effect = {
            tool: NoEffectDeclaration(tool, parse_error_matchers(no_effect_by_tool.get(tool))) for tool in tools
        }
        self._results = {
            tool: ResultDeclaration(tool, refused_by_tool.get(tool), failed_by_tool.get(tool, is_doubtful_result))
            for tool in tools
        }
        super().__init__(connection, name or runner, self._is_for_this_runner, concurrency, concurrency_per_tool)
        require_async_connection(connection)
        self.runner = runner
        self._tools = dict(tools)
        self._journal = journal
        self._idempotent = frozenset(idempotent)
        self._unknown_tools = unknown_tools
        self._warned_tools: set[str] = set()
        self._compensator_check = None if compensated_elsewhere else MissingCompensatorCheck(connection)
        self._interrupted: dict[tuple[str, FenceToken], Start] = {}  # may have run before a crash or journal failover
        self._pending_reruns: dict[tuple[str, FenceToken], Start] = {}  # those from a crash whose tools are idempotent
        self._undecided_results: dict[str, tuple[Start, RecordedAnswer]] = {}  # by event_id, less its detail
        self._settled: list[Start] = []  # since the last save
        self._pruned_at_ms = 0

    def _is_for_this_runner(self, dispatch: Dispatch) -> bool:
        return dispatch.action is Action.CALL and dispatch.runner == self.runner

    def _is_dispatch_open(self, call_id: str, token: FenceToken) -> bool:
        """False once a later decision, such as a timeout, has ended the dispatch."""
        return self._dispatches.get(call_id, token) is not None

    # ---- lifecycle and journal ---------------------------------------------------------------------------------------

    async def _open_journal(self) -> Mapping[int, int]:
        topic_id = self._connection.decisions_topic_id
        require_attribute(self._journal, "starts", "journal", "FileJournal(path) or SqlJournal(engine)")
        self._start_journal: StartJournal = await run_in_thread(self._journal.starts, topic_id, self.runner, self.name)
        self._start_writer: BatchWriter[Start, Entry | None] = BatchWriter(self._start_journal.begin)
        self._result_writer: BatchWriter[tuple[Start, RecordedAnswer], None] = BatchWriter(self._record_results)
        for start, _, result in await run_in_thread(self._start_journal.unsettled):
            if result is None:
                self._interrupted[start.call_id, start.token] = start
            else:
                self._undecided_results[strip_detail(result.event_id)] = start, result
        return await run_in_thread(self._start_journal.positions)

    def _needs_finished_calls(self) -> bool:
        """Read old decisions at startup after all, if they may show that a journaled result needs no resend."""
        return bool(self._undecided_results)

    async def _recover(self) -> None:
        for start, result in list(self._undecided_results.values()):
            self._start_background_task(self._send(start, result))
        for key, start in self._interrupted.items():
            open_dispatch = self._dispatches.get(*key)
            if open_dispatch is not None and open_dispatch.tool in self._idempotent:
                self._pending_reruns[key] = start
            else:
                self._report_unknown(start)

    def _report_unknown(self, start: Start) -> None:
        log.warning("a tool was started and never answered, so its outcome is unknown", call_id=start.call_id)
        self._start_background_task(self._report_outcome(start, Outcome.UNKNOWN, None, _INTERRUPTED_REASON))

    async def _close(self) -> None:
        await self._start_writer.close()
        await self._result_writer.close()

    async def _save(self, positions: Mapping[int, int]) -> None:
        """Mark starts as settled before saving the read positions, since a restart will not reread their decisions."""
        if not self._stopping.is_set():
            too_late_to_rerun = [key for key in self._pending_reruns if not self._is_dispatch_open(*key)]
            for key in too_late_to_rerun:
                self._report_unknown(self._pending_reruns.pop(key))
        settled = list(self._settled)  # the reader may append more while these are written
        now_ms = self._connection.now_ms()
        await run_in_thread(self._start_journal.settle, settled, now_ms)
        if settled and isinstance(self._start_journal, SupportsErase):
            await run_in_thread(self._start_journal.erase, settled)  # only the results, which may be personal data
        del self._settled[: len(settled)]
        await run_in_thread(self._start_journal.move, positions)
        if now_ms - self._pruned_at_ms > _PRUNE_INTERVAL_MS:
            self._pruned_at_ms = now_ms
            await run_in_thread(self._start_journal.forget, now_ms - JOURNAL_RETENTION_MS)

    # ---- running a tool ----------------------------------------------------------------------------------------------

    async def _handle_dispatch(self, open_dispatch: OpenDispatch) -> None:
        function = self._tools.get(open_dispatch.tool)
        if function is None and self._unknown_tools == "leave":
            self._warn_unknown_tool(open_dispatch.tool)
            return
        dispatch = await self._load_dispatch(open_dispatch)
        unreadable = describe_unreadable(dispatch.arguments)
        if unreadable == ENCRYPTED:  # another gateway may have the key
            log.error("the keyring lacks a call's key, so this gateway leaves the call", call_id=open_dispatch.call_id)
            return
        start = Start(open_dispatch.call_id, open_dispatch.token, new_id(), open_dispatch.decided_at_ms)
        if not await self._claim_start(start, open_dispatch):
            return
        if unreadable == ERASED or not self._is_dispatch_open(open_dispatch.call_id, open_dispatch.token):
            await self._report_not_run(start)
            return
        run = ToolRun(
            call_id=open_dispatch.call_id,
            tool=open_dispatch.tool,
            arguments=dispatch.arguments,
            token=open_dispatch.token,
            idempotency_key=dispatch.idempotency_key,
            execution_id=start.execution_id,
            deadline_s=self._deadline_s(open_dispatch),
            attempt=open_dispatch.attempt,
        )
        if self._compensator_check is not None and function is not None:
            self._compensator_check.warn_if_missing(open_dispatch.tool)
        include_messages = should_record_messages(self._connection)
        no_effect = self._no_effect.get(open_dispatch.tool)
        function = function or _no_such_tool
        outcome, payload, reason = await run_tool(
            function, run, include_messages=include_messages, no_effect=no_effect, results=self._results.get(run.tool)
        )
        await self._report_outcome(start, outcome, payload, reason)

    def _warn_unknown_tool(self, tool: str) -> None:
        if tool not in self._warned_tools:
            self._warned_tools.add(tool)
            log.warning(
                "this gateway does not have the tool, and ignores its calls",
                tool=tool,
                runner=self.runner,
                what_to_do=f"its tools are {list(self._tools)}: "
                "check the name, and add it unless another gateway runs it",
            )

    async def _claim_start(self, start: Start, open_dispatch: OpenDispatch) -> bool:
        """Journal the start. Return whether the tool may run: for the first time, or again if it is idempotent."""
        key = open_dispatch.call_id, open_dispatch.token
        if self._pending_reruns.pop(key, None) is not None:
            await retry(lambda: run_in_thread(self._start_journal.begin_again, start))
            return True
        if key in self._interrupted:
            return False  # already reported as UNKNOWN
        existing = await self._start_writer.submit(start)
        if existing is None:
            return True
        if existing.start.execution_id != start.execution_id:
            return False  # the gateway that started it reports the result, after a restart if necessary
        # The journal has recorded our start, but returns it as a warning: a failover of its database may have lost an
        # earlier start with this token. So the tool may have run, just as after a crash.
        self._interrupted[key] = start
        if open_dispatch.tool not in self._idempotent:
            self._report_unknown(start)
            return False
        return True

    async def _report_not_run(self, start: Start) -> None:
        """Report a dispatch that ended while its start was being journaled. FAILURE promises that nothing ran."""
        if (start.call_id, start.token) in self._interrupted:
            await self._report_outcome(start, Outcome.UNKNOWN, payload=None, reason=_INTERRUPTED_REASON)
        else:
            await self._report_outcome(start, Outcome.FAILURE, payload=None)

    # ---- reporting results -------------------------------------------------------------------------------------------

    def _record_results(self, results: Sequence[tuple[Start, RecordedAnswer]]) -> list[None]:
        """The batch writer expects one return value per item."""
        self._start_journal.answer(results)
        return [None] * len(results)

    async def _report_outcome(self, start: Start, outcome: Outcome, payload: bytes | None, reason: str = "") -> None:
        result = RecordedAnswer(new_id(reason), outcome, payload)  # the id carries the reason for an unknown outcome
        stored = await self._encrypt_for_journal(self._build_event(start, result))
        result = RecordedAnswer(stored.event_id, outcome, stored.payload)
        fenced_error: FencedError | None = None
        try:
            await self._result_writer.submit((start, result))
        except FencedError as error:
            # Another process has taken over this gateway's name and reported UNKNOWN for this start. Send the real
            # result anyway, as the only evidence of the effect: the processor rejects it and dispatches an undo.
            fenced_error = error
        await self._send(start, result)
        if fenced_error is not None:
            raise fenced_error

    def _build_event(self, start: Start, result: RecordedAnswer) -> Result:
        return Result(
            event_id=result.event_id,
            call_id=start.call_id,
            epoch=start.token.epoch,
            incarnation=start.token.incarnation,
            execution_id=start.execution_id,
            outcome=result.outcome,
            payload=result.payload,
            source=self.name,
            occurred_at_ms=self._connection.now_ms(),
        )

    async def _send(self, start: Start, result: RecordedAnswer) -> None:
        event = self._build_event(start, result)
        self._undecided_results[strip_detail(result.event_id)] = start, result
        try:
            await retry(lambda: self._connection.append(event))
        except TooLargeError as error:
            if result.payload is None:
                raise
            log.warning("an answer could not be sent", call_id=start.call_id, why=str(error))
            await self._report_without_payload(start, result)

    async def _report_without_payload(self, start: Start, result: RecordedAnswer) -> None:
        """Replace an oversized result. A success becomes UNKNOWN and is undone, since the planner cannot get it."""
        self._undecided_results.pop(strip_detail(result.event_id), None)
        if result.outcome is Outcome.SUCCESS:
            await self._report_outcome(start, Outcome.UNKNOWN, payload=None, reason=ReasonCode.RESULT_TOO_LARGE)
        else:
            await self._report_outcome(start, result.outcome, payload=None)

    def _on_decision(self, committed: CommittedDecision) -> None:
        decision = committed.decision
        if decision.event is not EventType.RESULT:
            return
        event_id = strip_detail(decision.input.event_id)  # ours may have it encrypted
        if (undecided := self._undecided_results.get(event_id)) is None:
            return
        start, result = undecided
        if decision.call_id != start.call_id:  # an event_id is unique only within its call
            return
        del self._undecided_results[event_id]
        if decision.reason is Reason.OVERSIZED:
            log.warning("an answer is larger than max_body_bytes", call_id=start.call_id)
            self._start_background_task(self._report_without_payload(start, result))
        else:
            self._settled.append(start)


def _to_predicates_by_tool(
    option: str, given: ResultOption, tools: Collection[str]
) -> Mapping[str, ResultPredicate | None]:
    predicates = given if isinstance(given, Mapping) else dict.fromkeys(tools, given)
    for predicate in predicates.values():
        if predicate is not None:
            require_predicate(option, predicate)
    return predicates


async def _no_such_tool(run: ToolRun) -> None:
    raise NoEffect(f"no such tool: {run.tool}")

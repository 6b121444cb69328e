"""Observes the calls of a fence through the decisions that its recovery reads. It changes no call."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from epochfence.call_view import CallView, State, state_after
from epochfence.calls.monitoring.backlog import Backlog, Change
from epochfence.calls.monitoring.log_probe import LogProbe
from epochfence.calls.runtime import Calls
from epochfence.clients.cluster_retries import retry
from epochfence.clients.connections.log_reader import reader_of
from epochfence.clients.round_trip import end_tasks
from epochfence.errors import EpochfenceError
from epochfence.logger import Log
from epochfence.protocol.conventions.relations import undone_by
from epochfence.protocol.decisions import Decision

log = Log()

_IDS_IN_A_LINE = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class Health:
    """The answer of `Fence.health`. Times are in seconds."""

    ready: bool
    """Whether the fence has read the log, and calls can start as far as it knows."""
    reason: str | None
    """Why they cannot, or None."""
    log_age: float
    """The time since the fence last knew that it had read the whole log. 0 unless the log is a file or a cluster."""
    running_calls: int
    """The calls that wait or run in this process, including given-up calls whose tools have not returned."""
    pending_undos: int
    """The calls that are being undone and are not escalated, in all replicas of the agent."""
    escalated_calls: int
    """The calls that need an operator, in all replicas of the agent."""


class Monitor:
    """The monitor of one fence. `agent` begins the names of its tools in the log."""

    def __init__(self, calls: Calls, agent: str) -> None:
        self.backlog = Backlog(calls.unfinished)
        self._calls = calls
        self._agent = agent
        self._recovery = calls.recovery
        self._probe = LogProbe(calls.log.connection, self._recovery.compensator.until_current)
        self._closing_reason: str | None = None
        self._changed_since_start: set[str] | None = None
        """The calls whose state this start has read, until the earlier escalations are loaded."""

    @asynccontextmanager
    async def running(self, *, has_journal: bool) -> AsyncIterator[None]:
        """Observe the fence. Enter this before its recovery reads a decision, and leave it before the core closes."""
        self._recovery.observers.append(self._take)
        tasks = [asyncio.create_task(self._probe.run())]
        if has_journal:
            self._changed_since_start = set()
            tasks.append(asyncio.create_task(self._load_earlier_escalations(self._changed_since_start)))
        try:
            yield
        finally:
            self._closing_reason = "the fence is closing"
            if work := self._open_work():
                write = log.warning if "running_calls" in work else log.info
                write("the fence closes, and waits for its open work", **work)
            self._probe.close()
            await end_tasks(tasks)

    def health(self) -> Health:
        """The present health. Any thread may ask."""
        reason = self._closing_reason or self._probe.problem
        if reason is None and not self._knows_earlier_calls:
            reason = "the fence has not read the log yet"
        return Health(
            ready=reason is None,
            reason=reason,
            log_age=round(self._probe.age_s, 3),
            running_calls=len(self._calls.running()),
            pending_undos=len(self.calls_in_state(State.BEING_UNDONE)),
            escalated_calls=len(self.calls_in_state(State.NEEDS_A_PERSON)),
        )

    def calls_in_state(self, state: State) -> list[CallView]:
        """The agent's calls in this state. There are none until the log is read, because the backlog shows the past."""
        return self.backlog.in_state(state) if self._recovery.has_read_the_log.is_set() else []

    @property
    def _knows_earlier_calls(self) -> bool:
        return self._recovery.has_read_the_log.is_set() and self._changed_since_start is None

    # ---- decisions --------------------------------------------------------------------------------------------------

    def _take(self, decision: Decision) -> None:
        if self._changed_since_start is not None and state_after(decision) is not None:
            self._changed_since_start.add(decision.call_id)
        change = self.backlog.take(decision)
        if change is None:
            return
        is_news = self._recovery.has_read_the_log.is_set() or decision.call_id in self._calls.unfinished.runs
        if is_news:
            self._log(change, decision)

    def _log(self, change: Change, decision: Decision) -> None:
        """Every replica reads the decision, so only the one that looks after the call warns."""
        is_warning = change.is_trouble and self._recovery.is_made_here(decision.call_id)
        write = log.warning if is_warning else log.info
        details = {} if change.why is None else {"why": change.why}
        write(change.message, tool=decision.tool, call_id=_id_for_users(decision.call_id), **details)

    async def _load_earlier_escalations(self, changed_since_start: set[str]) -> None:
        """A journal lets the reading begin behind the escalated calls whose alerts were sent. They still count."""
        try:
            await self._recovery.has_read_the_log.wait()
            if self._recovery.compensator.has_skipped:
                escalated = (await retry(self._read_whole_backlog)).in_state(State.NEEDS_A_PERSON)
                self.backlog.add(call for call in escalated if call.call_id not in changed_since_start)
        except EpochfenceError as error:
            log.warning("calls that were escalated before this start are not counted", why=str(error))
        finally:
            self._changed_since_start = None

    async def _read_whole_backlog(self) -> Backlog:
        connection = self._calls.log.connection
        backlog = Backlog(self._calls.unfinished)
        start = await reader_of(connection).archived_to()
        first = await reader_of(connection).open_work(start, self._agent)
        for committed in first.decisions:
            backlog.take(committed.decision)
        async for batch in connection.read({**start, **first.next_offsets}):
            for committed in batch.decisions:
                backlog.take(committed.decision)
            if batch.caught_up:
                break
        return backlog

    # ---- the end ----------------------------------------------------------------------------------------------------

    def note_close_timeout(self) -> None:
        """Log the work that the fence abandons."""
        log.warning(
            "close_timeout is over: open work is left to another replica or the next start", **self._open_work()
        )

    def note_closed(self) -> None:
        """The fence has closed."""
        self._closing_reason = "the fence is closed"

    def _open_work(self) -> dict[str, object]:
        """The fields of a log line: the number of calls of each tool, and the first ids."""
        running = self._calls.running()
        undos = [(call.tool, call.call_id) for call in self.backlog.in_state(State.BEING_UNDONE)]
        call_ids = {_id_for_users(call_id) for _, call_id in (*running, *undos) if call_id}
        fields = {
            "running_calls": dict(Counter(tool for tool, _ in running)),
            "pending_undos": dict(Counter(tool for tool, _ in undos)),
            "call_ids": sorted(call_ids)[:_IDS_IN_A_LINE],
        }
        return {name: value for name, value in fields.items() if value}


def _id_for_users(call_id: str) -> str:
    """Users know the undo of a success by the id of that success."""
    return undone_by(call_id, {}) or call_id

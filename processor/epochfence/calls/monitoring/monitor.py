"""Reports a `Fence`'s health and logs the state changes of its calls.

The monitor is read-only. It observes the decisions that the fence's `CallRecovery` already consumes.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

from epochfence.calls.monitoring.backlog import Backlog
from epochfence.calls.monitoring.log_probe import LogProbe
from epochfence.calls.runtime import Calls
from epochfence.calls.undoing.shutdown import SLOW_CLOSE_S
from epochfence.clients.connections.interface import as_log_reader
from epochfence.clients.round_trip import retry
from epochfence.errors import EpochfenceError
from epochfence.logger import Logger
from epochfence.protocol.decisions import Decision
from epochfence.stories.call_view import CallView
from epochfence.stories.states import State, state_after
from epochfence.system.tasks import cancel_and_wait
from epochfence.wire.call_names import get_undo_target

log = Logger()

_MAX_LOGGED_IDS = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class Health:
    """The result of `Fence.health`. Times are in seconds."""

    ready: bool
    """Whether the fence has read the log, and calls can start as far as it knows."""
    reason: str | None
    """Why the fence is not ready, or None."""
    log_age: float
    """Time since the fence was last known to be caught up with the log. 0 unless the log is a file or a cluster."""
    running_calls: int
    """Calls waiting or running in this process, including aborted calls whose tools have not returned."""
    pending_undos: int
    """The calls that are being undone and are not escalated, in all replicas of the agent."""
    escalated_calls: int
    """The calls that need an operator, in all replicas of the agent."""


class Monitor:
    """Monitors one fence. `agent` is the prefix of its tool names in the log."""

    def __init__(self, runtime: Calls, agent: str) -> None:
        self.backlog = Backlog(runtime.unfinished)  # the calls that are in doubt, being undone or escalated
        self._runtime = runtime
        self._agent = agent
        self._recovery = runtime.recovery
        self._probe = LogProbe(runtime.log.connection, self._recovery.compensator.until_current)
        self._closing_reason: str | None = None
        self._slow_close_timer: asyncio.TimerHandle | None = None
        self._ids_changed_while_loading: set[str] | None = None
        """Calls whose newer state `_load_earlier_escalations` must not overwrite. None unless it is loading."""

    @asynccontextmanager
    async def running(self, *, has_journal: bool) -> AsyncIterator[None]:
        """Start monitoring. Enter before recovery reads its first decision, and exit before the runtime closes."""
        self._recovery.observers.append(self._on_decision)
        tasks = [asyncio.create_task(self._probe.run())]
        if has_journal:  # recovery then resumes from stored offsets, and skips older decisions
            self._ids_changed_while_loading = set()
            tasks.append(asyncio.create_task(self._load_earlier_escalations(self._ids_changed_while_loading)))
        try:
            yield
        finally:
            self._closing_reason = "the fence is closing"
            self._log_what_delays_close(is_overdue=False)
            self._probe.close()
            await cancel_and_wait(tasks)

    def health(self) -> Health:
        """Return the current health. Thread-safe."""
        reason = self._closing_reason or self._probe.problem
        if reason is None and not self._is_backlog_loaded:
            reason = "the fence has not read the log yet"
        return Health(
            ready=reason is None,
            reason=reason,
            log_age=round(self._probe.age_s, 3),
            running_calls=len(self._runtime.running()),
            pending_undos=len(self.calls_in_state(State.BEING_UNDONE)),
            escalated_calls=len(self.calls_in_state(State.NEEDS_A_PERSON)),
        )

    def calls_in_state(self, state: State) -> list[CallView]:
        """Return the agent's calls in this state. Empty during the initial catch-up, when the backlog is outdated."""
        return self.backlog.in_state(state) if self._recovery.caught_up.is_set() else []

    @property
    def _is_backlog_loaded(self) -> bool:
        return self._recovery.caught_up.is_set() and self._ids_changed_while_loading is None

    def _on_decision(self, decision: Decision) -> None:
        if self._ids_changed_while_loading is not None and state_after(decision) is not None:
            self._ids_changed_while_loading.add(decision.call_id)
        change = self.backlog.apply(decision)
        if change is None:
            return
        # Do not log the historical decisions that are replayed at startup, except for this process's own calls.
        if not self._recovery.caught_up.is_set() and decision.call_id not in self._runtime.unfinished.executions:
            return
        # Every replica sees the change, so only the one responsible for the call logs it as a warning.
        is_warning = change.is_problem and self._runtime.unfinished.is_local(decision.call_id)
        emit = log.warning if is_warning else log.info
        details = {} if change.reason is None else {"why": change.reason}
        emit(change.message, tool=decision.tool, call_id=_to_display_id(decision.call_id), **details)

    async def _load_earlier_escalations(self, changed_ids: set[str]) -> None:
        """Load the escalated calls that were skipped at startup because the journal shows their alerts as sent."""
        try:
            await self._recovery.caught_up.wait()
            if self._recovery.compensator.has_skipped:
                escalated = (await retry(self._read_full_backlog)).in_state(State.NEEDS_A_PERSON)
                self.backlog.add(call for call in escalated if call.call_id not in changed_ids)
        except EpochfenceError as error:
            log.warning("calls that were escalated before this start are not counted", why=str(error))
        finally:
            self._ids_changed_while_loading = None

    async def _read_full_backlog(self) -> Backlog:
        """Rebuild the backlog from the part of the log that is not archived.

        The reader first skips ahead where it can, returning only the decisions of unfinished calls. Each partition is
        then read on from where that stopped, or else from the end of the archive.
        """
        connection = self._runtime.log.connection
        backlog = Backlog(self._runtime.unfinished)
        archive_end_offsets = await as_log_reader(connection).archived_to()
        unfinished = await as_log_reader(connection).open_work(archive_end_offsets, self._agent)
        for record in unfinished.decisions:
            backlog.apply(record.decision)
        async for batch in connection.read({**archive_end_offsets, **unfinished.next_offsets}):
            for record in batch.decisions:
                backlog.apply(record.decision)
            if batch.caught_up:
                break
        return backlog

    def _log_what_delays_close(self, *, is_overdue: bool) -> None:
        """Log what delays the close. Waiting for an aborted call's tool is routine, unless that tool seems to hang."""
        work = self._summarize_what_delays_close()
        if not work:
            return
        message = "the fence closes, and waits for its open work"
        running_ids = {call_id for _, call_id in self._runtime.running()}
        aborted_ids = {run.call_id for run in self._runtime.unfinished.executions.values() if run.is_aborted}
        has_live_calls = bool(running_ids - aborted_ids)
        has_hanging_tools = bool(running_ids) and is_overdue
        if has_live_calls or has_hanging_tools:
            log.warning(message, **work)
        elif not is_overdue:
            log.info(message, **work)
            check_again = partial(self._log_what_delays_close, is_overdue=True)
            self._slow_close_timer = asyncio.get_running_loop().call_later(SLOW_CLOSE_S, check_again)

    def log_close_timeout(self) -> None:
        """Called if the fence stops waiting for its calls and undos while it closes."""
        work = self._summarize_what_delays_close()
        log.warning("close_timeout is over: open work is left to another replica or the next start", **work)

    def mark_closed(self) -> None:
        """Called last, once the runtime has closed."""
        self._closing_reason = "the fence is closed"
        if self._slow_close_timer is not None:
            self._slow_close_timer.cancel()

    def _summarize_what_delays_close(self) -> dict[str, object]:
        """Return log fields with the number of open calls per tool and a sample of their ids."""
        running = self._runtime.running()
        undos = [(call.tool, call.call_id) for call in self.backlog.in_state(State.BEING_UNDONE)]
        call_ids = {_to_display_id(call_id) for _, call_id in (*running, *undos) if call_id}
        fields = {
            "running_calls": dict(Counter(tool for tool, _ in running)),
            "pending_undos": dict(Counter(tool for tool, _ in undos)),
            "call_ids": sorted(call_ids)[:_MAX_LOGGED_IDS],
        }
        return {name: value for name, value in fields.items() if value}


def _to_display_id(call_id: str) -> str:
    """Map an undo call's id to that of the call it undoes, which is the id that users know."""
    return get_undo_target(call_id, labels={}) or call_id

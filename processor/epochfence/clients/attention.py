"""Alert the application when a call is *escalated*: left to an operator, for example because its undo keeps failing.

The alert goes to the application log and to the user's `on_attention` callback, which receives the call's summary.
It must arrive at least once, even across a crash. The compensator, which consumes the processor's decisions,
drives `AlertNotifier`:

1. `resume_from` at startup.
2. `apply` for each decision. One that escalates a call stays queued until the callback has returned.
3. `start_delivery` whenever it has caught up. Until then, an unread decision may have closed the call.
4. `hold_back_positions` before it saves its offsets, so that a restart reads the queued decisions again.

An *all-clear* reports that an escalated call has closed (was undone or kept), with the same guarantee. It is opt-in
(`with_all_clear`), because a callback written for an earlier release would mistake it for an alert.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from epochfence.clients.alert_queue import AlertOutcome, AlertQueue
from epochfence.clients.connections.interface import Connection
from epochfence.clients.connections.log_reader import as_log_reader
from epochfence.clients.function_runner import call_function
from epochfence.clients.recovery_policy import RecoveryPolicy
from epochfence.errors import EpochfenceError, require_callable
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Logger
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Action, EventType
from epochfence.stories.call_view import CallView
from epochfence.stories.commands import format_command
from epochfence.stories.states import State, state_after
from epochfence.stories.story import CallSummary
from epochfence.system.asyncio_compat import timeout

log = Logger()

AttentionFunction = Callable[[CallSummary], object]
"""A coroutine function, or a plain function, which runs in a thread."""

_HISTORY_TIMEOUT_S = 30.0
_CALLBACK_TIMEOUT_S = 60.0


@dataclass(frozen=True, slots=True)
class _WithAllClear:
    on_attention: AttentionFunction
    on_all_clear: AttentionFunction

    async def __call__(self, summary: CallSummary) -> None:
        await call_function(self.on_attention if summary.state.is_open else self.on_all_clear, summary)


def with_all_clear(on_attention: AttentionFunction, on_all_clear: AttentionFunction) -> AttentionFunction:
    """Build an `on_attention` callback that also reports when a call no longer needs an operator.

    `on_all_clear` receives the `Story` of an escalated call once it is undone or kept, and is retried if it raises.
    Raises UsageError if either argument is not callable.

    Example:

        from epochfence import Fence
        from epochfence.clients.attention import with_all_clear

        def open_ticket(story):
            print("open", story.call_id, story.cause)

        def close_ticket(story):
            print("close", story.call_id, story.headline)

        with Fence.start([], on_attention=with_all_clear(open_ticket, close_ticket)):
            pass
    """
    require_callable(on_attention, "on_attention")
    require_callable(on_all_clear, "on_all_clear")
    return _WithAllClear(on_attention, on_all_clear)


class AlertNotifier:
    """Tracks escalated calls of the tools that match `handles_tool`, and delivers their alerts.

    `callback` is the user's `on_attention`. `on_delivered` signals that the saved read positions may advance.
    `policy` wraps each delivery, so that replicas can agree on which of them sends it.
    """

    def __init__(
        self,
        connection: Connection,
        callback: AttentionFunction | None,
        handles_tool: Callable[[str], bool],
        on_delivered: Callable[[], None],
        policy: RecoveryPolicy | None = None,
    ) -> None:
        self._policy = policy or RecoveryPolicy()
        self._connection = connection
        self._callback = callback
        self._handles_tool = handles_tool
        self._queue = AlertQueue(self._deliver, on_done=on_delivered)
        self._view_by_call_id: dict[str, CallView] = {}
        """The tracked calls: each from its escalation until it closes."""
        self._unlogged_tool_by_call_id: dict[str, str] = {}

        # Only for deciding which calls get an all-clear.
        self._sends_all_clear = isinstance(callback, _WithAllClear)
        self._is_restart = False
        self._has_caught_up = False
        self._owed_all_clear: set[str] = set()
        self._watched_from_first_undo: set[str] = set()

    def resume_from(self, positions: Mapping[int, int]) -> None:
        self._is_restart = bool(positions)

    @property
    def needs_finished_calls(self) -> bool:
        """Whether closed calls must be read too, to clear alerts sent before a restart."""
        return self._sends_all_clear and self._is_restart

    def apply(self, committed: CommittedDecision) -> None:
        decision = committed.decision
        view = self._view_by_call_id.get(decision.call_id)
        if view is None or not view.is_continued_by(decision):  # untracked, or its call_id was reused
            self._apply_untracked(committed)
        elif view.apply(decision):  # returns whether the state changed
            self._on_state_change(view, committed)

    def _apply_untracked(self, committed: CommittedDecision) -> None:
        decision = committed.decision
        state = state_after(decision)  # None if the decision changes nothing
        if state is State.NEEDS_A_PERSON and self._handles_tool(decision.tool or ""):
            view = self._view_by_call_id[decision.call_id] = CallView.from_decisions(decision.call_id, [decision])
            self._on_state_change(view, committed)
        elif state is not None and self.needs_finished_calls and self._handles_tool(decision.tool or ""):
            self._clear_alert_from_before_restart(committed, state)

    def _clear_alert_from_before_restart(self, committed: CommittedDecision, state: State) -> None:
        """Queue a possible all-clear when a call closes that this process never saw escalated.

        The previous process may have sent an alert, so `_deliver_all_clear` checks the history. That is unnecessary if
        this process saw the call's first undo begin, because it would then have seen any escalation too.
        """
        decision = committed.decision
        if _dispatches_first_undo(decision):
            self._watched_from_first_undo.add(decision.call_id)
        elif decision.event is EventType.COMPENSATION and not state.is_open:
            if decision.call_id not in self._watched_from_first_undo:
                self._enqueue(committed)
            self._watched_from_first_undo.discard(decision.call_id)

    def _on_state_change(self, view: CallView, committed: CommittedDecision) -> None:
        if view.state is State.NEEDS_A_PERSON:
            self._on_escalated(view, committed)
            return
        self._withdraw_alert(view.call_id)
        if not view.state.is_open:
            self._on_closed(view.call_id, committed)

    def _on_escalated(self, view: CallView, committed: CommittedDecision) -> None:
        self._unlogged_tool_by_call_id[view.call_id] = view.tool
        if self._is_restart and not self._has_caught_up:  # the previous process may have delivered this alert
            self._owe_all_clear(view.call_id)
        self._enqueue(committed)

    def _withdraw_alert(self, call_id: str) -> None:
        self._unlogged_tool_by_call_id.pop(call_id, None)
        self._queue.discard(call_id)

    def _on_closed(self, call_id: str, committed: CommittedDecision) -> None:
        del self._view_by_call_id[call_id]
        self._watched_from_first_undo.discard(call_id)
        if call_id in self._owed_all_clear:
            self._enqueue(committed)

    def _owe_all_clear(self, call_id: str) -> None:
        if self._sends_all_clear:
            self._owed_all_clear.add(call_id)

    def _enqueue(self, committed: CommittedDecision) -> None:
        if self._callback is not None:
            self._queue.put(committed)

    def start_delivery(self) -> None:
        self._has_caught_up = True
        for call_id, tool in self._unlogged_tool_by_call_id.items():
            audit_command = format_command("audit timeline", call_id, log_options(self._connection))
            advice = "check its effect, then close it with `epochfence resolve`"
            log.error("a call needs a person", tool=tool, call_id=call_id, what_to_do=advice, see=audit_command)
        self._unlogged_tool_by_call_id.clear()
        self._queue.start()

    def hold_back_positions(self, positions: Mapping[int, int]) -> dict[int, int]:
        """Return the positions, rewound to each partition's first undelivered decision."""
        earliest = dict(positions)
        for committed in self._queue:
            earliest[committed.partition] = min(committed.offset, earliest.get(committed.partition, committed.offset))
        return earliest

    async def flush(self) -> None:
        """Wait until every pending notification has had one delivery attempt."""
        await self._queue.flush()

    async def close(self) -> None:
        """Stop delivering. Pending notifications are delivered after a restart."""
        await self._queue.close()

    async def _deliver(self, committed: CommittedDecision) -> AlertOutcome:
        call_id = committed.decision.call_id
        has_closed = call_id not in self._view_by_call_id
        try:
            return await (self._deliver_all_clear(committed) if has_closed else self._deliver_alert(committed))
        except Exception as error:  # noqa: BLE001 - the function is the user's
            log.error("on_attention raised, and is called again later", call_id=call_id, error=type(error).__name__)
            return AlertOutcome.RETRY

    async def _deliver_alert(self, committed: CommittedDecision) -> AlertOutcome:
        self._owe_all_clear(committed.decision.call_id)
        if not await self._policy.deliver_alert(committed, partial(self._invoke_callback, committed, summary=None)):
            return AlertOutcome.RETRY
        return AlertOutcome.DELIVERED

    async def _deliver_all_clear(self, committed: CommittedDecision) -> AlertOutcome:
        call_id = committed.decision.call_id
        summary = await fetch_summary(self._connection, committed)
        was_escalated = call_id in self._owed_all_clear or summary.was_escalated
        if summary.state.is_open or not was_escalated:
            return AlertOutcome.UNNECESSARY
        if not await self._policy.deliver_alert(committed, partial(self._invoke_callback, committed, summary)):
            return AlertOutcome.RETRY
        is_escalated_again = call_id in self._view_by_call_id
        if not is_escalated_again:
            self._owed_all_clear.discard(call_id)
        return AlertOutcome.DELIVERED

    async def _invoke_callback(self, committed: CommittedDecision, summary: CallSummary | None) -> None:
        assert self._callback is not None
        summary = summary or await fetch_summary(self._connection, committed)
        async with timeout(_CALLBACK_TIMEOUT_S):
            await call_function(self._callback, summary)


def _dispatches_first_undo(decision: Decision) -> bool:
    dispatch = decision.dispatch
    return dispatch is not None and dispatch.action is Action.COMPENSATE and dispatch.attempt == 1


def log_options(connection: Connection) -> str:
    """Return the CLI options that select this connection's log, or "" if they are unknown."""
    return str(getattr(connection, "log_options", ""))


async def fetch_summary(connection: Connection, committed: CommittedDecision) -> CallSummary:
    """Summarize a call up to this decision. The summary is partial if earlier records cannot be read in time."""
    summary = CallSummary(committed.decision.call_id, log_options=log_options(connection))
    tool_call_offset = committed.decision.incarnation
    with suppress(EpochfenceError, TimeoutError):
        async with timeout(_HISTORY_TIMEOUT_S):
            if tool_call_offset is not None:
                summary.apply_tool_call(await connection.tool_call(committed.partition, tool_call_offset))
            # The lambda is the stop condition, so all of them are read.
            for earlier in await as_log_reader(connection).decisions_before(committed, lambda _: False):
                summary.apply(earlier.decision)
    summary.apply(committed.decision)
    return summary

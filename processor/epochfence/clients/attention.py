"""Alert the application when a call is *escalated*: left to an operator, for example because its undo keeps failing.

The alert goes to the application log and to the user's `on_attention` callback, which receives the call's summary.
Nobody can know what a callback has heard in another process. So every process alerts of every open escalation, also of
those before its start, and the receiver deduplicates. The compensator, which consumes the processor's decisions, drives
`AlertNotifier`:

1. `resume_from` at startup, and `limit_skip` when it jumps over finished calls.
2. `apply` for each eventful decision. One that escalates a call stays queued until the callback has returned.
3. `start_delivery` whenever it has caught up. Until then, an unread decision may have closed the call.
4. `hold_back_positions` before it saves its offsets.

An alert is held while the call's request can still land, because a delivery receipt may end the doubt by then.

An *all-clear* reports that an escalated call has closed (its effect was undone or kept). It is opt-in
(`with_all_clear`), because a plain callback would mistake it for an alert. Sent alerts are not stored, so a call that
closes after the saved offsets gets an all-clear in three cases:

1. This process tried to deliver its alert.
2. This process read its escalation while catching up after a restart. The previous process may have sent the alert.
3. This process has skipped its escalation. Only the call's history can show that.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass

from epochfence.clients.alert_tracker import AlertTracker
from epochfence.clients.connections.interface import Batch, Connection, as_log_reader
from epochfence.clients.function_runner import call_function
from epochfence.errors import EpochfenceError, require_callable
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Logger
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Action, EventType
from epochfence.stories.call_view import CallView
from epochfence.stories.commands import format_command
from epochfence.stories.states import State, state_after
from epochfence.stories.story import Story
from epochfence.system.tasks import cancel_and_wait, timeout, wait_for_event

log = Logger()

AttentionFunction = Callable[[Story], object]
"""A coroutine function, or a plain function, which runs in a thread."""

_BATCH_SIZE = 16
_HISTORY_TIMEOUT_S = 30.0
_CALLBACK_TIMEOUT_S = 60.0


@dataclass(frozen=True, slots=True)
class _WithAllClear:
    on_attention: AttentionFunction
    on_all_clear: AttentionFunction

    async def __call__(self, summary: Story) -> None:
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
    """Tracks escalated calls, and delivers the alerts of the tools that match `handles_tool`.

    `callback` is the user's `on_attention`. `on_delivered` signals that the saved read positions may advance.
    """

    def __init__(
        self,
        connection: Connection,
        callback: AttentionFunction | None,
        handles_tool: Callable[[str], bool],
        on_delivered: Callable[[], None],
    ) -> None:
        self._connection = connection
        self._callback = callback
        self._handles_tool = handles_tool
        self._on_delivered = on_delivered
        self._tracker = AlertTracker[str, CommittedDecision]()  # by call_id, the decision that causes the message
        self._delivery: asyncio.Task[None] | None = None
        self._wake = asyncio.Event()
        self._batch_attempted = asyncio.Event()
        self._view_by_call_id: dict[str, CallView] = {}  # each call from its escalation until it closes
        self._escalations: dict[str, CommittedDecision] = {}  # of the calls that need an operator now
        self._unannounced: set[str] = set()  # those of them whose tool was not handled
        self._held: dict[str, asyncio.TimerHandle] = {}  # those of them whose request can still land
        self._pending_error_logs: dict[str, str] = {}  # call_id -> tool, for `start_delivery` to log
        self._sends_all_clears = isinstance(callback, _WithAllClear)
        self._saved_positions: Mapping[int, int] = {}  # at startup
        self._has_caught_up = False
        self._fully_observed_calls: set[str] = set()
        """Calls seen since their first undo attempt. No escalation precedes that, so case 3 cannot apply."""

    def resume_from(self, saved_positions: Mapping[int, int]) -> Mapping[int, int]:
        """Note the journal's offsets, and return those to start from. A callback needs the earlier escalations too."""
        self._saved_positions = dict(saved_positions)
        return saved_positions if self._callback is None else {}

    @property
    def _may_owe_all_clears(self) -> bool:
        """Whether calls may have closed since a previous process sent their alerts."""
        return self._sends_all_clears and bool(self._saved_positions)

    def limit_skip(self, skip: Batch) -> Batch:
        """Shorten a jump over finished calls, so that it passes none that may be owed an all-clear."""
        if not self._may_owe_all_clears:
            return skip
        ends = {
            partition: min(end, self._saved_positions.get(partition, 0)) for partition, end in skip.next_offsets.items()
        }
        decisions = [committed for committed in skip.decisions if committed.offset < ends[committed.partition]]
        return Batch(decisions, ends, caught_up=False)

    def apply(self, committed: CommittedDecision) -> None:
        decision = committed.decision
        view = self._view_by_call_id.get(decision.call_id)
        if view is None or not view.is_continued_by(decision):  # untracked, or its call_id was reused
            self._apply_untracked(committed)
        elif view.take(decision):  # returns whether the state changed
            self._on_state_change(view, committed)

    def _apply_untracked(self, committed: CommittedDecision) -> None:
        decision = committed.decision
        state = state_after(decision)  # None if the decision changes nothing
        if state is State.NEEDS_A_PERSON:
            view = self._view_by_call_id[decision.call_id] = CallView.of(decision.call_id, [decision])
            self._on_state_change(view, committed)
        elif state is not None and self._may_owe_all_clears and self._handles_tool(decision.tool or ""):
            if _dispatches_first_undo(decision):
                self._fully_observed_calls.add(decision.call_id)
            elif decision.event is EventType.COMPENSATION and not state.is_open:  # an undo's outcome closes the call
                if decision.call_id not in self._fully_observed_calls:
                    self._enqueue_all_clear(committed)  # `_deliver_all_clear` checks for case 3
                self._fully_observed_calls.discard(decision.call_id)

    def _on_state_change(self, view: CallView, committed: CommittedDecision) -> None:
        call_id = view.call_id
        if held := self._held.pop(call_id, None):
            held.cancel()
        if view.state is State.NEEDS_A_PERSON:
            self._escalations[call_id] = committed
            if (hold_ms := view.lands_until_ms - self._connection.now_ms()) > 0:
                self._held[call_id] = asyncio.get_running_loop().call_later(hold_ms / 1000, self._release, call_id)
            self._announce(call_id)
            return
        # The call has closed, or its undo is being retried, so an undelivered alert is obsolete.
        self._escalations.pop(call_id, None)
        self._unannounced.discard(call_id)
        self._pending_error_logs.pop(call_id, None)
        self._tracker.discard(call_id)
        if not view.state.is_open:
            del self._view_by_call_id[call_id]
            self._fully_observed_calls.discard(call_id)
            if call_id in self._tracker.uncleared:
                self._enqueue_all_clear(committed)

    def announce_open(self, *, again: bool) -> None:
        """Queue the alerts that waited for their tool to be handled. With `again`, queue all open ones."""
        for call_id in list(self._escalations if again else self._unannounced):
            self._announce(call_id)

    def _release(self, call_id: str) -> None:
        self._held.pop(call_id).cancel()
        self._announce(call_id)
        if self._has_caught_up:
            self.start_delivery()

    def _announce(self, call_id: str) -> None:
        if call_id in self._held:
            return
        tool = self._view_by_call_id[call_id].tool
        if not self._handles_tool(tool):
            self._unannounced.add(call_id)
            return
        self._unannounced.discard(call_id)
        self._pending_error_logs[call_id] = tool
        if self._may_owe_all_clears and not self._has_caught_up:
            self._tracker.uncleared.add(call_id)  # case 2
        if self._callback is not None:
            self._tracker.put(call_id, self._escalations[call_id])

    def _enqueue_all_clear(self, closing: CommittedDecision) -> None:
        if closing.offset >= self._saved_positions.get(closing.partition, 0):
            self._tracker.put(closing.decision.call_id, closing)
        else:  # a previous process has delivered it
            self._tracker.uncleared.discard(closing.decision.call_id)

    def start_delivery(self) -> None:
        self._has_caught_up = True
        for call_id, tool in self._pending_error_logs.items():
            audit_command = format_command("audit timeline", call_id, log_options(self._connection))
            advice = "check its effect, then close it with `epochfence resolve`"
            log.error("a call needs a person", tool=tool, call_id=call_id, what_to_do=advice, see=audit_command)
        self._pending_error_logs.clear()
        if self._tracker.has_unattempted:
            self._wake.set()  # cuts any backoff short
            if self._delivery is None or self._delivery.done():
                self._delivery = asyncio.get_running_loop().create_task(self._deliver_pending())

    def hold_back_positions(self, positions: Mapping[int, int]) -> dict[int, int]:
        """Return the offsets to save: before every undelivered all-clear, and after those of previous processes."""
        safe_positions = dict(positions)
        for committed in self._tracker.pending.values():
            if committed.decision.call_id not in self._escalations:
                partition = committed.partition
                safe_positions[partition] = min(committed.offset, safe_positions.get(partition, committed.offset))
        return {
            partition: max(offset, self._saved_positions.get(partition, 0))
            for partition, offset in safe_positions.items()
        }

    async def flush(self) -> None:
        """Wait until every pending notification has had one delivery attempt. A held one cannot wait any longer."""
        for call_id in list(self._held):
            self._release(call_id)
        while self._tracker.has_unattempted and self._delivery is not None and not self._delivery.done():
            self._batch_attempted.clear()
            await self._batch_attempted.wait()

    async def close(self) -> None:
        """Stop delivering. Pending notifications are delivered after a restart."""
        for held in self._held.values():
            held.cancel()
        self._held.clear()
        await cancel_and_wait([] if self._delivery is None else [self._delivery])

    async def _deliver_pending(self) -> None:
        tracker = self._tracker
        tracker.reset_backoff()
        try:
            while tracker.pending:
                self._wake.clear()
                call_ids = (tracker.list_unattempted() or tracker.list_retries())[:_BATCH_SIZE]
                have_ended = await asyncio.gather(*(self._attempt(tracker.pending[call_id]) for call_id in call_ids))
                self._batch_attempted.set()
                if not all(have_ended) and not tracker.has_unattempted:
                    await wait_for_event(self._wake, tracker.back_off())
        finally:
            self._batch_attempted.set()

    async def _attempt(self, committed: CommittedDecision) -> bool:
        """Make one attempt. Return False if the callback has raised."""
        call_id = committed.decision.call_id
        if not self._is_pending(committed):
            return True
        has_closed = call_id not in self._view_by_call_id
        try:
            await (self._deliver_all_clear(committed) if has_closed else self._deliver_alert(committed))
        except Exception as error:  # noqa: BLE001 - the function is the user's
            log.error("on_attention raised, and is called again later", call_id=call_id, error=type(error).__name__)
            if self._is_pending(committed):
                self._tracker.record_failure(call_id)
            return False
        if self._is_pending(committed):
            self._tracker.discard(call_id)
            self._on_delivered()
        return True

    def _is_pending(self, committed: CommittedDecision) -> bool:
        """A newer decision can make a message obsolete during any await."""
        return self._tracker.pending.get(committed.decision.call_id) is committed

    async def _deliver_alert(self, committed: CommittedDecision) -> None:
        if self._sends_all_clears:
            self._tracker.uncleared.add(committed.decision.call_id)  # case 1
        await self._invoke_callback(await fetch_summary(self._connection, committed))

    async def _deliver_all_clear(self, committed: CommittedDecision) -> None:
        call_id = committed.decision.call_id
        summary = await fetch_summary(self._connection, committed)
        was_escalated = call_id in self._tracker.uncleared or summary.has_needed_a_person
        if summary.state.is_open or not was_escalated:
            return
        await self._invoke_callback(summary)
        is_escalated_again = call_id in self._view_by_call_id
        if not is_escalated_again:
            self._tracker.uncleared.discard(call_id)

    async def _invoke_callback(self, summary: Story) -> None:
        assert self._callback is not None
        async with timeout(_CALLBACK_TIMEOUT_S):
            await call_function(self._callback, summary)


def _dispatches_first_undo(decision: Decision) -> bool:
    dispatch = decision.dispatch
    return dispatch is not None and dispatch.action is Action.COMPENSATE and dispatch.attempt == 1


def log_options(connection: Connection) -> str:
    """Return the CLI options that select this connection's log, or "" if they are unknown."""
    return str(getattr(connection, "log_options", ""))


async def fetch_summary(connection: Connection, committed: CommittedDecision) -> Story:
    """Summarize a call up to this decision. The summary is partial if earlier records cannot be read in time."""
    call_id = committed.decision.call_id
    summary = Story(call_id, log_options=log_options(connection), log_id=connection.decisions_topic_id)
    tool_call_offset = committed.decision.incarnation
    with suppress(EpochfenceError, TimeoutError):
        async with timeout(_HISTORY_TIMEOUT_S):
            if tool_call_offset is not None:
                summary.take_tool_call(await connection.tool_call(committed.partition, tool_call_offset))
            for earlier in await as_log_reader(connection).decisions_before(committed, lambda _: False):  # all of them
                summary.take(earlier.decision)
    summary.take(committed.decision)
    return summary

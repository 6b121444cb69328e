"""Send alerts for escalated calls to the application log and to the user's `on_attention` callback.

The compensator feeds every decision to `AlertNotifier`. The callback receives a `Story`, the summary of a call.
Delivery is at least once, even across crashes:

1. The decision that escalates a call stays queued until the callback has returned.
2. Until then, the saved read position stays at that decision, so a restart reads it again.
3. Nothing is delivered before the reader has caught up, because a later decision may have closed the call.

An *all-clear* reports that an escalated call has closed, with the same guarantee. It is opt-in (`with_all_clear`),
because a callback written for an earlier release would mistake it for an alert.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice

from epochfence.call_view import CallView, State, state_after
from epochfence.clients.connections.interface import Connection
from epochfence.clients.connections.log_reader import reader_of
from epochfence.clients.function_runner import call_function
from epochfence.clients.recovery_policy import RecoveryPolicy
from epochfence.clients.round_trip import end_tasks
from epochfence.errors import EpochfenceError, must_be_function
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Log
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Action, EventType
from epochfence.stories import Story
from epochfence.stories.commands import command
from epochfence.system.asyncio_compat import timeout
from epochfence.system.backoff import backoffs

log = Log()

AttentionFunction = Callable[[Story], object]
"""A coroutine function, or a plain function, which runs in a thread."""

_AT_ONCE = 16
_LOOK_BACK_S = 30.0
_FUNCTION_S = 60.0
_RETRY_FIRST_S = 1.0
_RETRY_MAX_S = 60.0


@dataclass(frozen=True, slots=True)
class _WithAllClear:
    """A callback that routes alerts and all-clears to separate functions."""

    on_attention: AttentionFunction
    on_all_clear: AttentionFunction

    async def __call__(self, story: Story) -> None:
        await call_function(self.on_attention if story.state.is_open else self.on_all_clear, story)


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
    must_be_function(on_attention, "on_attention")
    must_be_function(on_all_clear, "on_all_clear")
    return _WithAllClear(on_attention, on_all_clear)


class Attention:
    """Tracks escalated calls of the tools that match `handles_tool`, and delivers their alerts.

    `callback` is the user's `on_attention`. `on_delivered` signals that the saved read positions may advance.
    """

    def __init__(
        self,
        connection: Connection,
        function: AttentionFunction | None,
        is_ours: Callable[[str], bool],
        moved: Callable[[], None],
        policy: RecoveryPolicy | None = None,
    ) -> None:
        self._policy = policy or RecoveryPolicy()
        self._connection = connection
        self._function = function
        self._is_ours = is_ours
        self._moved = moved
        self._gives_all_clear = isinstance(function, _WithAllClear)
        self._is_resumed = False
        self._has_caught_up = False
        self._troubled: dict[str, CallView] = {}
        """Open calls that are or were escalated, by call_id."""
        self._alarmed: set[str] = set()
        """Calls whose alert may have been delivered, and whose all-clear has not."""
        self._given_up: set[str] = set()
        """Open calls whose abort this process has read. No previous process can have sent their alerts."""
        self._unlogged: dict[str, str] = {}
        """call_id -> tool, for alerts not yet written to the application log."""
        self._untold: dict[str, CommittedDecision] = {}
        """call_id -> the escalating or closing decision that awaits delivery."""
        self._untried: set[str] = set()
        """Calls in `_pending` that have had no delivery attempt yet."""
        self._wake = asyncio.Event()
        self._tried = asyncio.Event()
        self._telling: asyncio.Task[None] | None = None

    def begin_at(self, positions: Mapping[int, int]) -> None:
        """Detect a restart from the saved positions. The previous process may have sent alerts."""
        self._is_resumed = bool(positions)

    @property
    def needs_finished_calls(self) -> bool:
        """Whether closed calls must be read too, to clear alerts sent before a restart."""
        return self._gives_all_clear and self._is_resumed

    def take(self, committed: CommittedDecision) -> None:
        decision = committed.decision
        call = self._troubled.get(decision.call_id)
        if call is None or not call.is_continued_by(decision):
            self._take_untroubled(committed)
        elif call.take(decision):
            self._follow_change(call, committed)

    def _take_untroubled(self, committed: CommittedDecision) -> None:
        """Start tracking a call if this decision escalates it.

        After a restart, an untracked call that closes may have had an alert from the previous process. It is queued for
        an all-clear, unless this process has read its history from the abort onward.
        """
        decision = committed.decision
        state = state_after(decision)
        if state is State.NEEDS_A_PERSON and self._is_ours(decision.tool or ""):
            call = self._troubled[decision.call_id] = CallView.of(decision.call_id, [decision])
            self._follow_change(call, committed)
        elif state is not None and self._gives_all_clear and self._is_resumed and self._is_ours(decision.tool or ""):
            if _gives_up(decision):
                self._given_up.add(decision.call_id)
            elif decision.event is EventType.COMPENSATION and not state.is_open:
                if decision.call_id not in self._given_up:
                    # `_deliver` checks whether the call was ever escalated.
                    self._queue(committed)
                self._given_up.discard(decision.call_id)

    def _follow_change(self, call: CallView, committed: CommittedDecision) -> None:
        """Queue an alert on escalation. Otherwise drop any pending alert, and queue the all-clear on close."""
        call_id = call.call_id
        if call.state is State.NEEDS_A_PERSON:
            self._unlogged[call_id] = call.tool
            if self._is_resumed and not self._has_caught_up:
                # The previous process may have delivered this alert already.
                self._note_alarm(call_id)
            self._queue(committed)
            return
        self._unlogged.pop(call_id, None)
        self._untold.pop(call_id, None)
        self._untried.discard(call_id)
        if call.state.is_open:
            return
        del self._troubled[call_id]
        self._given_up.discard(call_id)
        if call_id in self._alarmed:
            self._queue(committed)

    def _note_alarm(self, call_id: str) -> None:
        if self._gives_all_clear:
            self._alarmed.add(call_id)

    def _queue(self, committed: CommittedDecision) -> None:
        if self._function is not None:
            self._untold[committed.decision.call_id] = committed
            self._untried.add(committed.decision.call_id)

    def tell(self) -> None:
        """Log new alerts and start delivering them. Call this only once the reader has caught up."""
        self._has_caught_up = True
        for call_id, tool in self._unlogged.items():
            see = command("audit timeline", call_id, log_options(self._connection))
            log.error("a call needs a person", tool=tool, call_id=call_id, see=see)
        self._unlogged.clear()
        if self._untried:
            self._wake.set()
            if self._telling is None or self._telling.done():
                self._telling = asyncio.get_running_loop().create_task(self._tell_all())

    def held(self, positions: Mapping[int, int]) -> dict[int, int]:
        """Return the positions, rewound to each partition's first undelivered decision."""
        earliest = dict(positions)
        for committed in self._untold.values():
            earliest[committed.partition] = min(committed.offset, earliest.get(committed.partition, committed.offset))
        return earliest

    async def finish(self) -> None:
        """Wait until every pending notification has had one delivery attempt."""
        while self._untried and self._telling is not None and not self._telling.done():
            self._tried.clear()
            await self._tried.wait()

    async def close(self) -> None:
        """Stop delivering. Pending notifications are delivered after a restart."""
        await end_tasks([] if self._telling is None else [self._telling])

    async def _tell_all(self) -> None:
        """Deliver in concurrent batches, backing off when only retries remain."""
        delays_s = backoffs(_RETRY_FIRST_S, _RETRY_MAX_S)
        try:
            while self._untold:
                self._wake.clear()
                waiting = (committed for committed in self._untold.values() if self._is_next(committed))
                batch = list(islice(waiting, _AT_ONCE))
                told = await asyncio.gather(*map(self._tell_one, batch))
                self._tried.set()
                if not all(told) and not self._untried:
                    with suppress(TimeoutError):
                        async with timeout(next(delays_s)):
                            await self._wake.wait()
        finally:
            self._tried.set()

    def _is_next(self, committed: CommittedDecision) -> bool:
        """Whether the decision may join the next batch. First attempts take priority over retries."""
        return not self._untried or committed.decision.call_id in self._untried

    async def _tell_one(self, committed: CommittedDecision) -> bool:
        """Return whether delivery succeeded."""
        call_id = committed.decision.call_id
        try:
            is_told = await self._call_function(committed)
        except Exception as error:  # noqa: BLE001 - the function is the user's
            log.error("on_attention raised, and is called again later", call_id=call_id, error=type(error).__name__)
            is_told = False
        if self._untold.get(call_id) is committed:
            self._untried.discard(call_id)
            del self._untold[call_id]
            if is_told:
                self._moved()
            else:
                # Reinserting moves the retry to the end of the queue.
                self._untold[call_id] = committed
        return is_told

    async def _call_function(self, committed: CommittedDecision) -> bool:
        """Send the call's alert or all-clear, if it is still due. Return False if it must be retried."""
        call_id = committed.decision.call_id
        if self._untold.get(call_id) is not committed:
            return True  # a newer decision has come since the batch was chosen
        story = None
        if call_id in self._troubled:
            self._note_alarm(call_id)
        else:
            # The call has closed. It gets an all-clear only if it was escalated.
            story = await story_up_to(self._connection, committed)
            if story.state.is_open or not (call_id in self._alarmed or story.has_needed_a_person):
                return True
        is_told = await self._policy.deliver_alert(committed, partial(self._send, committed, story))
        if is_told and story is not None and call_id not in self._troubled:
            self._alarmed.discard(call_id)
        return is_told

    async def _send(self, committed: CommittedDecision, story: Story | None) -> None:
        assert self._function is not None
        story = story or await story_up_to(self._connection, committed)
        async with timeout(_FUNCTION_S):
            await call_function(self._function, story)


def _gives_up(decision: Decision) -> bool:
    dispatch = decision.dispatch
    return dispatch is not None and dispatch.action is Action.COMPENSATE and dispatch.attempt == 1


def log_options(connection: Connection) -> str:
    """Return the CLI options that select this connection's log, or "" if they are unknown."""
    return str(getattr(connection, "log_options", ""))


async def story_up_to(connection: Connection, committed: CommittedDecision) -> Story:
    """Summarize a call up to this decision. The summary is partial if earlier records cannot be read in time."""
    story = Story(committed.decision.call_id, log_options=log_options(connection))
    incarnation = committed.decision.incarnation
    with suppress(EpochfenceError, TimeoutError):
        async with timeout(_LOOK_BACK_S):
            if incarnation is not None:
                story.take_tool_call(await connection.tool_call(committed.partition, incarnation))
            for earlier in await reader_of(connection).decisions_before(committed, lambda _: False):
                story.take(earlier.decision)
    story.take(committed.decision)
    return story

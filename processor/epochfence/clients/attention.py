"""Tells a program about the calls that need an operator: in its own log, and through its function `on_attention`.

Each call is told at least once, through a crash at any line:

1. The decision after which a call needs an operator waits here, until the function has returned for it.
2. Meanwhile the position where the next start begins to read stays at that decision.
3. Nothing is told before all committed decisions were read, because a later one may have closed the call.

An *all-clear* says that such a call has ended. It takes the same three steps, and is only sent if the program asks for
it with `with_all_clear`: a function of an earlier release would take it for an alert.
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
    """Two functions of the user as one: the first gets the alerts, and the second the all-clears."""

    on_attention: AttentionFunction
    on_all_clear: AttentionFunction

    async def __call__(self, story: Story) -> None:
        await call_function(self.on_attention if story.state.is_open else self.on_all_clear, story)


def with_all_clear(on_attention: AttentionFunction, on_all_clear: AttentionFunction) -> AttentionFunction:
    """A value for the option `on_attention` that also tells when a call needs no operator any more.

    `on_all_clear` gets the `Story` of a call that has needed an operator, when the call is undone or kept. If it
    raises, it is called again later. Raises UsageError if one of the two is no function.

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
    """Sends alerts for the escalated calls, of the tools for which `is_ours` is true.

    `function` is the user's `on_attention`. `moved` is called when a call was told, because the position in `held` may
    then move on.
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
        """The calls that have needed an operator, until they end."""
        self._alarmed: set[str] = set()
        """The calls whose alert may have reached an operator, until their all-clear has."""
        self._given_up: set[str] = set()
        """The open calls whose giving up this start has read. No earlier start has raised an alert for them."""
        self._unlogged: dict[str, str] = {}
        """The tool of each call whose alert the program has not logged yet, by call_id."""
        self._untold: dict[str, CommittedDecision] = {}
        """The decision that raises the alert of each call, or that ends the call."""
        self._untried: set[str] = set()
        """The calls in `_untold` for which the user's function has not been called yet."""
        self._wake = asyncio.Event()
        self._tried = asyncio.Event()
        self._telling: asyncio.Task[None] | None = None

    def begin_at(self, positions: Mapping[int, int]) -> None:
        """Note the positions that an earlier start has stored. That start may have raised alerts."""
        self._is_resumed = bool(positions)

    @property
    def needs_finished_calls(self) -> bool:
        """Whether an earlier start may have left alerts whose calls have ended since, and need their all-clear."""
        return self._gives_all_clear and self._is_resumed

    def take(self, committed: CommittedDecision) -> None:
        """Take the next decision of its partition."""
        decision = committed.decision
        call = self._troubled.get(decision.call_id)
        if call is None or not call.is_continued_by(decision):
            self._take_untroubled(committed)
        elif call.take(decision):
            self._follow_change(call, committed)

    def _take_untroubled(self, committed: CommittedDecision) -> None:
        """Begin to follow a call if it needs an operator now.

        After a restart, a call that ends may have had its alert from the earlier start. So it is queued for an
        all-clear, unless this start has read that it was given up.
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
                    self._queue(committed)  # its story will show whether it has needed an operator
                self._given_up.discard(decision.call_id)

    def _follow_change(self, call: CallView, committed: CommittedDecision) -> None:
        """Handle a change of a followed call.

        If it needs an operator now, its alert is queued. Otherwise a waiting alert is dropped, and at the call's end
        its all-clear is queued.
        """
        call_id = call.call_id
        if call.state is State.NEEDS_A_PERSON:
            self._unlogged[call_id] = call.tool
            if self._is_resumed and not self._has_caught_up:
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
        """Remember that an operator may have got an alert for this call, so that it gets an all-clear."""
        if self._gives_all_clear:
            self._alarmed.add(call_id)

    def _queue(self, committed: CommittedDecision) -> None:
        """Keep a decision until the user's function has been told of its call. It replaces an older one of the call."""
        if self._function is not None:
            self._untold[committed.decision.call_id] = committed
            self._untried.add(committed.decision.call_id)

    def tell(self) -> None:
        """Begin to tell the calls. Call this when `take` has got all committed decisions."""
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
        """The positions, moved back to the first decision of each partition that is not told yet."""
        earliest = dict(positions)
        for committed in self._untold.values():
            earliest[committed.partition] = min(committed.offset, earliest.get(committed.partition, committed.offset))
        return earliest

    async def finish(self) -> None:
        """Wait until the function has been tried for each call."""
        while self._untried and self._telling is not None and not self._telling.done():
            self._tried.clear()
            await self._tried.wait()

    async def close(self) -> None:
        """Stop. The next start tells the rest."""
        await end_tasks([] if self._telling is None else [self._telling])

    async def _tell_all(self) -> None:
        """Call the user's function for the queued calls, 16 at a time.

        If only failed ones are left, pause between rounds.
        """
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
        """Whether this decision may be told in the next round. Calls that were never tried come before second tries."""
        return not self._untried or committed.decision.call_id in self._untried

    async def _tell_one(self, committed: CommittedDecision) -> bool:
        """Try to tell one call, and return whether that worked. After an error it goes to the end of the queue."""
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
                self._untold[call_id] = committed  # behind the others
        return is_told

    async def _call_function(self, committed: CommittedDecision) -> bool:
        """Have the call's story sent as an alert or as an all-clear. Returns False if that must be retried."""
        call_id = committed.decision.call_id
        if self._untold.get(call_id) is not committed:
            return True  # a newer decision has come since the batch was chosen
        story = None
        if call_id in self._troubled:
            self._note_alarm(call_id)
        else:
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
    """Whether this decision releases the first undo of its call."""
    dispatch = decision.dispatch
    return dispatch is not None and dispatch.action is Action.COMPENSATE and dispatch.attempt == 1


def log_options(connection: Connection) -> str:
    """The options by which a command finds the connection's log. Empty if they are not known."""
    return str(getattr(connection, "log_options", ""))


async def story_up_to(connection: Connection, committed: CommittedDecision) -> Story:
    """The story of a call up to this decision. If earlier records cannot be read in time, it lacks their facts."""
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

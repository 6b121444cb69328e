"""Tells a program about the calls that need a person: in its own log, and through its function `on_attention`.

Each call is told at least once, through a crash at any line:

1. The decision after which a call needs a person waits here, until the function has returned for it.
2. Meanwhile the position where the next start begins to read stays at that decision.
3. Nothing is told before all committed decisions were read, because a later one may have closed the call.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import islice

from epochfence.clients.connections.interface import Connection, LooksBack
from epochfence.clients.handlers import call_function
from epochfence.clients.round_trip import end_tasks
from epochfence.errors import EpochfenceError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Log
from epochfence.stories import State, Story, state_after
from epochfence.stories.commands import command
from epochfence.system.asyncio_compat import timeout

log = Log()

AttentionFunction = Callable[[Story], object]
"""A coroutine function, or a plain function, which runs in a thread."""

_AT_ONCE = 16
_LOOK_BACK_S = 30.0
_FUNCTION_S = 60.0
_RETRY_FIRST_S, _RETRY_MAX_S = 1.0, 60.0


class Attention:
    """The calls that need a person, of the tools for which `is_ours` is true. `moved` is called when one was told."""

    def __init__(
        self,
        connection: Connection,
        function: AttentionFunction | None,
        is_ours: Callable[[str], bool],
        moved: Callable[[], None],
    ) -> None:
        self._connection, self._function, self._is_ours, self._moved = connection, function, is_ours, moved
        self._known: set[str] = set()
        """The calls that need a person now."""
        self._unlogged: dict[str, str] = {}
        """call_id -> tool."""
        self._untold: dict[str, CommittedDecision] = {}
        self._untried: set[str] = set()
        self._wake, self._tried = asyncio.Event(), asyncio.Event()
        self._telling: asyncio.Task[None] | None = None

    def take(self, found: CommittedDecision) -> None:
        """Take the next decision of its partition."""
        state, call_id, tool = state_after(found.decision), found.decision.call_id, found.decision.tool or ""
        if state is None or (state is State.NEEDS_A_PERSON) == (call_id in self._known):
            return
        if call_id in self._known:
            self._known.discard(call_id)
            self._untried.discard(call_id)
            self._unlogged.pop(call_id, None)
            self._untold.pop(call_id, None)
        elif self._is_ours(tool):
            self._known.add(call_id)
            self._unlogged[call_id] = tool
            if self._function is not None:
                self._untold[call_id] = found
                self._untried.add(call_id)

    def tell(self) -> None:
        """Begin to tell the calls. Call this when `take` has got all committed decisions."""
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
        for found in self._untold.values():
            earliest[found.partition] = min(found.offset, earliest.get(found.partition, found.offset))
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
        pause_s = _RETRY_FIRST_S
        try:
            while self._untold:
                self._wake.clear()
                waiting = (found for found in self._untold.values() if self._is_next(found))
                batch = list(islice(waiting, _AT_ONCE))
                told = await asyncio.gather(*map(self._tell_one, batch))
                self._tried.set()
                if not all(told) and not self._untried:
                    with suppress(TimeoutError):
                        async with timeout(pause_s):
                            await self._wake.wait()
                    pause_s = min(2 * pause_s, _RETRY_MAX_S)
        finally:
            self._tried.set()

    def _is_next(self, found: CommittedDecision) -> bool:
        """A new call comes before a second try."""
        return not self._untried or found.decision.call_id in self._untried

    async def _tell_one(self, found: CommittedDecision) -> bool:
        assert self._function is not None
        call_id, is_told = found.decision.call_id, True
        try:
            story = await story_up_to(self._connection, found)
            async with timeout(_FUNCTION_S):
                await call_function(self._function, story)
        except Exception as error:  # noqa: BLE001 - the function is the user's
            log.error("on_attention raised, and is called again later", call_id=call_id, error=type(error).__name__)
            is_told = False
        if self._untold.get(call_id) is found:
            self._untried.discard(call_id)
            del self._untold[call_id]
            if is_told:
                self._moved()
            else:
                self._untold[call_id] = found  # behind the others
        return is_told


def log_options(connection: Connection) -> str:
    """The options by which a command finds the connection's log. Empty if they are not known."""
    return str(getattr(connection, "log_options", ""))


async def story_up_to(connection: Connection, found: CommittedDecision) -> Story:
    """The story of a call up to this decision. If earlier records cannot be read in time, it lacks their facts."""
    story, incarnation = Story(found.decision.call_id, log_options=log_options(connection)), found.decision.incarnation
    with suppress(EpochfenceError, TimeoutError):
        async with timeout(_LOOK_BACK_S):
            if incarnation is not None:
                story.take_tool_call(await connection.tool_call(found.partition, incarnation))
            if isinstance(connection, LooksBack):
                for earlier in await connection.decisions_before(found, lambda _: False):
                    story.take(earlier.decision)
    story.take(found.decision)
    return story

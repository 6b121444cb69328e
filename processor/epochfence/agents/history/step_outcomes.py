"""Knows which calls of `fence.step` have reached their callers, until a bookmark or the log records that.

A success that was returned is in the program's memory, and a crash may still lose it. So it counts as received only:

1. for the next `fence.missed` of this process, whose bookmark covers it from then on;
2. for every process, once this fence has closed without an error.
"""

from asyncio import CancelledError
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from epochfence.calls import Calls, Ended
from epochfence.calls.call_log import CallLog
from epochfence.calls.conversations import IS_AWAITED
from epochfence.calls.runtime import Started
from epochfence.clients.outcomes import Committed
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallTold
from epochfence.system.bounded_dict import BoundedDict

TOOL_CALL = "tool_call"
"""The field of a step's request that has the step's tool_call_id and the tool's name."""

_MOST_REMEMBERED = 10_000


class StepOutcomes:
    """The record of one fence. Use it in the fence's event loop."""

    def __init__(self) -> None:
        self._waiting: Counter[str] = Counter()
        """The number of waiting callers, by the name of their step."""
        self._cancelled: dict[str, None] = BoundedDict(_MOST_REMEMBERED)
        self._returned: dict[tuple[str, str], Mapping[str, Any]] = BoundedDict(_MOST_REMEMBERED)
        """(conversation, call_id) -> the note of the request."""
        self._has_reader = False
        self.stopped: dict[str, None] = BoundedDict(_MOST_REMEMBERED)
        """The short names of the calls of models whose newest caller has stopped waiting."""

    async def wait(self, calls: Calls, started: Started) -> Ended:
        """Wait for a call on behalf of its caller, and note whether the caller gets a success."""
        request = started.call.request
        if request.conversation is None or TOOL_CALL not in request.note:
            return await self._wait_for_model(calls, started)
        step = request.identity.step
        self._waiting[step] += 1
        try:
            ended = await calls.wait(started)
        except BaseException:
            self._cancelled[step] = None
            raise
        finally:
            self._waiting[step] -= 1
            if not self._waiting[step]:
                del self._waiting[step]
        if isinstance(ended.outcome, Committed):
            self._returned[request.conversation, ended.outcome.call_id] = request.note
        return ended

    async def _wait_for_model(self, calls: Calls, started: Started) -> Ended:
        path = started.call.request.note.get("path")
        if not path:
            return await calls.wait(started)
        outermost = path[0][0]
        self.stopped.pop(outermost, None)
        try:
            return await calls.wait(started)
        except CancelledError:
            self.stopped[outermost] = None
            raise

    def is_lost(
        self, conversation: str, entry: Mapping[str, Any], is_known: Callable[[str, str], bool] | None
    ) -> bool | None:
        """Whether the history lacks the outcome of a step's request. None while its caller still waits."""
        step = entry.get("step")
        if step in self._waiting:
            return None
        if is_known is not None and not is_known(*entry[TOOL_CALL]):
            return True
        if step is None or entry.get(IS_AWAITED) or (conversation, entry["call"]) in self._returned:
            return False
        return is_known is None or step in self._cancelled

    def note_bookmarked(self, conversation: str, call_ids: Iterable[str]) -> None:
        """Rule 1: the program has got a bookmark that covers these calls."""
        self._has_reader = True
        for call_id in call_ids:
            self._returned.pop((conversation, call_id), None)

    def forget(self) -> None:
        """The program has failed, and may not have stored what it got."""
        self._returned.clear()

    async def record(self, calls: CallLog, agent: str) -> None:
        """Rule 2. A program that never asks for missed calls writes nothing."""
        while self._has_reader and self._returned:
            (conversation, call_id), note = self._returned.popitem()
            await calls.ledger(ledgers.conversation(conversation)).append(CallTold(call_id, agent, note))

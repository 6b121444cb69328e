"""Keep a repeated undo from removing the effect of a later call on the same backend object.

"Book seat 12" times out and is undone. A new call books seat 12 again. Then the first call's result arrives late, and
triggers another undo, which would cancel the new booking. An operator has to decide instead.

Seat 12 is the *target* of both calls. Later calls on it are looked for in memory, in the old part of the log that this
replica skipped at startup or has forgotten, and in a list in the log where calls register themselves by target.
"""

from collections.abc import Awaitable, Callable

from epochfence.calls.call_log import CallLog
from epochfence.calls.recovery.open_calls import OpenCalls, Target, get_namespace, list_targets, was_closed_before_undo
from epochfence.calls.recovery.skipped_calls import SkippedCalls
from epochfence.calls.recovery.unfinished_call import UnfinishedCall
from epochfence.calls.tools import PersonNeeded, Tool
from epochfence.clients.compensator import Compensator
from epochfence.logger import Logger

log = Logger()


class LaterCallFinder:
    """`compensator` is this replica's reader of the log. Pass each decision that it reads to `apply`."""

    def __init__(
        self,
        call_log: CallLog,
        open_calls: OpenCalls,
        compensator: Compensator,
        catch_up_with_log: Callable[[], Awaitable[None]],
    ) -> None:
        self._call_log = call_log
        self._open_calls = open_calls
        self._log_reader = compensator
        self._catch_up_with_log = catch_up_with_log
        self._skipped_calls = SkippedCalls(call_log.connection, open_calls.tools)
        self.apply = self._skipped_calls.apply
        self.close = self._skipped_calls.close
        self.first_caught_up_ms = 0
        """Set by the owner when the reader first reaches the end of the log. It has skipped nothing since."""

    async def escalate_if_any_has_effect(
        self,
        tool: Tool,
        arguments: bytes | None,
        since_ms: int,
        get_call_or_raise_if_obsolete: Callable[[], UnfinishedCall],
    ) -> None:
        """Raise PersonNeeded if a call since `since_ms`, when ours was requested, may have an effect on its target.

        `get_call_or_raise_if_obsolete` returns our call, the one that is being undone.
        """
        targets = list_targets(tool, arguments)
        if not targets:
            return
        await self._catch_up_with_log()
        call = get_call_or_raise_if_obsolete()
        later_ids = []
        for target in targets:
            later_ids += await self._find_in_skipped_log_and_memory(call, target, since_ms)
            later_ids += await self._find_registered(call, target, since_ms, get_namespace(tool, arguments))
        get_call_or_raise_if_obsolete()
        for later_id in dict.fromkeys(later_ids):
            if await self._call_log.may_have_effect(later_id) is not False:  # None: the call has expired
                log.warning("an undo has spared an equal call", call_id=call.call_id, equal_call_id=later_id)
                raise PersonNeeded("an equal call was made since, and the undo could remove its effect")

    async def _find_registered(self, call: UnfinishedCall, target: Target, since_ms: int, namespace: str) -> list[str]:
        later_ids = []
        registered = await self._call_log.open_equal_calls(*target, namespace)
        async for record in registered.iter_newest_first(await registered.fetch_head()):
            if record.at_ms < since_ms or record.entry.call_id == call.call_id:
                break
            later_ids.append(record.entry.call_id)
        return later_ids

    async def _find_in_skipped_log_and_memory(self, call: UnfinishedCall, target: Target, since_ms: int) -> list[str]:
        # A late result can reopen a call that ended before this replica started. Later calls may then be skipped too.
        was_reopened = was_closed_before_undo(call) or call.late_result_after_close is not None
        may_be_skipped = self._log_reader.has_skipped and since_ms < self.first_caught_up_ms
        must_search = was_reopened and (may_be_skipped or self._open_calls.targets.may_be_incomplete(target, since_ms))
        skipped = await self._skipped_calls.find_duplicates(target, since_ms) if must_search else []
        other_skipped = [call_id for call_id in skipped if call_id != call.call_id]
        return self._open_calls.targets.find_duplicates_since(call.call_id, target, since_ms) + other_skipped

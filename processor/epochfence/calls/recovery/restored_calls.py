"""Handle the calls that were open at a recovery point, which `epochfence import` has escalated.

The old log went on, so `charge` may have run, and its caller may have been told so. Only evidence or a request ends it:

    the tool finishes, and has a `lookup`     the sweeper requests an epoch, in which the lookup ends the call
    it finishes, and is `idempotent`          a caller that repeats the request sends it again, under the same key
    an operator or a rollback asks for it     its undo runs
    anything else, even a late result         it stays escalated
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from epochfence.calls.attempts.attempt_state import extend_effect_deadline
from epochfence.calls.call_log import CallLog
from epochfence.calls.finishing.rules import RecoveryInputs
from epochfence.calls.keys import used_keys
from epochfence.calls.recovery.open_calls import OpenCalls
from epochfence.calls.recovery.unfinished_call import UnfinishedCall
from epochfence.clients.round_trip import retry
from epochfence.conventions.arguments import parse_tenant
from epochfence.conventions.relations import KEY_LABEL
from epochfence.errors import LogError

OUTCOME_LOST = "its outcome was lost in a restore, and its caller may rely on the effect"
STATE_LOST = "the state before the call was lost in a restore"

_BATCH_SIZE = 100
_Spawn = Callable[[Coroutine[Any, Any, None]], "asyncio.Task[None]"]


def add_restore(inputs: RecoveryInputs, call: UnfinishedCall | None) -> RecoveryInputs:
    """Allow for an attempt that only the old log has recorded. No lookup is conclusive while that can still land."""
    if call is None or not call.is_restored:
        return inputs
    lands_until_ms = call.restore_read_at_ms + call.timeout_ms + call.tool.settle_ms
    return replace(inputs, attempts=extend_effect_deadline(inputs.attempts, lands_until_ms), is_restored=True)


class RestoredCalls:
    """Makes up for what the opening of a restored call may have left only in the old log.

    Its target is indexed, so that an equal call waits and no undo can remove that call's effect. Its key is marked as
    used, so that the key stays taken when the call expires.
    """

    def __init__(self, call_log: CallLog, open_calls: OpenCalls, spawn: _Spawn) -> None:
        self._call_log = call_log
        self._open_calls = open_calls
        self._spawn = spawn
        self._new: list[UnfinishedCall] = []
        self._loading: asyncio.Task[None] | None = None

    def add(self, call: UnfinishedCall) -> None:
        self._new.append(call)

    def start_loading(self) -> None:
        """Call this at the end of the log, where the calls that have been resolved meanwhile are known."""
        if self._new and self._loading is None:
            self._loading = self._spawn(self._load_all())

    async def wait_until_loaded(self) -> None:
        if self._loading is not None:
            await asyncio.shield(self._loading)

    async def _load_all(self) -> None:
        while self._new:
            calls = self._new[-_BATCH_SIZE:]
            del self._new[-_BATCH_SIZE:]
            await asyncio.gather(*(retry(partial(self._load, call)) for call in calls if self._is_open(call)))
        self._loading = None

    def _is_open(self, call: UnfinishedCall) -> bool:
        return self._open_calls.calls.get(call.call_id) is call

    async def _load(self, call: UnfinishedCall) -> None:
        with suppress(LogError):  # a retention has deleted the event
            event = await self._call_log.fetch_tool_call(*call.ref)
            if self._is_open(call):
                self._open_calls.targets.add(call.call_id, call.tool, event.arguments)
            if KEY_LABEL in event.labels and await used_keys.fetch_key_use(self._call_log, call.call_id) is None:
                await used_keys.try_record_start(self._call_log, call.ref, tenant=parse_tenant(event.arguments))

"""An operator who resolves a call at any moment. After that, neither its tool nor its undo may start."""

import asyncio
from contextlib import suppress

from epochfence.clients.operator import NothingToResolveError, Operator
from epochfence.clients.round_trip import new_id
from epochfence.protocol.events import Timeout
from epochfence.protocol.vocabulary import Cause
from epochfence.wire.call_names import get_undo_target

_CHECK_MS = 20
"""The time from a last check to the start of its function: a few messages."""


def _record_of(cluster, call_id):
    return next(record for record in cluster.records() if record.call_id == call_id)


async def escalate(cluster, connection, call_id):
    """Use up a call's epochs, as the watchdog does during a long stall."""
    while not (record := _record_of(cluster, call_id)).may_stand and not record.closed:
        token = record.live_epoch, record.incarnation
        await connection.append(Timeout(new_id(), call_id, *token, Cause.WATCHDOG, "watchdog", connection.now_ms()))
        await asyncio.sleep(0.001)


class OnCall:
    """`stands` says whether the backend has the effect of a call_id."""

    def __init__(self, cluster, stands, note):
        self._cluster = cluster
        self._stands = stands
        self._note = note
        self._started = set()
        self.resolved = {}
        """The call_id of an effect -> the operator's last decision."""
        self.late_starts = []

    def open_calls(self):
        """The unfinished calls of tools, and of their undos."""
        unfinished = (record.call_id for record in self._cluster.records() if record.may_stand or not record.closed)
        return sorted(call_id for call_id in unfinished if _effect_of(call_id) in self._started)

    async def resolve(self, call_id):
        """Keep the effect if it stands, and otherwise say that it is absent."""
        async with self._cluster.connect() as connection:
            await escalate(self._cluster, connection, call_id)
            operator = Operator(connection, "on call")
            resolve = operator.keep if self._stands(_effect_of(call_id)) else operator.no_effect
            with suppress(NothingToResolveError):
                decisions = [committed async for committed in resolve(call_id)]
                self.resolved[_effect_of(call_id)] = decisions[-1]
                self._note(f"an operator says {resolve.__name__} for {call_id}")

    async def follow_up(self):
        """A late answer escalates a resolved call again, because it has no epochs left."""
        await asyncio.sleep(60)
        for call_id in self.open_calls():
            if _effect_of(call_id) in self.resolved and _record_of(self._cluster, call_id).may_stand:
                await self.resolve(call_id)

    def note_start(self, function, call_id):
        """A late answer or a rollback after the operator's word asks for a new undo."""
        self._started.add(call_id)
        closing = self.resolved.get(call_id)
        if closing is None or self._cluster.now_ms() <= closing.timestamp_ms + _CHECK_MS:
            return
        if function != "undo" or call_id not in map(_effect_of, self.open_calls()):
            self.late_starts.append(f"the {function} of {call_id}")


def _effect_of(call_id):
    return get_undo_target(call_id, {}) or call_id

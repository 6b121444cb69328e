"""Reads one call for a rollback's `PlanLoader`, and decides whether it is still safe to undo.

A slow rollback can reach a call after the log's `retention_ms`. It may still find the call through a *pointer*, the
position of its result, which `PointerStore` has saved. But the records that would forbid an undo expire too:

    record                                              lifetime beyond `retention_ms`
    the call, and its undo                              none
    its *holds*: the list of callers that share it      at least OPEN_CALL_KEEP_MS
    a marker that its undo has begun                    as long as any pointer

If such a record may be lost, the call is reported as EXPIRED, rather than undone twice or while someone relies on it.
"""

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, OpenedState, has_no_effect, require_known, to_call_ref
from epochfence.calls.rollback.plan_types import LoadedCall, MissingCall, RollbackCandidate
from epochfence.calls.rollback.pointers import PointerStore
from epochfence.calls.run_numbers import build_run_id
from epochfence.clients.outcomes import Cancelled, Committed, Failed
from epochfence.errors import LogError
from epochfence.protocol.conventions import holds
from epochfence.protocol.conventions.ledgers import OPEN_CALL_KEEP_MS
from epochfence.protocol.conventions.no_effect import NoEffectKind, parse_no_effect_reason
from epochfence.protocol.conventions.relations import KEY_LABEL, KEY_RUN_LABEL, RESUMED_FROM_LABEL


class CallReader:
    def __init__(self, call_log: CallLog, pointers: PointerStore, *, is_preview: bool) -> None:
        self._call_log = call_log
        self._pointers = pointers
        self._is_preview = is_preview

    async def read_call(self, listed: RollbackCandidate) -> LoadedCall | MissingCall:
        """Read a call, or return why it will not be undone."""
        state = await self._pointers.fetch_state(listed.call_id)
        if state is None and self._call_log.is_within_retention(listed.at_ms):
            # The call was listed too recently to have expired, so the event that opens it has not arrived yet. Cancel
            # it, or it could start after the rollback. If it wins that race, `cancel` returns its state.
            if self._is_preview:
                return MissingCall.NO_EFFECT
            state = require_known(await self._call_log.planner.cancel(listed.call_id))
        if state is None:
            return MissingCall.EXPIRED
        if isinstance(state, MissingCall):
            return state
        # A call that is suspended for user input has no effect of its own, but the calls that it made may have.
        if isinstance(state, Cancelled) or (has_no_effect(state) and not _is_suspended(state)):
            return MissingCall.NO_EFFECT
        return await self._read_if_safe_to_undo(state)

    async def _read_if_safe_to_undo(self, state: OpenedState) -> LoadedCall | MissingCall:
        try:
            call = await self._call_log.fetch_tool_call(state.call_id, state.incarnation)
        except LogError:  # archiving or topic retention has deleted the event
            return MissingCall.EXPIRED
        loaded = LoadedCall(state, call)
        if isinstance(state, Committed) and await self._may_have_expired_history(loaded):
            return MissingCall.EXPIRED
        return loaded

    async def _may_have_expired_history(self, success: LoadedCall) -> bool:
        """Return whether the log may have lost the record that a call was already undone, or is still shared.

        Both records are kept at least as long as the call, so only a call read after its retention is at risk.
        """
        if self._call_log.is_within_retention(success.call.occurred_at_ms):
            return False
        if success.call.call_id in self._pointers.by_call_id:
            # `PointerStore.fetch_state` has already checked the undo marker, which leaves only the holds.
            return await self._may_have_expired_holds(success)
        # A partition expires calls only when it processes an event, so the first read may have returned a call that
        # was due to expire. `fetch_with_undo` reads it again if it finds no undo.
        current_state, _ = await self._call_log.fetch_with_undo(success.state)
        return current_state is None

    async def _may_have_expired_holds(self, success: LoadedCall) -> bool:
        are_holds_kept = self._call_log.is_within_retention(success.call.occurred_at_ms + OPEN_CALL_KEEP_MS)
        if not success.has_deduplication_key or are_holds_kept:
            return False
        head = await self._call_log.ledger(holds.ledger(to_call_ref(success.state))).fetch_head()
        if head is None:  # the log does not support ledgers (the lists that store holds), so there are none
            return False
        # A missing ledger is ambiguous: either there never were any holds, or they have expired.
        ledger_exists = head.incarnation is not None
        return not ledger_exists

    async def find_resuming_run(self, loaded: LoadedCall) -> LoadedCall | None:
        """Return the call that resumed this one, or the call itself if it resumes another. Otherwise return None.

        A tool that asks for user input is *suspended*. It continues as a new call, the next *run* of the same key.
        """
        run: LoadedCall | MissingCall = loaded
        while isinstance(run, LoadedCall) and run.is_suspended and KEY_LABEL in run.call.labels:
            run = await self._read_next_run(run)
        if not isinstance(run, LoadedCall) or run.is_suspended:
            return None
        resumes_another = RESUMED_FROM_LABEL in run.call.labels
        return run if resumes_another else None

    async def _read_next_run(self, suspended: LoadedCall) -> LoadedCall | MissingCall:
        """Read the next run with the same key, which may belong to another conversation."""
        first_id, run_number = suspended.call.labels[KEY_LABEL], int(suspended.call.labels[KEY_RUN_LABEL]) + 1
        while _failed_before_start(await self._call_log.fetch_state(build_run_id(first_id, run_number))):
            run_number += 1
        return await self.read_call(RollbackCandidate(build_run_id(first_id, run_number)))


async def fetch_latest_call_id(call_log: CallLog, call_id: str) -> str:
    """Return the call_id of the latest run. A call that failed without an effect may rerun under a derived id."""
    first_id = call_id
    run_number = 1
    state = await call_log.fetch_state(call_id)
    while isinstance(state, Failed):
        state = await call_log.fetch_state(build_run_id(first_id, run_number))
        if state is not None:
            call_id = state.call_id
        run_number += 1
    return call_id


def _is_suspended(state: CallState) -> bool:
    return isinstance(state, Failed) and parse_no_effect_reason(state.payload).kind is NoEffectKind.INPUT_REQUIRED


def _failed_before_start(state: CallState | None) -> bool:
    return isinstance(state, Failed) and parse_no_effect_reason(state.payload).kind is NoEffectKind.NOT_STARTED

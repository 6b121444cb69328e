"""Check a request whose key already belongs to a call in the log.

The key `order-42` booked seat 12, and a new request has the same key but seat 14. By default, it gets the earlier
call's outcome, and `conflict` lets the caller warn of that. With `identity.refuses_conflicts`, it waits for the earlier
call instead, and may go on only if that leaves no effect.
"""

from dataclasses import dataclass

from epochfence.calls import used_keys
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import has_no_effect, to_call_ref
from epochfence.calls.key_conflicts import KeyConflict, KeyConflictError, find_conflict
from epochfence.calls.registration import Registration
from epochfence.calls.request import Request
from epochfence.calls.request_wait import RequestWait, is_settled_or_escalated
from epochfence.calls.run_opener import OpenResponse, RunOpener
from epochfence.calls.run_sequence import RunSequence
from epochfence.clients.outcomes import Cancelled


@dataclass(slots=True)
class KeyConflictCheck:
    _call_log: CallLog
    _request: Request
    _runs: RunSequence
    _opener: RunOpener
    _registration: Registration
    _wait: RequestWait
    conflict: KeyConflict | None = None

    async def check(self, response: OpenResponse) -> OpenResponse:
        """Set `conflict`, and return `response` with the existing call's latest known state."""
        if response.may_be_other_call:
            self.conflict = await find_conflict(self._call_log, self._runs.identity, response.state)
        may_have_effect = not has_no_effect(response.state)
        if self._runs.has_business_key and may_have_effect and not isinstance(response.state, Cancelled):
            await used_keys.warn_if_reused(self._call_log, to_call_ref(response.state))
        if not self._runs.identity.refuses_conflicts:
            return response
        if self.conflict is None:
            # The call is now known to be the requested one, so it may be listed in this conversation.
            await self._registration.register_if_deferred(response.state.call_id)
            return response
        return await self._wait_until_key_is_free(response, self.conflict)

    async def _wait_until_key_is_free(self, response: OpenResponse, conflict: KeyConflict) -> OpenResponse:
        """Wait for the conflicting call and any undo to end. Raise KeyConflictError if an effect may be left."""
        self._opener.release()
        self._wait.raise_if_cancelled()
        state = await self._wait.wait_for_state(response.state.call_id, is_settled_or_escalated)
        _, undo = await self._call_log.fetch_with_undo(state)  # a success is rolled back by a separate undo call
        final_state = state if undo is None else await self._wait.wait_for_state(undo.call_id, is_settled_or_escalated)
        if state is None or not has_no_effect(final_state):
            conflict.log_warning(self._request.tool.name)
            raise KeyConflictError(conflict, state or response.state, is_rolled_back=undo is not None)
        self.conflict = None
        return OpenResponse(state)

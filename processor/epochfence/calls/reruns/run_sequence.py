"""Track which run of a call a request has reached.

The log accepts each call_id once. If the booking with the deduplication key `order-42` times out and is undone, booking
it again needs a new id. So a call is a series of *runs*, numbered from 0, each with its own call_id.

Old runs expire from the log, and their ids then look unused. For a call with a deduplication key, two facts are
therefore stored for longer: the newest run's number, and which runs may have had an effect. The second matters because
a reused call_id sends the tool's backend the same *idempotency key* as the expired run did.
"""

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, OpenedState, has_no_effect, parse_call_kind, to_call_ref
from epochfence.calls.keys import used_keys
from epochfence.calls.keys.identity import Identity, advance_newest_run, fetch_newest_run
from epochfence.calls.keys.key_conflicts import report_expired_key
from epochfence.calls.reruns.repetition_rules import EarlierRun, RunAction, RunOutcome
from epochfence.calls.run_state import Lineage, ToolExecution
from epochfence.clients.outcomes import Cancelled, Failed
from epochfence.conventions.endings import NoEffectKind, parse_no_effect_reason
from epochfence.wire.call_names import TRANSACTION


class RunSequence:
    def __init__(self, call_log: CallLog, identity: Identity, tool_name: str) -> None:
        self._call_log = call_log
        self._tool_name = tool_name
        self.identity = identity
        """Maps run numbers to call_ids. Its `first_id` is that of run 0."""
        self.has_deduplication_key = identity.is_key
        self.number = 0
        self.newest_stored_number = 0
        self.undone_previous_run_id: str | None = None
        self.resumed_from: Lineage | None = None
        """An earlier run whose tool stopped to ask for user input. This run reuses the calls that the tool had made."""

    @property
    def _is_key_sent_to_backend(self) -> bool:
        """A tool's deduplication key yields the backend's idempotency key. A transaction calls no backend itself."""
        return self.has_deduplication_key and parse_call_kind(self.identity.first_id) != TRANSACTION

    @property
    def id_known_before_opening(self) -> str | None:
        """The call_id of run 0, or None if it depends on the call's position in a model message."""
        is_positional = bool(self.identity.step) and not self.has_deduplication_key
        return None if is_positional else self.identity.first_id

    def mark_opened(self, execution: ToolExecution, opened_at_offset: int) -> None:
        """Mark the execution as opened. Resuming run 0 after user input does not count as a rerun."""
        execution.mark_opened(opened_at_offset, self.resumed_from)
        original_id = execution.call_id if self.resumed_from is None else self.resumed_from.call_id
        execution.is_rerun = original_id != self.identity.first_id

    async def try_record_key_use(self, execution: ToolExecution, requester: str | None) -> bool:
        """Record the use of the key, if any. Return False if an expired call has used this run, so it cannot start."""
        if not self._is_key_sent_to_backend:
            return True
        if not execution.has_recorded_key_use:
            record = used_keys.try_record_start(self._call_log, execution.ref, requester, execution.tenant)
            execution.has_recorded_key_use = await record
        return execution.has_recorded_key_use

    async def withdraw_key_use(self, failure: Failed) -> None:
        if self._is_key_sent_to_backend:
            await used_keys.record_no_effect(self._call_log, to_call_ref(failure))

    async def raise_if_key_has_expired(self, state: CallState) -> None:
        """Raise KeyConflictError if this run has the id of an expired call, whose effect may stand."""
        if not self._is_key_sent_to_backend or isinstance(state, Cancelled):
            return
        if not await used_keys.has_earlier_effect(self._call_log, to_call_ref(state)):
            return
        # If the key has a newer run, the expired call was undone.
        if await fetch_newest_run(self._call_log, self.identity.first_id) <= self.number:
            raise report_expired_key(self._tool_name, state.call_id)

    async def load_newest_number(self) -> None:
        self.newest_stored_number = await fetch_newest_run(self._call_log, self.identity.first_id)

    async def fetch_last_skipped_run(self) -> OpenedState | None:
        """Return the last run that has ended, if `advance` would jump over it to an unused id.

        An undo reserves the next run's number before any request has made that run.
        """
        if not self.has_deduplication_key:
            return None
        await self.load_newest_number()
        newest = self.newest_stored_number
        if newest <= self.number + 1 or await self._call_log.fetch_state(self.identity.run_id(newest)) is not None:
            return None
        state = await self._call_log.fetch_state(self.identity.run_id(newest - 1))
        return None if isinstance(state, Cancelled) else state

    async def try_skip_expired_runs(self) -> bool:
        """Go to a key's newest run, if that is a later one."""
        if not self.has_deduplication_key:
            return False
        await self.load_newest_number()
        is_behind = self.newest_stored_number > self.number
        self.number = max(self.number, self.newest_stored_number)
        return is_behind

    async def advance(self, action: RunAction, earlier: EarlierRun) -> None:
        """Leave the `earlier` run, according to `action`.

        - NEXT_RUN: it left no effect, so go to the next number.
        - FOLLOW_DUPLICATE: it was closed as a duplicate, so go to run 0 of the original call. Such a run is always
          `Failed`, with the original's call_id as its text. Only calls without a deduplication key end this way.
        - REOPEN_RUN: it has expired from the log, so use its number again.

        With a deduplication key, skip ahead if other requests have reached a higher number. Raises KeyConflictError.
        """
        outcome = earlier.outcome
        failure = parse_no_effect_reason(outcome.payload) if isinstance(outcome, Failed) else None
        number = self.number
        if action is RunAction.FOLLOW_DUPLICATE and failure is not None:
            # The two calls have been matched already, so accept the original even if its arguments differ.
            self.identity = Identity(call_id=failure.text, is_same=lambda _: True)
            self.has_deduplication_key = False
            number = 0
        elif action is RunAction.NEXT_RUN:
            await self.raise_if_key_has_expired(outcome)
            number += 1
        number = max(number, self.newest_stored_number)  # the latter stays 0 without a deduplication key
        if self.has_deduplication_key and number > 0:
            number = await advance_newest_run(self._call_log, self.identity.first_id, number)
        self.number = number
        self._update_resumed_from(action, outcome, None if failure is None else failure.kind)
        is_undone = failure is None and has_no_effect(earlier.effective_state)
        self.undone_previous_run_id = outcome.call_id if is_undone else None

    async def skip_foreign_run(self, outcome: RunOutcome) -> None:
        """Leave a run that another tenant or conversation has made without an effect. Nothing of it is inherited."""
        own_lineage = self.resumed_from
        await self.advance(RunAction.NEXT_RUN, EarlierRun(outcome))
        self.resumed_from = own_lineage

    def _update_resumed_from(self, action: RunAction, outcome: RunOutcome, failure_kind: NoEffectKind | None) -> None:
        """Set `resumed_from` when a tool asks for input, and keep it until a later run has started the tool."""
        if failure_kind is NoEffectKind.INPUT_REQUIRED and isinstance(outcome, Failed):
            self.resumed_from = self.resumed_from or Lineage(outcome.call_id, outcome.incarnation)
        elif action is not RunAction.REOPEN_RUN and failure_kind is not NoEffectKind.NOT_STARTED:
            self.resumed_from = None

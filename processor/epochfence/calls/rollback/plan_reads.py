"""Give the rollback planner, which does no I/O, access to what has been read from the log so far.

A lookup that misses returns None and queues the read in `pending`. The planner then skips that call. Its caller
performs the queued I/O, adds the results to `inputs`, and plans again.
"""

from epochfence.calls.rollback.plan_types import CallListing, LoadedCall, MissingCall, PendingIO, PlanInputs


class DeferredReader:
    def __init__(self, inputs: PlanInputs) -> None:
        self.inputs = inputs
        self.pending = PendingIO()

    def get_call(self, listed: CallListing) -> LoadedCall | MissingCall | None:
        loaded = self.inputs.calls.get(listed.call_id)
        # Prefer a listing with a timestamp, which lets the loader tell a call in flight from an expired one.
        if loaded is None and (listed.at_ms is not None or listed.call_id not in self.pending.calls):
            self.pending.calls[listed.call_id] = listed
        return loaded

    def has_undo_started(self, nested_ledger_id: str) -> bool | None:
        """Return whether a call's undo has started, which closes its ledger (list) of nested calls."""
        has_undo_started = self.inputs.has_undo_started.get(nested_ledger_id)
        if has_undo_started is None:
            self.pending.ledgers_to_read[nested_ledger_id] = None
        return has_undo_started

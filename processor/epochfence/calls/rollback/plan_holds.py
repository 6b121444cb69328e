"""Plan the release of references to a shared call, and explain why a call is not undone (a `Blocker`).

Two trips that call `buy_visa` with the same deduplication key share one call. Each has a *hold* on it, as in reference
counting, and the last release undoes it (`HoldState.should_undo`). `OPENER` stands for the trip that made the call. Any
other `Holder` has a call_id, and the id of its list of nested calls (`nested_ledger_id`).

There is no I/O here. Reads and writes are queued in `reader.pending`, and planning is repeated once they are done.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain, takewhile

from epochfence.calls.rollback.plan_reads import DeferredReader
from epochfence.calls.rollback.plan_types import CallListing, LoadedCall, MissingCall, PlanInputs, UndoStep
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason, UndoResult
from epochfence.clients.outcomes import Committed, Kept
from epochfence.protocol.conventions.failed_undos import has_no_undo
from epochfence.protocol.conventions.holds import OPENER, Holder, HoldState


def plan_release(
    reader: DeferredReader, loaded: LoadedCall, should_release: Callable[[Holder], bool]
) -> HoldState | None:
    """Queue the release of the holders that match. Return the remaining holds, or None while I/O is still queued.

    This takes several passes: one reads the holds, the next releases the matching ones, and later ones release
    stale holds, which would otherwise keep the call forever.
    """
    call_id = loaded.call.call_id
    holds = reader.inputs.holds.get(call_id)
    if holds is None:
        reader.pending.releases.setdefault(call_id, [])  # releasing nobody only reads the holds
        return None
    if holds.should_undo:
        return holds
    holders = sorted(holds.holders, key=str)
    to_release = [holder for holder in holders if should_release(holder)]
    to_release = to_release or _find_stale_holders(reader, holders)
    if not to_release:
        return holds
    reader.pending.releases.setdefault(call_id, []).extend(to_release)
    return None


def _find_stale_holders(reader: DeferredReader, holders: Sequence[Holder]) -> list[Holder]:
    """One live hold is enough to keep the call, and there may be thousands. So stop at the first live one."""
    if OPENER in holders:
        return []
    return list(takewhile(partial(_is_stale, reader), holders))


def _is_stale(reader: DeferredReader, holder: Holder) -> bool:
    """Whether the holder has no effect or its undo has started. An expired holder may still be live.

    Any plan may release a stale hold. This cleans up holds that arrived after their holder's undo started, and
    holds that version 0.3.0 never released.
    """
    loaded = reader.get_call(CallListing(holder.call_id))
    if loaded is MissingCall.NO_EFFECT:
        return True
    nested_ledger_id = holder.nested_ledger_id
    if nested_ledger_id is None and isinstance(loaded, LoadedCall):  # version 0.3.0 did not store it
        nested_ledger_id = loaded.nested_ledger_id
    return nested_ledger_id is not None and reader.has_undo_started(nested_ledger_id) is True


def find_hold_blocker(holds: HoldState | None) -> Blocker | None:
    if holds is None or holds.should_undo:
        return None
    if OPENER in holds.holders:
        return Blocker(NotUndoneReason.HELD_BY_OPENER)
    return Blocker(NotUndoneReason.HELD, min(holder.call_id for holder in holds.holders))


def find_permanent_blocker(loaded: LoadedCall) -> Blocker | None:
    """Return the reason why no request can undo the call, if there is one. Such a call keeps its holds."""
    if isinstance(loaded.state, Kept):
        return Blocker(NotUndoneReason.KEPT_BY_OPERATOR)
    if isinstance(loaded.state, Committed) and has_no_undo(loaded.call):
        return Blocker(NotUndoneReason.NO_UNDO)
    return None


def find_retained_shared_calls(steps: Sequence[UndoStep], inputs: PlanInputs) -> list[UndoResult]:
    """Return the keyed calls that stay in effect and are not in `steps`, because the undone calls only reused them."""
    seen = {step.call_id for step in steps}
    retained = []
    for listed in chain.from_iterable(inputs.nested_calls.values()):
        loaded = inputs.calls.get(listed.call_id)
        if listed.call_id in seen or not isinstance(loaded, LoadedCall) or not loaded.is_keyed or loaded.is_suspended:
            continue
        seen.add(listed.call_id)
        blocker = find_permanent_blocker(loaded) or find_hold_blocker(inputs.holds.get(listed.call_id))
        if blocker is not None:
            retained.append(UndoResult(listed.call_id, loaded.call.tool, blocker))
    return retained

"""Plan which holds on a shared call a rollback releases, and explain why a shared call stays. Does no I/O.

Two `book_trip` calls that each call `buy_visa` with the same deduplication key share one visa. Each trip *holds* it
until the trip is rolled back, and the last release undoes it. The trip that opened the visa call is listed among the
holders as ORIGINAL_CALLER, and later trips by their call_id.

`reader` returns None for what has not been read yet. Reads and writes are queued in `reader.pending`, and the caller
plans again once it has performed them.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain, takewhile

from epochfence.calls.ledgers.holds import ORIGINAL_CALLER, Holder, HoldState, is_conversation
from epochfence.calls.rollback.plan_types import (
    DeferredReader,
    LoadedCall,
    PlanInputs,
    RollbackCandidate,
    SkipReason,
    UndoStep,
)
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason, UndoResult
from epochfence.clients.outcomes import Committed, Kept
from epochfence.conventions.endings import has_no_undo


def queue_release(
    reader: DeferredReader, loaded: LoadedCall, rollback_id: str, should_release: Callable[[Holder], bool]
) -> HoldState | None:
    """Queue the release of the holders that match. Return the holds, or None if they are unread or about to change.

    This takes several passes: one reads the holds, the next releases the matching ones, and later ones release
    stale holds, which would otherwise keep the call forever.
    """
    call_id = loaded.call.call_id
    holds = reader.get_holds(call_id)
    if holds is None or holds.should_undo:  # no holder is left, or an undo by call_id has overridden them all
        return holds
    holders = sorted(holds.holders, key=str)
    to_release = [holder for holder in holders if should_release(holder) and holds.can_release(holder, rollback_id)]
    to_release = to_release or _find_stale_holders(reader, holders)
    if not to_release:
        return holds
    reader.pending.releases.setdefault(call_id, []).extend(to_release)
    return None


def _find_stale_holders(reader: DeferredReader, holders: Sequence[Holder]) -> list[Holder]:
    """One live hold is enough to keep the call, and there may be thousands. So stop at the first live one."""
    if ORIGINAL_CALLER in holders:  # it has no call_id to look up, so it counts as live
        return []
    return list(takewhile(partial(_is_stale, reader), holders))


def _is_stale(reader: DeferredReader, holder: Holder) -> bool:
    """Whether the holder has no effect or its undo has started.

    False if a read is still queued: the next pass decides. That the holder's call has expired from the log does not
    make it stale, since its effect may remain.

    Any plan may release a stale hold. This cleans up holds that arrived after their holder's undo started, and
    holds that version 0.3.0 never released.
    """
    if is_conversation(holder):  # only its own rollback releases it
        return False
    loaded = reader.get_call(RollbackCandidate(holder.call_id))
    if loaded is SkipReason.NO_EFFECT:
        return True
    # An undo starts by closing the holder's ledger (its list of nested calls), so that is where to look.
    nested_ledger_id = holder.nested_ledger_id
    if nested_ledger_id is None and isinstance(loaded, LoadedCall):  # version 0.3.0 did not store it
        nested_ledger_id = loaded.nested_ledger_id
    return nested_ledger_id is not None and reader.has_undo_started(nested_ledger_id) is True


def find_hold_blocker(holds: HoldState | None) -> Blocker | None:
    if holds is None or holds.should_undo:
        return None
    if ORIGINAL_CALLER in holds.holders:
        return Blocker(NotUndoneReason.HELD_BY_OPENER)
    return Blocker(NotUndoneReason.HELD)


def find_permanent_blocker(loaded: LoadedCall) -> Blocker | None:
    """Return the reason why no request can undo the call, if there is one. Such a call keeps its holds."""
    if isinstance(loaded.state, Kept):
        return Blocker(NotUndoneReason.KEPT_BY_OPERATOR)
    if isinstance(loaded.state, Committed) and has_no_undo(loaded.call):
        return Blocker(NotUndoneReason.NO_UNDO)
    return None


def find_retained_shared_calls(steps: Sequence[UndoStep], inputs: PlanInputs) -> list[UndoResult]:
    """Return the shared calls that stay in effect, but that the finished plan (`steps`) does not mention.

    The second trip only reused the visa, so its plan has no step for a visa that stays. Its report must still list it.
    """
    seen = {step.call_id for step in steps}
    retained = []
    for candidate in chain.from_iterable(inputs.nested_calls.values()):
        loaded = inputs.calls.get(candidate.call_id)
        if candidate.call_id in seen or not isinstance(loaded, LoadedCall):
            continue
        if not loaded.has_deduplication_key or loaded.is_suspended:  # a call that waits for user input has no effect
            continue
        seen.add(candidate.call_id)
        blocker = find_permanent_blocker(loaded) or find_hold_blocker(inputs.holds.get(candidate.call_id))
        if blocker is not None:
            retained.append(UndoResult(candidate.call_id, loaded.call.tool, blocker))
    return retained

"""Keep a rollback from undoing one part of a call whose result others can still reuse. Does no I/O.

`buy_visa` has a deduplication key, which makes it *shareable*: a later request with that key gets the stored result.
If only the nested call `pay_fee` were refunded, that request would get an unpaid visa. So the fee gets a `Blocker`, the
reason why a call is not undone, unless the visa is being undone anyway.

`reader` returns None for what has not been read yet, and queues the read. The caller then checks again.
"""

from collections.abc import Sequence
from enum import Enum, auto

from epochfence.calls.rollback.plan_types import (
    DeferredReader,
    LoadedCall,
    RollbackCandidate,
    RollbackScope,
    ScopeKind,
    SkipReason,
)
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason
from epochfence.protocol.conventions.relations import PARENT_LABEL


class AncestorCheck(Enum):
    UNBLOCKED = auto()
    NEEDS_READ = auto()


def check_shareable_ancestor(
    reader: DeferredReader, scope: RollbackScope, loaded: LoadedCall
) -> Blocker | AncestorCheck:
    """Return a blocker if the call is nested at any depth in an intact shareable call."""
    path = [loaded]
    while (parent_id := _get_next_parent_id(path)) is not None:
        parent = reader.get_call(RollbackCandidate(parent_id))
        if parent is None:
            return AncestorCheck.NEEDS_READ
        if parent is SkipReason.EXPIRED and scope.kind is ScopeKind.CONVERSATION:  # it may have had a key
            return _block_if_intact(reader, path, Blocker(NotUndoneReason.EXPIRED))
        if not isinstance(parent, LoadedCall):
            break
        # A tool that was suspended for user input continues as a new call, which inherits its nested calls.
        parent = reader.inputs.resumed_by.get(parent.nested_ledger_id, parent)
        if parent.call.call_id in scope.requester_ids:
            break  # a running tool may undo its own nested calls
        path.append(parent)
        if parent.has_deduplication_key and not parent.is_suspended:
            return _block_if_intact(reader, path, Blocker(NotUndoneReason.PART_OF_KEYED_CALL, parent.call.call_id))
    return AncestorCheck.UNBLOCKED


def _block_if_intact(reader: DeferredReader, path: Sequence[LoadedCall], blocker: Blocker) -> Blocker | AncestorCheck:
    """Once the undo of any call on the path has started, blocking can no longer keep the ancestor intact."""
    undos_started = [reader.has_undo_started(link.nested_ledger_id) for link in path]
    if any(undos_started):
        return AncestorCheck.UNBLOCKED
    return AncestorCheck.NEEDS_READ if None in undos_started else blocker


def _get_next_parent_id(path: Sequence[LoadedCall]) -> str | None:
    parent_id = path[-1].call.labels.get(PARENT_LABEL)
    is_cycle = any(link.call.call_id == parent_id for link in path)
    return None if is_cycle else parent_id

"""A rule of rollback planning: a call with a deduplication key is undone entirely or not at all.

Suppose the keyed call `buy_visa` made the nested call `pay_fee`. If the fee alone were refunded, a later request with
the same key would still get the stored result, for a visa that is no longer paid. So `pay_fee` is undone only together
with `buy_visa`, or when `buy_visa` itself asks for that while it runs.

There is no I/O here. `reader` returns None for what it has not read yet, and the check is repeated later.
"""

from collections.abc import Sequence
from enum import Enum, auto

from epochfence.calls.rollback.plan_reads import DeferredReader
from epochfence.calls.rollback.plan_types import CallListing, LoadedCall, MissingCall, RollbackScope, ScopeKind
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason
from epochfence.protocol.conventions.relations import PARENT_LABEL


class AncestorCheck(Enum):
    """The results of `check_keyed_ancestor` other than a blocker."""

    UNBLOCKED = auto()
    NEEDS_READ = auto()


def check_keyed_ancestor(reader: DeferredReader, scope: RollbackScope, loaded: LoadedCall) -> Blocker | AncestorCheck:
    """Return a blocker, the reason not to undo this call, if it is nested at any depth in an intact keyed call."""
    path = [loaded]
    while (parent_id := _get_next_parent_id(path)) is not None:
        parent = reader.get_call(CallListing(parent_id))
        if parent is None:
            return AncestorCheck.NEEDS_READ
        if parent is MissingCall.EXPIRED and scope.kind is ScopeKind.CONVERSATION:  # it may have had a key
            return _block_if_intact(reader, path, Blocker(NotUndoneReason.EXPIRED))
        if not isinstance(parent, LoadedCall):
            break
        # A tool that was suspended for user input continues as a new call, which inherits its nested calls.
        parent = reader.inputs.resumed_by.get(parent.nested_ledger_id, parent)
        if parent.call.call_id in scope.requester_ids:
            break  # a running tool may undo its own nested calls
        path.append(parent)
        if parent.is_keyed and not parent.is_suspended:
            return _block_if_intact(reader, path, Blocker(NotUndoneReason.PART_OF_KEYED_CALL, parent.call.call_id))
    return AncestorCheck.UNBLOCKED


def _block_if_intact(reader: DeferredReader, path: Sequence[LoadedCall], blocker: Blocker) -> Blocker | AncestorCheck:
    """Once the undo of any call on the path has started, blocking can no longer keep the keyed call intact."""
    undos_started = [reader.has_undo_started(link.nested_ledger_id) for link in path]
    if any(undos_started):
        return AncestorCheck.UNBLOCKED
    return AncestorCheck.NEEDS_READ if None in undos_started else blocker


def _get_next_parent_id(path: Sequence[LoadedCall]) -> str | None:
    parent_id = path[-1].call.labels.get(PARENT_LABEL)
    is_cycle = any(link.call.call_id == parent_id for link in path)
    return None if is_cycle else parent_id

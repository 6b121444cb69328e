"""Index calls by what they act on, so that one call's undo does not remove another's effect.

The *target* of `reserve(seat=12)` is seat 12, and calls with the same target are *duplicates*. There are two dangers:

1. A reservation times out, and is about to be undone. A duplicate must wait for that, and uses `find_calls`.
2. It is undone before its tool returns. The result may still arrive and cause a second undo, so the target is *at
   risk*. That undo uses `find_duplicates_since` to learn whether the seat has been reserved again in the meantime.
"""

from hashlib import sha256

from epochfence.calls.tools import Tool
from epochfence.calls.unfinished_call import UnfinishedCall
from epochfence.protocol.conventions.relations import is_undo
from epochfence.system.bounded_dict import BoundedDict

_MAX_AT_RISK_TARGETS = 10_000
_MAX_DUPLICATES_PER_TARGET = 16

Target = tuple[str, bytes]
"""(namespace, digest of `Tool.target(arguments)`). The namespace is the tool's name, unless several tools share one."""


def compute_target(tool: Tool, arguments: bytes | None, precomputed: bytes | None = None) -> Target | None:
    """Return the call's target, or None if its undo cannot affect other calls.

    `precomputed` is the value of `Tool.target(arguments)`, if available.
    """
    if tool.undo is None:
        return None
    value = precomputed or tool.target(arguments or b"")
    return None if value is None else hash_target(tool, value)


def hash_target(tool: Tool, value: bytes) -> Target:
    return tool.target_scope or tool.name, sha256(value).digest()


class TargetIndex:
    def __init__(self) -> None:
        self._call_ids_by_target: dict[Target, set[str]] = {}
        self._target_by_call_id: dict[str, Target] = {}
        self._at_risk_targets: BoundedDict[Target, list[tuple[int, str]]] = BoundedDict(_MAX_AT_RISK_TARGETS)
        """Each with the (opened_ms, call_id) of its newest calls."""

    def find_calls(self, target: Target | None) -> list[str]:
        """Return the ids of calls on `target` that are aborted or open in another process. Some may have ended."""
        return [] if target is None else sorted(self._call_ids_by_target.get(target, ()))

    def add(self, call_id: str, target: Target | None) -> None:
        if target is not None and call_id not in self._target_by_call_id:
            self._target_by_call_id[call_id] = target
            self._call_ids_by_target.setdefault(target, set()).add(call_id)

    def discard(self, call_id: str) -> None:
        target = self._target_by_call_id.pop(call_id, None)
        if target is not None:
            self._call_ids_by_target[target].discard(call_id)
            if not self._call_ids_by_target[target]:
                del self._call_ids_by_target[target]

    def find_duplicates_since(self, call_id: str, target: Target | None, since_ms: int) -> list[str]:
        """Return the duplicates opened after `since_ms`, whose effects a repeated undo of `call_id` could remove."""
        duplicates = [] if target is None else self._at_risk_targets.get(target, [])
        return [later_id for opened_ms, later_id in duplicates if opened_ms > since_ms and later_id != call_id]

    def may_get_late_result(self, tool: Tool, arguments: bytes) -> bool:
        """Return whether a call with this target was undone before its tool returned."""
        return bool(self._at_risk_targets) and compute_target(tool, arguments) in self._at_risk_targets

    def watch_if_undone_early(self, call: UnfinishedCall) -> None:
        """If the call was undone before its tool returned, start recording its duplicates."""
        if call.undo_decision is None or call.last_result_at_ms is not None:
            return
        if is_undo(call.call_id):  # a rollback opened it only to undo another call, so it ran no tool
            return
        dispatch = call.undo_decision.decision.dispatch
        if dispatch is None:
            return
        target = compute_target(call.tool, dispatch.arguments)
        if target is not None:
            # Assign even if the target is present, because the least recently written one is evicted first.
            self._at_risk_targets[target] = self._at_risk_targets.get(target, [])

    def record_if_duplicate(self, call: UnfinishedCall, arguments: bytes | None, opened_ms: int) -> None:
        if not self._at_risk_targets or is_undo(call.call_id):
            return
        target = compute_target(call.tool, arguments)
        if target is not None and target in self._at_risk_targets:
            duplicates = sorted([*self._at_risk_targets[target], (opened_ms, call.call_id)])
            self._at_risk_targets[target] = duplicates[-_MAX_DUPLICATES_PER_TARGET:]

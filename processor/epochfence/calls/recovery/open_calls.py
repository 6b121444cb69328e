"""An in-memory table of an agent's unfinished tool calls, whichever replica made them.

Suppose a replica calls `reserve(seat=12)` and crashes. Another replica must notice that, and undo the call or, with
forward recovery, complete it. So every replica passes each decision in the shared log to `OpenCalls.apply`. A decision
that dispatches a tool or its undo adds the call, and the one that ends the call removes it.

The process that makes the call also records its own part, in this order:

1. The caller's task calls `add_local_task`, and only then asks the log to open the call. So `apply`, which runs in
   another task, can tell this call from those of other replicas.
2. It stores the tool's execution in `executions` and starts the tool.
3. If the tool returns in time, the caller removes the execution. If the call is aborted, the caller leaves it there
   for the undo, and adds the call to `targets`. Either way, it then calls `remove_local_task`.
4. For an execution that remains, `evict_if_finished` runs both when the call ends and when the tool returns.
   Whichever comes last removes it.

With forward recovery, `track_attempt` stores the execution for each attempt, and only step 4 removes it.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from hashlib import sha256

from epochfence.calls.keys.equality import ComparableRequest
from epochfence.calls.recovery.batches import UndoneBatches
from epochfence.calls.recovery.call_index import GIVEN_UP, CallIndex
from epochfence.calls.recovery.unfinished_call import UnfinishedCall
from epochfence.calls.run_state import ToolExecution
from epochfence.calls.tools import Tool
from epochfence.clients.call_state import to_decision_metadata
from epochfence.clients.token import FenceToken
from epochfence.conventions.arguments import needs_key, parse_request
from epochfence.conventions.endings import forces_undo
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.decisions import Dispatch
from epochfence.protocol.vocabulary import Action, Reason, Status
from epochfence.stories.progress import ends_call, is_new_undo_request, is_out_of_epochs
from epochfence.system.bounded_dict import EvictionAwareDict
from epochfence.wire.call_names import is_undo
from epochfence.wire.event_ids import parse_result_source

_MAX_AT_RISK_TARGETS = 40_000  # a call has up to four
_MAX_DUPLICATES_PER_TARGET = 16

Target = tuple[str, bytes]
"""What a call acts on, such as seat 12: (the tool's name or a namespace that tools share, digest of the value)."""


class OpenCalls:
    """Tracks the unfinished calls of `tools`, which is keyed by each tool's name in the log."""

    def __init__(self, tools: Mapping[str, Tool]) -> None:
        self.tools = tools
        self.calls: dict[str, UnfinishedCall] = {}
        self.targets = TargetIndex()
        self.undone_batches = UndoneBatches()
        self.index = CallIndex(tools)
        self.missing_tools: set[str] = set()
        """A rollback adds each tool that it needs but this process lacks, so that alerts cover it. Never emptied."""

        self.executions: dict[str, ToolExecution] = {}
        """Tools started in this process, by call_id. A slow tool can still be running after its call was undone."""
        self.local_task_counts: Counter[str] = Counter()
        """By call_id, the number of local tasks that are opening, awaiting or rolling back the call."""
        self.adopted_ids: set[str] = set()
        """Abandoned calls that this process has timed out. `CallSweeper` adds them, `CallRecovery` drops ended ones."""

    def __iter__(self) -> Iterator[UnfinishedCall]:
        return iter(self.calls.values())

    def is_in_flight(self, call_id: str) -> bool:
        """Return whether the call is open in any process and not aborted."""
        call = self.calls.get(call_id)
        return call is not None and call.aborted_at_ms is None

    def apply(self, record: CommittedDecision) -> UnfinishedCall | None:
        """Apply a partition's next decision. Return the affected call if it is still unfinished."""
        decision = record.decision
        if decision.status is None or decision.reason is Reason.WRONG_INCARNATION:
            return None  # the event concerns no call, or another use of this call_id
        if self.index.is_in_use or decision.status in GIVEN_UP:
            self.index.apply(decision)
        call = self.calls.get(decision.call_id)
        if decision.dispatch is not None:
            call = self._apply_dispatch(call, record, decision.dispatch)
        elif decision.is_lost_outcome:
            call = self._apply_restore(call, record)
        elif call is None and is_out_of_epochs(decision):
            call = self._reopen(record)
        if call is None:
            return None
        call.changed.set()
        if ends_call(decision):
            self.drop(call)
            return None
        call.apply(decision, record.timestamp_ms)
        if decision.is_lost_outcome and call.recovers_forward:
            call.is_reconciliation_due = call.tool.lookup is not None or call.last_result_at_ms is not None
        return call

    def _apply_dispatch(
        self, call: UnfinishedCall | None, record: CommittedDecision, dispatch: Dispatch
    ) -> UnfinishedCall | None:
        """Add or update the dispatched call and return it, or None if its tool is not registered."""
        call_id = record.decision.call_id
        tool = self.tools.get(dispatch.tool)
        if tool is None:
            return None
        token = FenceToken.from_dispatch(dispatch)
        if call is None or call.token.incarnation != token.incarnation:  # a new call may reuse the id
            position = record.partition, record.offset
            call = UnfinishedCall(call_id, tool, token, position, dispatch.timeout_ms, dispatch.runner)
            self.calls[call_id] = call
        call.token = token
        if dispatch.action is Action.CALL:
            self._on_tool_dispatched(call, tool, record, dispatch.arguments)
            return call
        if call.undo_decision is None and call_id in self.executions:
            call.abort_read_s = asyncio.get_running_loop().time()
        call.undo_decision = record
        call.is_reconciliation_due = False
        if is_new_undo_request(record.decision):  # e.g. by an operator, as opposed to an automatic retry
            call.is_undo_refused = False
            call.is_undo_forced = forces_undo(record.decision)
        self.targets.add(call_id, tool, dispatch.arguments)
        self.undone_batches.add(call_id, tool, dispatch.arguments)
        return call

    def _on_tool_dispatched(
        self, call: UnfinishedCall, tool: Tool, record: CommittedDecision, arguments: bytes | None
    ) -> None:
        call.unchecked_open_decision = to_decision_metadata(record)
        self.targets.record_if_target_at_risk(call, arguments, record.timestamp_ms)
        # Duplicates wait only for a call that may get undone. Another replica can crash unnoticed at any time, but
        # a call running here need not be indexed until it is aborted.
        is_from_other_replica = call.call_id not in self.local_task_counts
        if is_from_other_replica:
            self.targets.add(call.call_id, tool, arguments)

    def _apply_restore(self, call: UnfinishedCall | None, record: CommittedDecision) -> UnfinishedCall | None:
        """Track a call that `import` has escalated, even if it was never dispatched."""
        decision = record.decision
        tool = self.tools.get(decision.tool or "")
        if tool is None or decision.incarnation is None:
            return None
        token = FenceToken(decision.incarnation, decision.live_epoch)
        if call is None or decision.opens_call:
            position = record.partition, record.offset
            call = UnfinishedCall(decision.call_id, tool, token, position, tool.timeout_in_log_ms, runner=None)
            self.calls[decision.call_id] = call
        call.token = token
        return call

    def _reopen(self, record: CommittedDecision) -> UnfinishedCall | None:
        """Track a dropped call again, because a late result arrived and its undo could not be dispatched.

        Each dispatch uses one of the call's limited epochs, and none was left. `CallSweeper` will ask for an extra one.
        Return None if the result can be neither undone nor kept.
        """
        decision = record.decision
        tool = self.tools.get(decision.tool or "")
        if tool is None or decision.incarnation is None:
            return None
        # Only a result that forward recovery obtained names its source, such as a lookup or a retry.
        recovers_forward = parse_result_source(decision) is not None
        if tool.undo is None and not recovers_forward:
            return None
        token = FenceToken(decision.incarnation, decision.live_epoch)
        position = record.partition, record.offset
        call = UnfinishedCall(decision.call_id, tool, token, position, tool.timeout_in_log_ms, runner=None)
        call.recovers_forward = recovers_forward
        call.aborted_at_ms = record.timestamp_ms
        call.late_result_after_close = record
        self.calls[decision.call_id] = call
        return call

    def leave_to_operator(self, call: UnfinishedCall) -> None:
        """A restored call stays tracked until it ends, because none of its later decisions shows the restore."""
        if not call.is_restored:
            self.drop(call)

    def drop(self, call: UnfinishedCall) -> None:
        """Stop tracking a call that needs no more work from any process."""
        self.targets.watch_if_undone_early(call)  # a late result would trigger a second undo
        del self.calls[call.call_id]
        self.evict_if_finished(call.call_id)

    def evict_if_finished(self, call_id: str) -> None:
        """Drop the execution and the target once both the call and its local tool have ended, so no undo can follow."""
        if call_id not in self.calls and not self.is_tool_running(call_id):
            self.executions.pop(call_id, None)
            self.targets.discard(call_id)
            self.undone_batches.discard(call_id)

    def add_local_task(self, call_id: str) -> None:
        """Count a task that enforces the call's timeout itself, so that crash recovery does not."""
        self.local_task_counts[call_id] += 1

    def remove_local_task(self, call_id: str) -> None:
        self.local_task_counts[call_id] -= 1
        if not self.local_task_counts[call_id]:
            del self.local_task_counts[call_id]

    def is_local(self, call_id: str) -> bool:
        """Return whether this process runs the call, has a task waiting on it, or has adopted it."""
        return call_id in self.executions or call_id in self.local_task_counts or call_id in self.adopted_ids

    def is_awaited(self, call_id: str) -> bool:
        """Return whether a caller in this process is waiting for the call."""
        execution = self.executions.get(call_id)
        return call_id in self.local_task_counts and not (execution is not None and execution.has_lost_caller)

    def is_tool_running(self, call_id: str) -> bool:
        """Return whether the tool started in this process and its outcome is not yet logged."""
        execution = self.executions.get(call_id)
        return execution is not None and execution.is_running

    def track_attempt(self, execution: ToolExecution) -> None:
        """Register a new attempt of forward recovery, and wake those who wait on the call when its task ends."""
        assert execution.task is not None
        self.executions[execution.call_id] = execution
        execution.task.add_done_callback(partial(self._on_attempt_done, execution.call_id))

    def _on_attempt_done(self, call_id: str, _: object) -> None:
        if call_id in self.calls:
            self.calls[call_id].changed.set()
        self.evict_if_finished(call_id)


def was_closed_before_undo(call: UnfinishedCall) -> bool:
    """Whether the call already had a final outcome when its current undo was ordered, as for a late result."""
    return call.undo_decision is not None and call.undo_decision.decision.status is Status.COMMITTED


def compute_target(tool: Tool, arguments: bytes | None, precomputed: bytes | None = None) -> Target | None:
    """Return the call's target, or None if its undo cannot affect other calls. `precomputed` caches `tool.target`."""
    if tool.undo is None:
        return None
    value = precomputed or tool.target(arguments or b"")
    return None if value is None else hash_target(tool, value, get_namespace(tool, arguments))


def list_targets(tool: Tool, arguments: bytes | None, precomputed: bytes | None = None) -> list[Target]:
    """Return a call's target, and one for each digest of its request, since equal requests may log other values."""
    target = compute_target(tool, arguments, precomputed)
    if target is None:
        return []
    digests = parse_request(arguments).global_digests
    return [target, *(hash_target(tool, digest.encode(), get_namespace(tool, arguments)) for digest in digests)]


def get_namespace(tool: Tool, arguments: bytes | None) -> str:
    return "" if tool.target_namespace is None else tool.target_namespace(arguments)


def hash_target(tool: Tool, value: bytes, namespace: str = "") -> Target:
    if namespace:
        value = b"%b\0%b" % (namespace.encode(), value)
    return tool.target_scope or tool.name, sha256(value).digest()


class TargetIndex:
    """Keeps the undo of `reserve(seat=12)` from cancelling a duplicate: a later call with the same target.

    Before the undo, the duplicate finds the call with `find_possible_blockers`, and waits.

    If the undo ran before the tool returned, a late result may cause a second undo. `watch_if_undone_early` then marks
    the target as at risk, `record_if_target_at_risk` lists each new call on it, and the second undo checks that list
    with `find_duplicates_since`. If the list `may_be_incomplete`, it searches the log too.
    """

    def __init__(self) -> None:
        self._call_ids_by_target: dict[Target, set[str]] = {}
        self._targets_by_call_id: dict[str, list[Target]] = {}
        self._schemes_by_scope: dict[str, set[str]] = {}
        self._at_risk_targets = EvictionAwareDict[Target, list[tuple[int, str]]](_MAX_AT_RISK_TARGETS)
        """Each with the (opened_ms, call_id) of its newest calls."""

    def find_possible_blockers(self, target: Target | None) -> list[str]:
        """Return the ids of calls on `target` that are aborted or open in another process. Some may have ended."""
        return [] if target is None else sorted(self._call_ids_by_target.get(target, ()))

    def list_rehashed_targets(
        self, tool: Tool, request: ComparableRequest | None, namespaces: Sequence[str]
    ) -> list[Target]:
        """Return a request's targets in the digest scheme of each indexed call, which differs during a key rotation."""
        if request is None or not self._schemes_by_scope.get(tool.target_scope or tool.name):
            return []
        values = []
        for scheme in sorted(self._schemes_by_scope.get(tool.target_scope or tool.name, ())):
            if needs_key(scheme) and request.hasher.lacks_key(scheme):
                values.append(scheme.encode())  # any call with that key may be equal
                continue
            values.append(request.compute_target_in(scheme))
            if scheme and (rehashed := request.hasher.hash_in(scheme)):
                values += map(str.encode, rehashed.global_digests)
        targets = [hash_target(tool, value, namespace) for namespace in namespaces for value in values]
        return targets + self.list_rehashed_targets(tool, request.former, namespaces)

    def add(self, call_id: str, tool: Tool, arguments: bytes | None) -> None:
        if call_id in self._targets_by_call_id or not (targets := list_targets(tool, arguments)):
            return
        scheme = parse_request(arguments).scheme
        self._schemes_by_scope.setdefault(tool.target_scope or tool.name, set()).add(scheme)
        if needs_key(scheme):
            targets.append(hash_target(tool, scheme.encode(), get_namespace(tool, arguments)))
        self._targets_by_call_id[call_id] = targets
        for target in targets:
            self._call_ids_by_target.setdefault(target, set()).add(call_id)

    def discard(self, call_id: str) -> None:
        for target in set(self._targets_by_call_id.pop(call_id, ())):
            self._call_ids_by_target[target].discard(call_id)
            if not self._call_ids_by_target[target]:
                del self._call_ids_by_target[target]

    def find_duplicates_since(self, call_id: str, target: Target | None, since_ms: int) -> list[str]:
        """Return the duplicates opened after `since_ms`, whose effects a repeated undo of `call_id` could remove."""
        duplicates = [] if target is None else self._at_risk_targets.get(target, [])
        return [later_id for opened_ms, later_id in duplicates if opened_ms > since_ms and later_id != call_id]

    def may_be_incomplete(self, target: Target, since_ms: int) -> bool:
        """Whether a size limit may have dropped a duplicate that opened after `since_ms`."""
        duplicates = self._at_risk_targets.get(target, [])
        is_truncated = len(duplicates) == _MAX_DUPLICATES_PER_TARGET and duplicates[0][0] > since_ms
        return is_truncated or self._at_risk_targets.may_have_evicted(target)

    @property
    def expects_late_results(self) -> bool:
        return bool(self._at_risk_targets)

    def may_get_late_result(self, target: Target | None) -> bool:
        """Return whether a call with this target may have been undone before its tool returned."""
        return target in self._at_risk_targets or self._at_risk_targets.may_have_evicted(target)

    def watch_if_undone_early(self, call: UnfinishedCall) -> None:
        """If the call was undone before its tool returned, start recording its duplicates."""
        # A result may also come from another attempt or from a lookup, while the first attempt still runs.
        has_one_source = not (call.tool.idempotent or call.tool.finishes or call.tool.lookup)
        if call.undo_decision is None or (call.last_result_at_ms is not None and has_one_source):
            return
        if is_undo(call.call_id):  # a rollback opened it only to undo another call, so it ran no tool
            return
        dispatch = call.undo_decision.decision.dispatch
        if dispatch is None:
            return
        for target in list_targets(call.tool, dispatch.arguments):
            # Assign even if the target is present, because the least recently written one is evicted first.
            self._at_risk_targets[target] = self._at_risk_targets.get(target, [])

    def record_if_target_at_risk(self, call: UnfinishedCall, arguments: bytes | None, opened_ms: int) -> None:
        if not self._at_risk_targets or is_undo(call.call_id):
            return
        for target in filter(self._at_risk_targets.__contains__, list_targets(call.tool, arguments)):
            duplicates = sorted([*self._at_risk_targets[target], (opened_ms, call.call_id)])
            self._at_risk_targets[target] = duplicates[-_MAX_DUPLICATES_PER_TARGET:]

"""An in-memory index of an agent's unfinished tool calls, whichever replica made them.

Suppose a replica calls `reserve(seat=12)` and crashes. Another replica must notice that the call is overdue, abort it
and undo it. Meanwhile a new `reserve(seat=12)` has to wait, or that undo could release the new reservation. What a call
acts on, here seat 12, is its *target*, and calls with the same target are *duplicates*.

Each replica therefore builds this index from the processor's decisions in the log:

1. `CallRecovery` passes every decision to `OpenCalls.apply`. A *dispatch*, the instruction to run a tool or its undo,
   adds the call.
2. `CallRecovery` iterates over the index to find overdue calls. New calls use `find_by_target` to see what to wait for.
3. The decision that ends a call removes it (`drop`).
4. If the call was undone before its tool returned, the result may still arrive and cause a second undo. That undo uses
   `find_duplicates_since` to learn whether the seat has been reserved again in the meantime.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256

from epochfence.calls.legacy.undo_barrier import LegacyReplicaActivity
from epochfence.calls.run_state import ToolExecution
from epochfence.calls.tools import Tool
from epochfence.clients.call_state import DecisionMetadata, to_decision_metadata
from epochfence.clients.token import FenceToken
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.conventions.finishing import parse_finished_by
from epochfence.protocol.conventions.ledgers import CallRef, UndoLeaseEntry
from epochfence.protocol.conventions.relations import is_undo
from epochfence.protocol.decisions import Dispatch
from epochfence.protocol.vocabulary import Action, Reason, Verdict
from epochfence.stories.progress import CallProgress, ends_call, is_new_undo_request, is_out_of_epochs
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


@dataclass(slots=True, eq=False)
class UnfinishedCall(CallProgress):
    """The recovery state of a call that is open or not yet fully undone.

    The base class derives these fields, among others, from the call's decisions:

    - `aborted_at_ms`, `last_result_at_ms`: None until the call is aborted, or until its tool reports a result.
    - `has_failed_late`: after the abort, the tool reported a failure without an effect.
    - `recovers_forward`: the call has `in_doubt="finish"`, so after a timeout it is completed instead of undone.
    - `has_unhandled_result`: a late result needs an undo, but the call has used up its dispatches (epochs).
    """

    call_id: str
    tool: Tool
    token: FenceToken
    """The current epoch, and the incarnation, which tells apart calls that reuse a call_id."""
    first_position: tuple[int, int]
    """(partition, offset) of the first decision about the call that this process read."""
    timeout_in_log_ms: int  # from the dispatch; the tool's options may have changed since
    runner: str | None  # the client that was named to run the tool
    opening: DecisionMetadata | None = None
    """The decision that opened the call. Cleared once recovery checks whether the tool ever started."""
    undo_decision: CommittedDecision | None = None
    """The decision that dispatched the current undo."""
    reopened_by: CommittedDecision | None = None
    """The decision on a late result that reopened the call after it had ended or was handed to an operator."""
    is_undo_refused: bool = False
    """Set by this process's undo when it finds that a retry cannot help."""
    next_check_ms: int = 0
    """Set by recovery from the call's latest sign of life. The call is not overdue before this time."""
    lease: UndoLeaseEntry = field(default_factory=UndoLeaseEntry)
    """Who may run the undo. Used only if the log is not fully upgraded, and cannot yet store this."""
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    """Set on each decision about the call, to wake an undo that is waiting."""

    @property
    def had_no_effect(self) -> bool:
        """Whether a late failure proves that the call had no effect.

        It does not for an idempotent tool, which may have been started again: the failure then covers only one attempt.
        But with `in_doubt="finish"`, a failure is reported only if no earlier attempt had an effect either.
        """
        return self.has_failed_late and (self.recovers_forward or not self.tool.idempotent)

    @property
    def wants_extra_epoch(self) -> bool:
        """Whether recovery must request an extra epoch in which to undo or keep a late result."""
        return self.has_unhandled_result and (self.tool.undo is not None or self.recovers_forward)

    @property
    def timeouts_ms(self) -> tuple[int, int]:
        """(timeout, maximum timeout with heartbeats)."""
        return self.tool.timeouts_of(self.timeout_in_log_ms)

    @property
    def timeout_ms(self) -> int:
        return self.timeouts_ms[0]

    @property
    def ref(self) -> CallRef:
        return CallRef(self.call_id, self.token.incarnation)


class OpenCalls:
    """Tracks the unfinished calls of `tools`, which is keyed by each tool's name in the log.

    A call has three lifetimes. For a local call that times out, they can look like this:

                                                    opened    timeout    undone    tool returns
        `local_task_counts`: attended to here       |---------|
        `calls`: it has not ended in the log        |--------------------|
        `executions`: its tool was started here     |------------------------------|
    """

    def __init__(self, tools: Mapping[str, Tool]) -> None:
        self.tools = tools
        self.calls: dict[str, UnfinishedCall] = {}
        self.missing_tools: set[str] = set()  # added by a rollback that hands a call of such a tool to an operator
        self.older_replicas = LegacyReplicaActivity()

        self.executions: dict[str, ToolExecution] = {}
        """Local executions of tools, by call_id. The code that starts a tool adds the entry."""
        self.local_task_counts: Counter[str] = Counter()
        """By call_id, the number of local tasks that are opening, awaiting or rolling back the call."""

        # The calls that a new duplicate may have to wait for (step 2).
        self._call_ids_by_target: dict[Target, set[str]] = {}
        self._target_by_call_id: dict[str, Target] = {}
        self._at_risk_targets: BoundedDict[Target, list[tuple[int, str]]] = BoundedDict(_MAX_AT_RISK_TARGETS)
        """The targets that may get a second undo (step 4), each with (opened_ms, call_id) of its newest calls."""

    def __iter__(self) -> Iterator[UnfinishedCall]:
        return iter(self.calls.values())

    def is_in_flight(self, call_id: str) -> bool:
        """Return whether the call is open in any process and not aborted."""
        call = self.calls.get(call_id)
        return call is not None and call.aborted_at_ms is None

    # ---- decisions --------------------------------------------------------------------------------------------------

    def apply(self, committed: CommittedDecision) -> UnfinishedCall | None:
        """Apply a partition's next decision. Return the affected call if it is still unfinished."""
        decision = committed.decision
        if decision.status is None or decision.reason is Reason.WRONG_INCARNATION:
            return None  # the event concerns no call, or another use of this call_id
        call = self.calls.get(decision.call_id)
        if decision.dispatch is not None:
            call = self._apply_dispatch(call, committed, decision.dispatch)
        elif call is None and is_out_of_epochs(decision):
            call = self._reopen(committed)
        if call is None:
            return None
        call.changed.set()
        if ends_call(decision):
            self.drop(call)
            return None
        call.apply(decision, committed.timestamp_ms)
        if decision.verdict is Verdict.OPEN:
            self._legacy_detect_older_replica(call, committed.timestamp_ms)
        return call

    def _apply_dispatch(
        self, call: UnfinishedCall | None, committed: CommittedDecision, dispatch: Dispatch
    ) -> UnfinishedCall | None:
        """Add or update the dispatched call and return it, or None if its tool is not registered."""
        call_id = committed.decision.call_id
        token = FenceToken.from_dispatch(dispatch)
        tool = self.tools.get(dispatch.tool)
        if tool is None:
            return None
        if call is None or call.token.incarnation != token.incarnation:
            position = committed.partition, committed.offset
            call = UnfinishedCall(call_id, tool, token, position, dispatch.timeout_ms, dispatch.runner)
            self.calls[call_id] = call
        call.token = token
        if dispatch.action is Action.CALL:
            self._on_tool_dispatched(call, tool, committed, dispatch.arguments)
        else:
            self._on_undo_dispatched(call, tool, committed, dispatch.arguments)
        return call

    def _on_tool_dispatched(
        self, call: UnfinishedCall, tool: Tool, committed: CommittedDecision, arguments: bytes | None
    ) -> None:
        call.opening = to_decision_metadata(committed)
        self._record_duplicate(call, arguments, committed.timestamp_ms)
        # Duplicates wait only for a call that may get undone. Another replica can crash unnoticed at any time, but
        # a call running here need not be indexed until it is aborted.
        if call.call_id not in self.local_task_counts:
            self.add_target(call.call_id, compute_target(tool, arguments))

    def _on_undo_dispatched(
        self, call: UnfinishedCall, tool: Tool, committed: CommittedDecision, arguments: bytes | None
    ) -> None:
        call.undo_decision = committed
        if is_new_undo_request(committed.decision):  # e.g. by an operator, as opposed to an automatic retry
            call.is_undo_refused = False
        self.add_target(call.call_id, compute_target(tool, arguments))

    def _reopen(self, committed: CommittedDecision) -> UnfinishedCall | None:
        """Track a dropped call again, because a late result arrived and no epoch was left to dispatch its undo.

        Recovery then requests an extra epoch. Return None if this process could neither undo nor keep the result.
        """
        decision = committed.decision
        tool = self.tools.get(decision.tool or "")
        if tool is None or decision.incarnation is None:
            return None
        recovers_forward = parse_finished_by(decision) is not None
        if tool.undo is None and not recovers_forward:
            return None
        token = FenceToken(decision.incarnation, decision.live_epoch)
        position = committed.partition, committed.offset
        call = UnfinishedCall(decision.call_id, tool, token, position, tool.timeout_in_log_ms, runner=None)
        call.recovers_forward = recovers_forward
        call.aborted_at_ms = committed.timestamp_ms
        call.reopened_by = committed
        self.calls[decision.call_id] = call
        return call

    def drop(self, call: UnfinishedCall) -> None:
        """Stop tracking a call that needs no more work from any process."""
        self._record_target_if_at_risk(call)
        del self.calls[call.call_id]
        self.evict_if_finished(call.call_id)

    def evict_if_finished(self, call_id: str) -> None:
        """Stop blocking duplicates, unless the call or its local tool is unfinished and may thus cause an undo."""
        if call_id not in self.calls and not self.is_tool_running(call_id):
            self.executions.pop(call_id, None)
            self.drop_target(call_id)

    # ---- work in this process ----------------------------------------------------------------------------------------

    def follow(self, call_id: str) -> None:
        """Mark the call as handled by a local task, so that recovery does not time it out. Pair with `unfollow`."""
        self.local_task_counts[call_id] += 1

    def unfollow(self, call_id: str) -> None:
        self.local_task_counts[call_id] -= 1
        if not self.local_task_counts[call_id]:
            del self.local_task_counts[call_id]

    def is_awaited(self, call_id: str) -> bool:
        """Return whether a caller in this process is waiting for the call."""
        run = self.executions.get(call_id)
        return call_id in self.local_task_counts and not (run is not None and run.has_lost_caller)

    def is_tool_running(self, call_id: str) -> bool:
        """Return whether the tool started in this process and its outcome is not yet logged."""
        run = self.executions.get(call_id)
        return run is not None and run.is_running

    def track_attempt(self, run: ToolExecution) -> None:
        """Register `run.task` as a new attempt of an `in_doubt="finish"` call. Its end sets the call's `changed`."""
        assert run.task is not None
        self.executions[run.call_id] = run
        run.task.add_done_callback(partial(self._on_attempt_done, run.call_id))

    def _on_attempt_done(self, call_id: str, _: object) -> None:
        if call_id in self.calls:
            self.calls[call_id].changed.set()
        self.evict_if_finished(call_id)

    # ---- duplicate calls ---------------------------------------------------------------------------------------------

    def find_by_target(self, target: Target | None) -> list[str]:
        """Return the ids of calls on `target` that are aborted or open in another process. Some may have ended."""
        return [] if target is None else sorted(self._call_ids_by_target.get(target, ()))

    def add_target(self, call_id: str, target: Target | None) -> None:
        if target is not None and call_id not in self._target_by_call_id:
            self._target_by_call_id[call_id] = target
            self._call_ids_by_target.setdefault(target, set()).add(call_id)

    def drop_target(self, call_id: str) -> None:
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

    def _record_target_if_at_risk(self, call: UnfinishedCall) -> None:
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

    def _record_duplicate(self, call: UnfinishedCall, arguments: bytes | None, opened_ms: int) -> None:
        if not self._at_risk_targets or is_undo(call.call_id):
            return
        target = compute_target(call.tool, arguments)
        if target is not None and target in self._at_risk_targets:
            duplicates = sorted([*self._at_risk_targets[target], (opened_ms, call.call_id)])
            self._at_risk_targets[target] = duplicates[-_MAX_DUPLICATES_PER_TARGET:]

    # ---- compatibility -----------------------------------------------------------------------------------------------

    def _legacy_detect_older_replica(self, call: UnfinishedCall, opened_ms: int) -> None:
        """If a tool has `in_doubt="finish"` here but was called without it, record that an older replica is running."""
        if call.tool.recovers_forward and not call.recovers_forward and not is_undo(call.call_id):
            self.older_replicas.record_call(call.tool.name, opened_ms)

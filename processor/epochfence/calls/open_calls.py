"""The calls of an agent's tools that are open or being undone, in whichever process, as the decisions show them."""

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256

from epochfence.call_view.progress import CallProgress, asks_for_new_undo, ends_call, lacks_epoch
from epochfence.calls.run_state import Run
from epochfence.calls.tools import Tool
from epochfence.clients.call_state import DecisionFacts, facts_of
from epochfence.clients.token import FenceToken
from epochfence.compat.calls.undo_barrier import RecentOlderReplicas
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.conventions.finishing import finished_by
from epochfence.protocol.conventions.ledgers import UndoLeaseEntry
from epochfence.protocol.conventions.relations import is_undo
from epochfence.protocol.decisions import Dispatch
from epochfence.protocol.vocabulary import Action, Reason, Verdict
from epochfence.system.bounded_dict import BoundedDict

_SILENT = 10_000
"""The number of targets whose late answers are looked out for."""
_SINCE = 16
"""The number of later calls that are remembered for each of these targets."""

Target = tuple[str, bytes]
"""A tool and the digest of its arguments. The undo of a call may remove the effect of a call with the same target."""


def target_of(tool: Tool, arguments: bytes | None, known: bytes | None = None) -> Target | None:
    """The target of a call, or None if no undo of it can meet another call. `known`: its value of `Tool.target`."""
    named = None
    if tool.undo is not None:
        named = known or tool.target(arguments or b"")
    if named is None:
        return None
    return as_target(tool, named)


def as_target(tool: Tool, named: bytes) -> Target:
    """The target for a value of `Tool.target`."""
    return tool.target_scope or tool.name, sha256(named).digest()


@dataclass(slots=True, eq=False)
class UnfinishedCall(CallProgress):
    """A call that is open, or whose undo is not done, with all that this process keeps for its recovery."""

    call_id: str
    tool: Tool
    token: FenceToken
    place: tuple[int, int]
    """Partition and offset of its first decision that this process has read."""
    timeout_in_log_ms: int
    runner: str | None
    opening: DecisionFacts | None = None
    """The decision that has opened it, until this process has checked whether its tool has started."""
    released: CommittedDecision | None = None
    """The decision with the live compensation."""
    reopened_by: CommittedDecision | None = None
    """The decision about a late answer that has brought the call back after it was closed or left to an operator."""
    is_refused: bool = False
    """This process has found that another try of the undo cannot help."""
    look_again_ms: int = 0
    lease: UndoLeaseEntry = field(default_factory=UndoLeaseEntry)
    """The newest entry of its ledger of undos, while the log has no ledgers."""
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def had_no_effect(self) -> bool:
        """Whether its tool has said so for all tries. Another start of an idempotent tool may still have an effect."""
        return self.has_failed_late and (self.finishes or not self.tool.idempotent)

    @property
    def awaits_epoch(self) -> bool:
        """Whether a fence must ask for an epoch, in which it can undo or keep a late answer's effect."""
        return self.needs_epoch and (self.tool.undo is not None or self.finishes)

    @property
    def timeouts_ms(self) -> tuple[int, int]:
        """Its timeout without heartbeats, and with them."""
        return self.tool.timeouts_of(self.timeout_in_log_ms)


class OpenCalls:
    """The calls of an agent's tools that are open or being undone. `tools`: name in the log -> tool."""

    def __init__(self, tools: Mapping[str, Tool]) -> None:
        self.tools = tools
        self.calls: dict[str, UnfinishedCall] = {}
        self.runs: dict[str, Run] = {}
        """The runs of this process, until their calls are over and their tools have answered."""
        self.followed: Counter[str] = Counter()
        """The calls that a task of this process opens, follows or rolls back."""
        self.lacking_tools: set[str] = set()
        """The tools that this process lacks, and whose calls it has escalated."""
        self.older_replicas = RecentOlderReplicas()
        self._with_target: dict[Target, set[str]] = {}
        self._targets: dict[str, Target] = {}
        self._silent: BoundedDict[Target, list[tuple[int, str]]] = BoundedDict(_SILENT)
        """The target of a call that was undone before its tool answered -> the newest equal calls, with their times."""

    def __iter__(self) -> Iterator[UnfinishedCall]:
        return iter(self.calls.values())

    def follow(self, call_id: str) -> None:
        """A task of this process looks after the call, until `leave`."""
        self.followed[call_id] += 1

    def leave(self, call_id: str) -> None:
        """The task that has called `follow` is done with the call."""
        self.followed[call_id] -= 1
        if not self.followed[call_id]:
            del self.followed[call_id]

    def is_awaited(self, call_id: str) -> bool:
        """Whether a caller in this process waits for the call."""
        run = self.runs.get(call_id)
        return call_id in self.followed and not (run is not None and run.has_lost_caller)

    def is_in_flight(self, call_id: str) -> bool:
        """Whether the call is open in any process, and is not given up."""
        call = self.calls.get(call_id)
        return call is not None and call.given_up_ms is None

    def is_tool_running(self, call_id: str) -> bool:
        """Whether the tool of the call runs in this process, or its end is not in the log yet."""
        run = self.runs.get(call_id)
        return run is not None and run.is_at_work

    def note_try(self, run: Run) -> None:
        """`run.task` is a new try of a finishing call. Its end wakes the call's compensation."""
        assert run.task is not None
        self.runs[run.call_id] = run
        run.task.add_done_callback(partial(self._note_end_of_try, run.call_id))

    def _note_end_of_try(self, call_id: str, _: object) -> None:
        if call_id in self.calls:
            self.calls[call_id].changed.set()
        self.forget_if_over(call_id)

    # ---- equal calls ------------------------------------------------------------------------------------------------

    def with_target(self, target: Target | None) -> list[str]:
        """The calls with this target that are given up, or open in another process. Some may be over."""
        if target is None:
            return []
        return sorted(self._with_target.get(target, ()))

    def note_target(self, call_id: str, target: Target | None) -> None:
        """Let equal calls wait for this one."""
        if target is not None and call_id not in self._targets:
            self._targets[call_id] = target
            self._with_target.setdefault(target, set()).add(call_id)

    def drop_target(self, call_id: str) -> None:
        """Let equal calls go on."""
        target = self._targets.pop(call_id, None)
        if target is not None:
            self._with_target[target].discard(call_id)
            if not self._with_target[target]:
                del self._with_target[target]

    def equal_calls_since(self, call_id: str, target: Target | None, since_ms: int) -> list[str]:
        """The calls that did not wait for a call's late answer. Its undo could remove their effects."""
        opened = [] if target is None else self._silent.get(target, [])
        return [later for opened_ms, later in opened if opened_ms > since_ms and later != call_id]

    def awaits_late_answer(self, tool: Tool, arguments: bytes) -> bool:
        """Whether an equal call was undone before its tool answered."""
        return bool(self._silent) and target_of(tool, arguments) in self._silent

    def _note_silence(self, call: UnfinishedCall) -> None:
        """Remember the target of a call whose tool never answered, because its request may still land."""
        if call.released is None or call.heard_ms is not None or is_undo(call.call_id):
            return
        dispatch = call.released.decision.dispatch
        if dispatch is None:
            return
        target = target_of(call.tool, dispatch.arguments)
        if target is not None:
            self._silent[target] = self._silent.get(target, [])

    def _note_equal_call(self, call: UnfinishedCall, arguments: bytes | None, opened_ms: int) -> None:
        """Remember a call that has opened while an equal, undone call may still answer."""
        if not self._silent or is_undo(call.call_id):
            return
        target = target_of(call.tool, arguments)
        if target is not None and target in self._silent:
            self._silent[target] = sorted([*self._silent[target], (opened_ms, call.call_id)])[-_SINCE:]

    def forget_if_over(self, call_id: str) -> None:
        """Drop what is known of a call, if it is over and its tool does not run here any more."""
        run = self.runs.get(call_id)
        if call_id not in self.calls and (run is None or not run.is_at_work):
            self.runs.pop(call_id, None)
            self.drop_target(call_id)

    # ---- decisions --------------------------------------------------------------------------------------------------

    def take(self, found: CommittedDecision) -> UnfinishedCall | None:
        """Take the next decision of its partition. Returns its call, if that is unfinished."""
        decision = found.decision
        if decision.status is None or decision.reason is Reason.WRONG_INCARNATION:
            return None
        call = self.calls.get(decision.call_id)
        if decision.dispatch is not None:
            call = self._released(call, found, decision.dispatch)
        elif call is None and lacks_epoch(decision):
            call = self._reopen(found)
        if call is None:
            return None
        call.changed.set()
        if ends_call(decision):
            self.drop(call)
            return None
        call.take(decision, found.timestamp_ms)
        if decision.verdict is Verdict.OPEN:
            self._note_mode(call, found.timestamp_ms)
        return call

    def drop(self, call: UnfinishedCall) -> None:
        """No process has work left for the call."""
        self._note_silence(call)
        del self.calls[call.call_id]
        self.forget_if_over(call.call_id)

    def _note_mode(self, call: UnfinishedCall, opened_ms: int) -> None:
        if call.tool.finishes and not call.finishes and not is_undo(call.call_id):
            self.older_replicas.note_call(call.tool.name, opened_ms)

    def _reopen(self, found: CommittedDecision) -> UnfinishedCall | None:
        """Take up a call whose late answer has found no epoch left. None if only an operator can act on it."""
        decision = found.decision
        tool = self.tools.get(decision.tool or "")
        if tool is None or decision.incarnation is None:
            return None
        finishes = finished_by(decision) is not None
        if tool.undo is None and not finishes:
            return None
        token = FenceToken(decision.incarnation, decision.live_epoch)
        place = found.partition, found.offset
        call = UnfinishedCall(decision.call_id, tool, token, place, tool.timeout_in_log_ms, None, finishes=finishes)
        call.given_up_ms = found.timestamp_ms
        call.reopened_by = found
        self.calls[decision.call_id] = call
        return call

    def _released(
        self, call: UnfinishedCall | None, found: CommittedDecision, dispatch: Dispatch
    ) -> UnfinishedCall | None:
        """Add or update the call of a dispatch, and return it. None if its tool is not one of this agent's."""
        call_id = found.decision.call_id
        token = FenceToken.from_dispatch(dispatch)
        tool = self.tools.get(dispatch.tool)
        if tool is None:
            return None
        is_call = dispatch.action is Action.CALL
        if call is None or call.token.incarnation != token.incarnation:
            place = found.partition, found.offset
            call = UnfinishedCall(call_id, tool, token, place, dispatch.timeout_ms, dispatch.runner)
            self.calls[call_id] = call
        call.token = token
        if is_call:
            call.opening = facts_of(found)
            self._note_equal_call(call, dispatch.arguments, found.timestamp_ms)
        else:
            call.released = found
            call.is_refused &= not asks_for_new_undo(found.decision)
        if not is_call or call_id not in self.followed:
            self.note_target(call_id, target_of(tool, dispatch.arguments))
        return call

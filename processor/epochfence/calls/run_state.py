"""One run of a tool in this process: its state, all transitions of that state, and its deadline.

The log says how a call ends. The state here says what the tool has done, which only this process can know.
"""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any, NamedTuple

from epochfence.calls.tools import Effect, Tool
from epochfence.clients.compensator import CompensationRun, NoAnswer
from epochfence.clients.function_runner import ToolRun
from epochfence.system.bulkhead import Slot

HEARTBEATS_APART_MS = 2_000
"""The log gets at most one heartbeat of a call in this time."""


class Phase(Enum):
    """The state of a run."""

    ENTERING = "the call is open, and its entries and claims are being made"
    RUNNING = "the tool runs"
    LOOKING = "the tool has raised, and its lookup is asked for the answer"
    NOT_STARTED = "the tool has not started, and never will"
    ANSWERED = "the tool or its lookup has answered"
    NO_EFFECT = "the tool has said that it did nothing"
    IN_DOUBT = "the tool has ended without an answer"


class RunEvent(Enum):
    """An event in the life of a run."""

    ENTERED = "the entries and claims are in the log"
    GIVEN_UP = "the deadline has passed, the caller has cancelled, or the log has fenced the call"
    REFUSED = "an entry or a claim was refused, or the tool has raised NoEffect"
    RETURNED = "the tool has returned, or its lookup has found the answer"
    RAISED = "the tool has raised another error, or its lookup has found nothing"
    LOST = "the tool has raised another error, and has a lookup"


TRANSITIONS = {
    (Phase.ENTERING, RunEvent.ENTERED): Phase.RUNNING,
    (Phase.ENTERING, RunEvent.GIVEN_UP): Phase.NOT_STARTED,
    (Phase.ENTERING, RunEvent.REFUSED): Phase.NOT_STARTED,
    (Phase.RUNNING, RunEvent.RETURNED): Phase.ANSWERED,
    (Phase.RUNNING, RunEvent.REFUSED): Phase.NO_EFFECT,
    (Phase.RUNNING, RunEvent.RAISED): Phase.IN_DOUBT,
    (Phase.RUNNING, RunEvent.LOST): Phase.LOOKING,
    (Phase.LOOKING, RunEvent.RETURNED): Phase.ANSWERED,
    (Phase.LOOKING, RunEvent.REFUSED): Phase.NO_EFFECT,
    (Phase.LOOKING, RunEvent.RAISED): Phase.IN_DOUBT,
    (Phase.LOOKING, RunEvent.GIVEN_UP): Phase.IN_DOUBT,
}
"""Any other event leaves the state as it is. A running tool is not stopped, because its undo needs its answer."""


class Lineage(NamedTuple):
    """The run that owns a call's inner calls. A run that asks a question leaves them to the next run."""

    call_id: str
    incarnation: int

    def __str__(self) -> str:
        return f"{self.call_id}@{self.incarnation}"


class Run:
    """A run of a tool. Use it in the event loop of the connection. `heartbeat` may be called anywhere.

    `record_heartbeat` tells the other replicas of a heartbeat.
    """

    def __init__(
        self, tool: Tool, call_id: str, outer: "Run | None", record_heartbeat: Callable[["Run"], None]
    ) -> None:
        self.tool = tool
        self.call_id = call_id
        self.outer = outer
        self.phase = Phase.ENTERING
        self.is_given_up = False
        self.has_ended = False
        """Set for a transaction whose block is over. It takes no new inner calls."""
        self.has_lost_caller = False
        """Set for a finishing call whose caller is cancelled."""
        self.is_later_run = False
        """Whether an earlier run of the call had inner calls of its own, which were undone."""
        self.shares_uuid: bool | None = None
        """For a keyed call, once it is known: whether an expired call with its UUID may have an effect."""
        self.unlogged: dict[int, object] = {}
        """The arguments of this call and of its inner calls that must stay out of the log, by their `id`."""
        self.incarnation = -1
        self.lineage = Lineage(call_id, -1)
        self.resources: frozenset[str] = frozenset()
        self.inner: list[str] = []
        """The calls that were opened within this run."""
        self.has_inner_requests = False
        """Set before an inner call opens, so it also covers one that is on its way to the log."""
        self.dead_inner: set[str] = set()
        """The inner calls that have failed for good, so that a further try gets the same failure."""
        self.task: asyncio.Task[Any] | None = None
        """Runs the tool. It is done when the tool's answer is in the log."""
        self.slot: Slot | None = None
        """The slot of the newest attempt, if the tool needs a thread."""
        self.is_closed = False
        """Set for a finishing call whose caller has seen its end."""
        self.cancelling: asyncio.Task[Any] | None = None
        """Writes the caller's cancellation. The tool's answer waits for it, because the first in the log counts."""
        self.deadline_s = self._latest_s = self._recorded_s = 0.0
        self.paused_s = 0.0
        """The time by which `pause` has moved the deadline."""
        self._paused_until_s = 0.0
        self._loop = asyncio.get_running_loop()
        self._record_heartbeat = record_heartbeat

    def apply(self, event: RunEvent) -> Phase:
        """Take an event: change the phase by TRANSITIONS, and return the new phase."""
        self.is_given_up |= event is RunEvent.GIVEN_UP
        self.phase = TRANSITIONS.get((self.phase, event), self.phase)
        return self.phase

    @property
    def is_at_work(self) -> bool:
        """Whether the tool's answer is still to come."""
        return self.task is None or not self.task.done()

    @property
    def is_late(self) -> bool:
        """Whether the call is given up, or its deadline has passed."""
        return self.is_given_up or self._loop.time() >= self.deadline_s

    @property
    def is_unwanted(self) -> bool:
        """Whether no function may start for this run any more. A finishing call goes on after its deadline."""
        return self.is_closed or (self.is_given_up if self.tool.finishes else self.is_late)

    async def require_wanted(self) -> None:
        """The last check of a lookup. Raises NoAnswer."""
        if self.is_unwanted:
            raise NoAnswer

    def occupy(self, slot: Slot | None) -> None:
        """Take the slot for the next attempt."""
        self.slot = slot
        if slot is not None:
            slot.is_overdue = lambda: self.is_late

    def free_slot(self) -> None:
        """The attempt needs its thread no more."""
        if self.slot is not None:
            self.slot.release()

    @property
    def is_over(self) -> bool:
        """Whether this run, or a run around it, takes no new inner calls."""
        return any(run.is_given_up or run.has_ended for run in self.chain)

    @property
    def chain(self) -> "list[Run]":
        """This run and the runs around it."""
        return [self] if self.outer is None else [self, *self.outer.chain]

    def opened(self, incarnation: int, lineage: Lineage | None) -> None:
        """Note that the log has opened the call, and start its timeout.

        `lineage`: the earlier owner of its inner calls.
        """
        self.incarnation = incarnation
        self.lineage = lineage or Lineage(self.call_id, incarnation)
        self._recorded_s = self._loop.time()
        self.restart(self.tool.longest_ms / 1000)

    def restart(self, longest_s: float) -> None:
        """Start the timeout now. Heartbeats move the deadline up to `longest_s` from now."""
        now_s = self._loop.time()
        self.deadline_s = now_s + self.tool.timeout_ms / 1000
        self._latest_s = now_s + longest_s

    def latest_deadline_s(self, within_s: float) -> float:
        """The latest deadline that heartbeats can reach within this time from now."""
        return min(self._loop.time() + within_s + self.tool.timeout_ms / 1000, self._latest_s)

    def postpone(self, seconds: float) -> None:
        """Move the deadline and its limit by this time. The tool's `max_timeout_ms` must include it."""
        self.deadline_s += seconds
        self._latest_s += seconds

    def pause(self) -> None:
        """Stop the deadline's clock for the next HEARTBEATS_APART_MS, and tell the other replicas."""
        if self.is_given_up or (self.is_late and not self.tool.finishes):
            return
        now_s = self._loop.time()
        until_s = now_s + HEARTBEATS_APART_MS / 1000
        added_s = until_s - max(now_s, self._paused_until_s)
        self._paused_until_s = until_s
        self.paused_s += added_s
        self.postpone(added_s)
        self._record_heartbeat(self)

    def heartbeat(self) -> None:
        """Start the timeout anew, up to the tool's `max_timeout_ms`. After the deadline it does nothing."""
        if self.tool.longest_ms == self.tool.timeout_ms or self.is_late:
            return
        now_s = self._loop.time()
        self.deadline_s = min(max(now_s, self._paused_until_s) + self.tool.timeout_ms / 1000, self._latest_s)
        if now_s - self._recorded_s >= HEARTBEATS_APART_MS / 1000 and not self._loop.is_closed():
            self._recorded_s = now_s
            self._loop.call_soon_threadsafe(self._record_heartbeat, self)


@dataclass(frozen=True, slots=True)
class RunningCall(ToolRun):
    """The present call, for the function of its tool. `deadline_s` is the first deadline."""

    run: Run

    @classmethod
    def of(cls, given: ToolRun, run: Run) -> "RunningCall":
        """The call that a planner has started, with the deadline of its run."""
        named = given.call_id, given.tool, given.arguments
        return cls(*named, given.token, given.idempotency_key, given.execution_id, run.deadline_s, given.attempt, run)

    def heartbeat(self) -> None:
        """Say that the tool is still at work. This starts its timeout anew, up to its `max_timeout`."""
        self.run.heartbeat()


def effect_of(call: ToolRun, before: bytes | None, labels: Mapping[str, str]) -> Effect:
    """The possible effect of a call that is not being undone, for its `lookup`."""
    key = call.idempotency_key
    arguments = call.arguments or b""
    run = CompensationRun(call.call_id, call.tool, arguments, None, call.token, key, key, "", call.deadline_s, 1)
    effect = Effect(call.call_id, arguments, key, None, before, labels, False, run)
    return replace(effect, check_last=call.run.require_wanted) if isinstance(call, RunningCall) else effect

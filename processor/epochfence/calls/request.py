"""A request for a fenced call, its end, and the services of its process."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from epochfence.calls.call_log import CallLog
from epochfence.calls.exclusive_runs import ExclusiveRun
from epochfence.calls.finishing.duplicate_calls import DuplicateCalls
from epochfence.calls.identity import Identity
from epochfence.calls.open_calls import OpenCalls
from epochfence.calls.repetition_rules import Outcome as Outcome
from epochfence.calls.resources import Resources
from epochfence.calls.rollback import RollbackExecutor
from epochfence.calls.run_state import Run, RunningCall
from epochfence.calls.tools import Tool
from epochfence.clients.call_state import CallHistory
from epochfence.clients.planner_call import CallRun, RunningTools
from epochfence.errors import EpochfenceError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef, Heartbeat
from epochfence.system.bulkhead import Bulkhead, Slot


class OuterCallEndedError(EpochfenceError):
    """The call, transaction or conversation around a call has ended or was rolled back. No tool has started."""

    def __init__(self, why: str = "the call or transaction around it has ended") -> None:
        super().__init__(why)


@dataclass(slots=True)
class Request:
    """A request for a call. Its functions run in the event loop of the connection.

    - `execute`: runs the tool and returns its answer. It raises NoEffect if the tool did nothing. If the payload of
      that is a JSON object with `"asks"`, the tool has asked a question, and its next run keeps the inner calls.
    - `outer`: the run within which this call is made.
    - `before`: reads the old state, as UTF-8, when the call has its `resources`.
    - `alone_on`: values of `Tool.target`, the call's own first. The call also waits for open calls with these targets.
      Unlike `resources`, this costs no request to the log, and it sees another process's call only once that is read.
    - `last_arguments`: gives the arguments anew when nothing is in the call's way any more.
    - `target`: the value of `Tool.target` for the arguments, if the caller has it already.
    - `note`: further fields for the call's entry in its conversation.
    - `undo_if_cancelled`: give the call up when the last request that waits for it is cancelled.
    - `needs_thread`: each attempt first waits for one of the tool's slots.
    - `exclusive_run`: the tool does not start if this run is superseded.
    """

    tool: Tool
    arguments: bytes
    execute: Callable[[RunningCall], Awaitable[bytes]]
    identity: Identity = field(default_factory=Identity)
    conversation: str | None = None
    outer: Run | None = None
    resources: Collection[str] = ()
    before: Callable[[], Awaitable[bytes]] | None = None
    labels: Mapping[str, str] = field(default_factory=dict)
    note: Mapping[str, Any] = field(default_factory=dict)
    undo_if_cancelled: bool = False
    alone_on: Sequence[bytes] = ()
    last_arguments: Callable[[], Awaitable[bytes]] | None = None
    target: bytes | None = None
    needs_thread: bool = False
    exclusive_run: ExclusiveRun | None = None


class Ended(NamedTuple):
    """The end of a request. `run` is None if another request has opened the call."""

    outcome: Outcome
    run: Run | None


@dataclass(slots=True)
class Services:
    """The parts that all calls of a process use."""

    calls: CallLog
    agent: str
    unfinished: OpenCalls
    resources: Resources
    rollback: RollbackExecutor
    running: RunningTools
    wait_timeout_ms: int
    equal_calls: DuplicateCalls
    until_current: Callable[[], Awaitable[None]]
    """Waits until `unfinished` reflects all that is committed now. Raises ClusterError."""
    slots: Bulkhead = field(default_factory=Bulkhead, kw_only=True)

    def request_slot(self, request: Request, *, is_retry: bool) -> Slot | None:
        """Queue for a thread, if the tool needs one. A retry goes first, because its call is open and time runs."""
        if not request.needs_thread:
            return None
        outer_runs = [] if request.outer is None else request.outer.chain
        depth = sum(run.slot is not None for run in outer_runs)
        return self.slots.request(request.tool.name, depth, goes_first=is_retry)

    def spawn(self, work: Coroutine[Any, Any, Any]) -> "asyncio.Task[Any]":
        """Run work that the end of the process waits for. Its error is for the tasks that await it."""
        return self.running.spawn(work)

    def call_run(self, history: CallHistory) -> CallRun:
        """The planner's side of the call that `history` watches."""
        return CallRun(self.calls.connection, history, self.calls.source, self.calls.answer_timeout_ms, self.running)

    def opened_ms(self, call_id: str) -> int:
        """The log's time of a call's opening, or now if this process has not read the opening yet."""
        call = self.unfinished.calls.get(call_id)
        return self.calls.now_ms() if call is None or call.opened_ms is None else call.opened_ms

    def record_heartbeat(self, run: Run) -> None:
        """Tell the other replicas that the tool is still at work."""
        heartbeats = self.calls.ledger(ledgers.heartbeats(CallRef(run.call_id, run.incarnation)))
        self.spawn(heartbeats.append(Heartbeat(round(run.paused_s * 1000)), keep_ms=run.tool.quiet_ms))

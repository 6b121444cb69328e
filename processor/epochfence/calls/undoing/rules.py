"""Pure rules for when to run the undo of an aborted call.

A request can still take effect (*land*) up to `settle` after its deadline, so the undo may run up to three times. Each
run is a *stage*. `lookup` is the user's function that searches the backend for the effect.

1. A call that certainly had no effect needs no undo.
2. If the tool returned a result, one undo is enough. But if `settle` was set explicitly, the effect may trail a late
   result, as with HTTP 202, so a final undo runs after `settle`.
3. Without a result, the undo runs immediately, and a final time once no request can land any more.
4. It also runs once in between: when `lookup` finds the effect, or `settle` after the tool raised an error.
5. A call without an undo is escalated, unless `lookup` finds nothing when the final stage is due.

Example: with timeout=30 s and settle=10 s, a tool that raises after 2 s is undone at 2 s, 12 s and 40 s.
"""

from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import NamedTuple

from epochfence.call_view.progress import CallProgress
from epochfence.protocol.conventions.ledgers import UndoLeaseEntry
from epochfence.protocol.conventions.tries import BARS_OLDER_REPLICAS
from epochfence.system.backoff import backoff

_WORTH_A_STAGE_MS = 5_000
_RETRY_FIRST_MS = 500
_RETRY_MAX_MS = 300_000
_REPORT_WITHIN_MS = 10_000
"""How long a process has to report a failed undo before it is presumed dead and another one retries."""


class Stage(IntEnum):
    """The values are stored in the `undos` ledger."""

    AT_ONCE = 1
    BETWEEN = 2
    LAST = 3


@dataclass(frozen=True, slots=True)
class Removal:
    """What a process knows about the effect that it must undo. Timestamps use the log's clock."""

    now_ms: int
    has_undo: bool
    has_lookup: bool
    settle_ms: int
    deadline_ms: int
    """The tool may have sent a request until this time."""
    linger_until_ms: int = 0
    """If the tool is still running, the first undo is delayed until this time."""
    ended_ms: int | None = None
    """When the tool returned or raised."""
    other_tries_land_ms: int = 0
    """Requests from the call's other attempts may land until this time."""
    has_answer: bool = False
    settles_after_answer: bool = False
    had_no_effect: bool = False
    is_found: bool = False
    """Whether `lookup` has found the effect since the first undo."""
    look_at_ms: int | None = None
    """None if another lookup between the stages cannot help."""
    done: int = 0
    """The latest completed `UndoStage`, or 0."""
    head_start_ms: int = 0
    """Extra delay that lets the process that made the call run each stage first."""


class UndoAction(Enum):
    DONE = auto()
    ASK_A_PERSON = auto()
    RUN = auto()
    LOOK = auto()
    WAIT = auto()


class RemovalStep(NamedTuple):
    """`stage` applies to RUN. `until_ms` and `final_stage_ms` apply to WAIT."""

    action: UndoAction
    stage: Stage = Stage.LAST
    until_ms: int = 0
    last_ms: int = 0


def next_step(removal: Removal) -> RemovalStep:
    if (removal.had_no_effect and not removal.has_answer) or removal.done == Stage.LAST:
        return RemovalStep(UndoAction.DONE)
    if not removal.has_undo and (not removal.has_lookup or removal.has_answer or removal.is_found):
        return RemovalStep(UndoAction.ASK_A_PERSON)
    times = due_times(removal)
    due = max((stage for stage, at_ms in times.items() if at_ms <= removal.now_ms), default=None)
    if due is not None and due > removal.done:
        return RemovalStep(UndoAction.RUN, due)
    until_ms = min(at_ms for at_ms in times.values() if at_ms > removal.now_ms)
    if removal.look_at_ms is not None and _is_worth_a_look(removal):
        if removal.look_at_ms <= removal.now_ms:
            return RemovalStep(UndoAction.LOOK)
        until_ms = min(until_ms, removal.look_at_ms)
    return RemovalStep(UndoAction.WAIT, until_ms=until_ms, last_ms=times[Stage.LAST])


def _is_worth_a_look(removal: Removal) -> bool:
    """Whether the result is missing, and finding it during the wait would change the next step."""
    if not removal.has_lookup or removal.has_answer:
        return False
    return removal.done == Stage.AT_ONCE or not removal.has_undo


def due_times(removal: Removal) -> dict[Stage, int]:
    """Return the due time of each stage. 0 means immediately, with no head start for any process."""
    times = {}
    quiet_ms = max(removal.deadline_ms, removal.ended_ms or 0) + removal.settle_ms
    if removal.has_answer:
        times[Stage.AT_ONCE] = 0
        times[Stage.LAST] = max(removal.other_tries_land_ms, quiet_ms if removal.settles_after_answer else 0)
    else:
        first_ms = 0
        if removal.ended_ms is None:
            first_ms = removal.linger_until_ms
        times[Stage.LAST] = max(quiet_ms, removal.other_tries_land_ms, first_ms)
        if removal.has_undo:
            times[Stage.AT_ONCE] = first_ms
        if removal.has_undo and removal.is_found:
            times[Stage.BETWEEN] = 0
        elif removal.has_undo and removal.ended_ms is not None:
            settled_ms = removal.ended_ms + removal.settle_ms
            if settled_ms + _WORTH_A_STAGE_MS < times[Stage.LAST]:
                times[Stage.BETWEEN] = settled_ms
    return {stage: at_ms and at_ms + removal.head_start_ms for stage, at_ms in times.items()}


class LeaseState(Enum):
    """Whether a process may run a stage now."""

    DONE = auto()
    """A process has run this stage, or a later one."""
    TAKEN = auto()
    FREE = auto()


def lease_state(newest: UndoLeaseEntry, key: str, stage: Stage, now_ms: int) -> tuple[LeaseState, UndoLeaseEntry]:
    """Return the stage's state according to the newest lease entry, and a template for the next entry.

    A late result gives the compensation a new idempotency `key`, which restarts its stages.
    """
    done = newest.done if newest.key == key else 0
    entry = UndoLeaseEntry(key, done, newest.doubt_until_ms)
    if done >= stage:
        return LeaseState.DONE, entry
    # Ignore the never-expiring lease that exists only to block 0.3.0 replicas.
    is_leased = now_ms < newest.runs_until_ms < BARS_OLDER_REPLICAS.runs_until_ms
    return (LeaseState.TAKEN if is_leased else LeaseState.FREE), entry


def awaits_report(newest: UndoLeaseEntry, try_seq: int, now_ms: int) -> bool:
    """Whether this undo attempt already failed in another process, whose report will start the backoff.

    Without this check every replica would repeat each attempt, and every repeat would double the backoff.
    """
    return try_seq <= newest.failed_try and now_ms < newest.failed_ms + _REPORT_WITHIN_MS


def retry_delay_ms(call: CallProgress, timeout_ms: int) -> int:
    """Return the backoff after the latest undo failure. It is capped at `timeout_ms` until the call is escalated.

    It is also capped by how long the undo has been failing, so it grows no faster when several replicas report the same
    attempt, as older releases do.
    """
    if not call.failures:
        return 0
    cap_ms = _RETRY_MAX_MS if call.is_escalated else min(timeout_ms, _RETRY_MAX_MS)
    failing_ms = max(call.failed_ms - call.first_failed_ms, 0)
    return backoff(call.failures - 1, _RETRY_FIRST_MS, min(cap_ms, failing_ms + _RETRY_FIRST_MS))

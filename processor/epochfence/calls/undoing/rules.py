"""The rules for removing the effect of a given-up call. Nothing here reads a clock or the log.

1. A call that certainly had no effect needs no undo.
2. If the tool has answered, its effect is there, and one undo removes it. But if the author has set `settle`, the
   effect may follow a late answer, as that of a 202 does. Then the undo runs a last time after `settle`.
3. Otherwise a request may still land. The undo runs at once, and a last time when no request can land any more.
4. It runs once in between: when `lookup` finds the effect, or `settle` after the tool has raised.
5. A tool without an undo needs an operator, unless `lookup` finds nothing at the time of the last undo.

Each run of the undo is a *stage*, and one process at a time runs a stage: see `lease_state`.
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
"""The time that a process has to report its failed try. After that it may have died, and another one tries."""


class Stage(IntEnum):
    """The runs of an undo. The numbers are stored in the ledger `undos`."""

    AT_ONCE = 1
    BETWEEN = 2
    LAST = 3


@dataclass(frozen=True, slots=True)
class Removal:
    """The facts that a process has about the effect that it is to remove. Times are the log's."""

    now_ms: int
    has_undo: bool
    has_lookup: bool
    settle_ms: int
    deadline_ms: int
    """The tool may have sent a request until this time."""
    linger_until_ms: int = 0
    """The first undo waits until this time for a tool that has not ended."""
    ended_ms: int | None = None
    """The time at which the tool has raised or answered."""
    other_tries_land_ms: int = 0
    """A request of another try of a finishing call may land until this time."""
    has_answer: bool = False
    settles_after_answer: bool = False
    had_no_effect: bool = False
    is_found: bool = False
    """Whether `lookup` has found the effect since the first undo."""
    look_at_ms: int | None = None
    """The time of the next lookup between the stages. None if another lookup cannot help."""
    done: int = 0
    """The newest stage that is done."""
    head_start_ms: int = 0
    """Time that is left to the process which has made the call."""


class UndoAction(Enum):
    """The next action of a process for an effect."""

    DONE = auto()
    ASK_A_PERSON = auto()
    RUN = auto()
    LOOK = auto()
    WAIT = auto()


class RemovalStep(NamedTuple):
    """An action. RUN has its `stage`. WAIT lasts until `until_ms`, and the last stage is due at `last_ms`."""

    action: UndoAction
    stage: Stage = Stage.LAST
    until_ms: int = 0
    last_ms: int = 0


def next_step(removal: Removal) -> RemovalStep:
    """The next step towards an absent effect."""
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
    """Whether to ask `lookup` during the wait: the answer is lost, and finding it would change the next step."""
    if not removal.has_lookup or removal.has_answer:
        return False
    return removal.done == Stage.AT_ONCE or not removal.has_undo


def due_times(removal: Removal) -> dict[Stage, int]:
    """The stages of the undo, each with its time. 0 means at once, for every process."""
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


# ---- lease ----------------------------------------------------------------------------------------------------------


class LeaseState(Enum):
    """Whether a process may run a stage now."""

    DONE = auto()
    """A process has run this stage, or a later one."""
    TAKEN = auto()
    FREE = auto()


def lease_state(newest: UndoLeaseEntry, key: str, stage: Stage, now_ms: int) -> tuple[LeaseState, UndoLeaseEntry]:
    """The state of a stage by the newest entry of the ledger, and the entry on which a new lease builds.

    A late answer gives the compensation a new `key`, and its stages begin again.
    """
    done = newest.done if newest.key == key else 0
    entry = UndoLeaseEntry(key, done, newest.doubt_until_ms)
    if done >= stage:
        return LeaseState.DONE, entry
    is_leased = now_ms < newest.runs_until_ms < BARS_OLDER_REPLICAS.runs_until_ms
    return (LeaseState.TAKEN if is_leased else LeaseState.FREE), entry


# ---- retries --------------------------------------------------------------------------------------------------------


def awaits_report(newest: UndoLeaseEntry, try_seq: int, now_ms: int) -> bool:
    """Whether this try has failed in another process, whose report will begin the call's backoff.

    Without this rule each replica would repeat each try, and each repetition would double the backoff.
    """
    return try_seq <= newest.failed_try and now_ms < newest.failed_ms + _REPORT_WITHIN_MS


def retry_delay_ms(call: CallProgress, timeout_ms: int) -> int:
    """The backoff after a call's newest failure. Before the call is escalated, it is at most its timeout.

    It is never longer than the undo has been failing. So it does not grow faster if several replicas report one try, as
    those of earlier releases do.
    """
    if not call.failures:
        return 0
    cap_ms = _RETRY_MAX_MS if call.is_escalated else min(timeout_ms, _RETRY_MAX_MS)
    failing_ms = max(call.failed_ms - call.first_failed_ms, 0)
    return backoff(call.failures - 1, _RETRY_FIRST_MS, min(cap_ms, failing_ms + _RETRY_FIRST_MS))

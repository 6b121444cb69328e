"""Pure rules for when to run the undo of an aborted call.

A booking request can still take effect (*land*) up to `settle` after its deadline, when an early undo has already found
nothing to cancel. So the undo runs in up to three *stages*. With timeout=30 s, settle=10 s and a tool error at 2 s:

    IMMEDIATE      2 s   removes an effect that already exists
    INTERMEDIATE  12 s   `settle` after the error, or as soon as the user's `lookup` function finds the effect
    FINAL         40 s   no request can land any more

`stage_runner.py` calls `next_step` in a loop, and carries out each step.
"""

from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import NamedTuple

from epochfence.calls import landing
from epochfence.calls.ledgers import UndoLeaseEntry
from epochfence.calls.ledgers.attempts import LEGACY_UNDO_BARRIER
from epochfence.stories.progress import CallProgress
from epochfence.system.backoff import backoff_delay

_MIN_STAGE_GAP_MS = 5_000
_RETRY_INITIAL_MS = 500
_RETRY_MAX_MS = 300_000
_FAILURE_REPORT_TIMEOUT_MS = 10_000
"""How long a process has to report a failed undo before it is presumed dead and another one retries."""


class UndoStage(IntEnum):
    """The values are stored in the log."""

    IMMEDIATE = 1
    INTERMEDIATE = 2
    FINAL = 3


@dataclass(frozen=True, slots=True)
class UndoInputs:
    """What a process knows about the effect that it must undo. Timestamps use the log's clock."""

    now_ms: int
    has_undo: bool
    has_lookup: bool
    settle_ms: int
    deadline_ms: int
    """The tool may have sent a request until this time."""
    linger_until_ms: int = 0
    """If the tool is still running, the first undo is delayed until this time."""
    tool_ended_ms: int | None = None
    """When the tool returned or raised."""
    other_attempts_settled_at_ms: int = 0
    """Requests from the call's other attempts may land until this time."""
    has_result: bool = False
    settles_after_result: bool = False
    """Whether the effect may land even after the result, as with HTTP 202: the tool is deferred."""
    had_no_effect: bool = False
    is_effect_found: bool = False
    """Whether `lookup` has found the effect since the first undo."""
    next_lookup_ms: int | None = None
    """None if another lookup between the stages cannot help."""
    completed_stage: int = 0
    """The latest completed `UndoStage`, or 0."""
    head_start_ms: int = 0
    """Extra delay that lets the process that made the call run each stage first."""


class UndoAction(Enum):
    DONE = auto()  # FINAL is complete, or the tool reported that it had no effect
    ESCALATE = auto()  # there is no undo function, and the effect is known to exist or cannot be searched for
    RUN = auto()  # a stage is due. Without an undo function there is only FINAL, which just searches
    LOOKUP = auto()
    WAIT = auto()


class NextUndoStep(NamedTuple):
    """`stage` applies to RUN. `until_ms` and `final_stage_ms` apply to WAIT."""

    action: UndoAction
    stage: UndoStage = UndoStage.FINAL
    until_ms: int = 0
    final_stage_ms: int = 0


def next_step(inputs: UndoInputs) -> NextUndoStep:
    """Choose the latest stage that is due, which makes earlier ones unnecessary. Until one is due, poll or wait."""
    if (inputs.had_no_effect and not inputs.has_result) or inputs.completed_stage == UndoStage.FINAL:
        return NextUndoStep(UndoAction.DONE)
    if not inputs.has_undo and (not inputs.has_lookup or inputs.has_result or inputs.is_effect_found):
        return NextUndoStep(UndoAction.ESCALATE)
    schedule = schedule_stages(inputs)
    due_stage = max((stage for stage, at_ms in schedule.items() if at_ms <= inputs.now_ms), default=None)
    if due_stage is not None and due_stage > inputs.completed_stage:
        return NextUndoStep(UndoAction.RUN, due_stage)
    until_ms = min(at_ms for at_ms in schedule.values() if at_ms > inputs.now_ms)
    if inputs.next_lookup_ms is not None and _should_poll_lookup(inputs):
        if inputs.next_lookup_ms <= inputs.now_ms:
            return NextUndoStep(UndoAction.LOOKUP)
        until_ms = min(until_ms, inputs.next_lookup_ms)
    return NextUndoStep(UndoAction.WAIT, until_ms=until_ms, final_stage_ms=schedule[UndoStage.FINAL])


def _should_poll_lookup(inputs: UndoInputs) -> bool:
    """Whether finding the result during the wait would change the next step."""
    if not inputs.has_lookup or inputs.has_result:
        return False
    return inputs.completed_stage == UndoStage.IMMEDIATE or not inputs.has_undo


def schedule_stages(inputs: UndoInputs) -> dict[UndoStage, int]:
    """Return the due time of each stage. 0 means immediately, with no head start for any process."""
    lands_until_ms = landing.lands_until_ms(
        deadline_ms=inputs.deadline_ms, ended_ms=inputs.tool_ended_ms, settle_ms=inputs.settle_ms
    )
    if inputs.has_result:
        # Normally nothing can land after a result. FINAL is then due at once too, and the undo runs only once.
        result_lands_ms = lands_until_ms if inputs.settles_after_result else 0
        schedule = {
            UndoStage.IMMEDIATE: 0,
            UndoStage.FINAL: max(inputs.other_attempts_settled_at_ms, result_lands_ms),
        }
    else:
        schedule = _schedule_without_result(inputs, lands_until_ms)
    return {stage: at_ms + inputs.head_start_ms if at_ms else 0 for stage, at_ms in schedule.items()}


def _schedule_without_result(inputs: UndoInputs, lands_until_ms: int) -> dict[UndoStage, int]:
    first_undo_ms = inputs.linger_until_ms if inputs.tool_ended_ms is None else 0
    final_ms = max(lands_until_ms, inputs.other_attempts_settled_at_ms, first_undo_ms)
    if not inputs.has_undo:
        return {UndoStage.FINAL: final_ms}
    schedule = {UndoStage.FINAL: final_ms, UndoStage.IMMEDIATE: first_undo_ms}
    if inputs.is_effect_found:
        schedule[UndoStage.INTERMEDIATE] = 0
    elif inputs.tool_ended_ms is not None:
        settled_ms = inputs.tool_ended_ms + inputs.settle_ms
        if settled_ms + _MIN_STAGE_GAP_MS < final_ms:
            schedule[UndoStage.INTERMEDIATE] = settled_ms
    return schedule


def find_sufficient_stage(stage: UndoStage, inputs: UndoInputs) -> UndoStage:
    """Return the earliest stage that makes `stage` unnecessary if some process has completed it.

    If nothing can land after the result, one undo is enough. A process for which the tool was still deferred has
    stored that undo as IMMEDIATE.
    """
    needs_one_undo = inputs.has_result and not inputs.settles_after_result and not inputs.other_attempts_settled_at_ms
    return UndoStage.IMMEDIATE if needs_one_undo else stage


class LeaseState(Enum):
    """Whether a process may run a stage now. It takes a lease in the log first, so that replicas do not all run it."""

    DONE = auto()  # a process has run this stage, or a later one
    TAKEN = auto()
    FREE = auto()


def evaluate_lease(
    newest: UndoLeaseEntry, key: str, stage: UndoStage, now_ms: int
) -> tuple[LeaseState, UndoLeaseEntry]:
    """Return the stage's state according to the newest lease entry, and a template for the next entry.

    A late result may report an effect that earlier stages missed. The undo then gets a new `key` and starts over.
    """
    completed_stage = newest.completed_stage if newest.key == key else 0
    entry = UndoLeaseEntry(key, completed_stage, newest.doubt_until_ms)
    if completed_stage >= stage:
        return LeaseState.DONE, entry
    # The barrier never expires, and no process holds it.
    is_leased = now_ms < newest.lease_until_ms < LEGACY_UNDO_BARRIER.lease_until_ms
    return (LeaseState.TAKEN if is_leased else LeaseState.FREE), entry


def is_failure_report_pending(newest: UndoLeaseEntry, attempt_seq: int, now_ms: int) -> bool:
    """Whether this undo attempt already failed in another process, whose report will start the backoff.

    Without this check every replica would repeat each attempt, and every repeat would double the backoff.
    """
    return attempt_seq <= newest.failed_attempt_seq and now_ms < newest.failed_at_ms + _FAILURE_REPORT_TIMEOUT_MS


def retry_delay_ms(call: CallProgress, timeout_ms: int) -> int:
    """Return the backoff after the latest undo failure. It is capped at `timeout_ms` until the call is escalated.

    It is also capped by how long the undo has been failing, so it grows no faster when several replicas report the same
    attempt, as older releases do.
    """
    if not call.undo_failures:
        return 0
    cap_ms = _RETRY_MAX_MS if call.is_escalated else min(timeout_ms, _RETRY_MAX_MS)
    failing_ms = max(call.last_failed_at_ms - call.first_failed_at_ms, 0)
    return backoff_delay(call.undo_failures - 1, _RETRY_INITIAL_MS, min(cap_ms, failing_ms + _RETRY_INITIAL_MS))

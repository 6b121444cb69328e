"""Choose what to publish for a call id, from the summaries that the state file has of its calls and their undos.

An id can be reused after it expires, but `outcomes` has one record for it. That shows the newest call whose effect is
in place, else the newest whose effect is in doubt, else simply the newest.

A file that has not read the whole log (missing_history.py) must not overwrite the record of one that has. So it
publishes nothing for a success whose undo it may have missed, nor for a *fragment*, a call whose start it has missed.
The exception is a fragment that is unresolved or has changed since, because the existing record would be wrong.
Nor does it replace the record of an effect that it has not read, unless by that of another effect.
"""

from collections.abc import Collection, Sequence
from enum import Enum, auto

from epochfence.audit.summaries import merge_undos
from epochfence.conventions.relations import parse_undo_order
from epochfence.operations.publishing.missing_history import MissingHistory
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories import State
from epochfence.stories.story import Story


class NoRecord(Enum):
    NOT_ENDED = auto()  # it is running, or only its undo has been read. It becomes due again
    UNKNOWN = auto()


def choose_summary(
    call_id: str,
    calls: Sequence[Story],
    undos: Sequence[Story],
    missing: MissingHistory,
    *,
    has_forgotten_calls: bool,
    standing: Collection[int | None] = (),
) -> Story | NoRecord:
    """`calls` and `undos` are oldest first. `has_forgotten_calls` says that a retention may have removed some.

    `standing` has the incarnations whose effect the topic has shown (standing_records.py).
    """
    if undos:
        calls = _apply_undos(call_id, calls, undos, missing, may_lack_calls=has_forgotten_calls or bool(missing.starts))
    candidates = [call for call in calls if is_publishable(call)]
    if not candidates:
        return NoRecord.NOT_ENDED
    chosen = candidates[0] if len(candidates) == 1 else max(candidates, key=_precedence)
    if not missing.starts:
        return chosen
    # A rollback that has failed must not leave its record `being undone` behind.
    stood_at_ms = max([chosen.changed_at_ms, *(undo.changed_at_ms for undo in undos if _has_begun_and_failed(undo))])
    may_be_undone = chosen.is_success and missing.may_hide_undo(call_id, stood_at_ms)
    would_hide_effect = not _has_effect(chosen) and not {call.incarnation for call in calls}.issuperset(standing)
    return NoRecord.UNKNOWN if may_be_undone or would_hide_effect or _is_old_fragment(chosen, missing) else chosen


def is_publishable(summary: Story) -> bool:
    return summary.state is not State.RUNNING  # a call that is being retried or looked up is still RUNNING


def _apply_undos(
    call_id: str,
    calls: Sequence[Story],
    undos: Sequence[Story],
    missing: MissingHistory,
    *,
    may_lack_calls: bool,
) -> list[Story]:
    # A fragment lacks the label that says which use of the id it rolls back.
    whole_undos = [undo for undo in undos if not _is_old_fragment(undo, missing)]
    merged = merge_undos([*calls, *whole_undos])
    own = [summary for summary in merged if summary.call_id == call_id]
    if not may_lack_calls:
        return own
    known = {call.incarnation for call in calls} | ({None} if calls else set())
    implied: dict[int | None, Story] = {}  # the newest undo of each call counts
    for undo in merged:
        if undo.call_id != call_id and (undo.state is not State.FAILED or _has_begun_and_failed(undo)):
            target = _summarize_target(call_id, undo)
            implied[target.incarnation] = target
    return own + [call for incarnation, call in reversed(implied.items()) if incarnation not in known]


def _has_begun_and_failed(undo: Story) -> bool:
    return undo.state is State.FAILED and undo.opened_at_ms is not None


def _summarize_target(call_id: str, undo: Story) -> Story:
    """Return what an undo tells about a call that is not in the file. A rollback can come at any time."""
    order = parse_undo_order(undo.labels)
    success = Story(
        call_id,
        incarnation=None if order is None else order.incarnation,
        tool=undo.tool,
        state=State.DONE,
        changed_at_ms=undo.changed_at_ms,
        tool_outcome=Outcome.SUCCESS,
    )
    return success.with_undo(undo)


def _is_old_fragment(summary: Story, missing: MissingHistory) -> bool:
    is_cancelled_unopened = summary.incarnation is None and summary.state is State.FAILED
    is_fragment = summary.opened_at_ms is None and not is_cancelled_unopened
    return is_fragment and not summary.state.is_open and summary.changed_at_ms < missing.whole_since_ms


def _has_effect(summary: Story) -> bool:
    return summary.state in (State.DONE, State.KEPT)  # KEPT: aborted, but its effect stays


def _precedence(summary: Story) -> tuple[bool, bool, int]:
    return _has_effect(summary), summary.state.is_open, summary.seq  # open: being undone or escalated, so in doubt

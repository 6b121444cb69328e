"""Select the calls for a bulk `epochfence resolve`.

Only escalated calls qualify: those that the console and `audit find` show as waiting for an operator. A `Story` is a
call's summary, and `seq` numbers the decisions of a partition.

A dry run prints a *review token* with the `seq` it reached in each partition. From the token alone, a later run can
tell which calls the operator has reviewed:

    12-3f.0.a1-5d41c0    12 calls; seq 0x3f, 0 and 0xa1; a checksum of these, the log and the filter
"""

import re
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import NamedTuple

from epochfence.audit.archive import Archive
from epochfence.audit.escalated_calls import EscalatedCalls
from epochfence.audit.stories import MAX_CLOCK_SKEW_MS, read_summaries
from epochfence.audit.time_ranges import TimeRange
from epochfence.errors import UsageError
from epochfence.operations.call_names import CallNames
from epochfence.protocol.records import CallRecord
from epochfence.stories import Story
from epochfence.stories.causes import has_cause
from epochfence.wire.routing import key_of, partition_of

_TOKEN = re.compile(r"([0-9]{1,12})-([0-9a-f]{1,16}(?:\.[0-9a-f]{1,16})*)-[0-9a-f]{6}")


class CallFilter(NamedTuple):
    tool: str | None
    within: TimeRange
    cause: str | None
    ids: tuple[str, ...] | None = None
    """Call ids and UUIDs, sorted."""


class EscalatedCall(NamedTuple):
    """A call that needs an operator. If a successful call is being rolled back, `record` is its undo call."""

    partition: int
    record: CallRecord
    story: Story

    @property
    def seq(self) -> int:
        """The seq of the call's newest decision. The table record may lag behind the summary."""
        if self.story.undo_call_id is not None:
            return self.record.seq
        return max(self.record.seq, self.story.seq)


class Selection(NamedTuple):
    """The selected calls, with counts of the excluded ones."""

    calls: list[EscalatedCall]
    token: str
    being_undone: int
    """Unresolved calls that match the filter's tool, time and ids, but are not escalated."""
    unmatched_ids: Sequence[str] = ()
    """Ids in the filter that match neither a selected call nor one that is being undone."""
    unreviewed: int = 0
    """Calls that were escalated or have changed after the review."""
    missing: int = 0
    """Reviewed calls that are closed or have changed."""


class _Review(NamedTuple):
    calls: int
    seqs: Sequence[int]


def select_calls(
    archive: Archive, standing: Sequence[CallRecord], wanted: CallFilter, token: str | None = None
) -> Selection:
    """Select the escalated calls among `unresolved` that match the filter.

    `unresolved` is a fresh result of `Operator.standing` for the filter's tool and time range. With a `token`, only the
    calls listed by that dry run are selected. Raises UsageError if the token is for another log or filter.
    """
    review = None if token is None else _parse_token(token, archive, wanted)
    escalated = _find_escalated(archive, standing)
    calls = [call for call in escalated if wanted.cause is None or has_cause(call.story, wanted.cause)]
    escalated_ids = {call.record.call_id for call in escalated}
    being_undone = [record for record in standing if record.call_id not in escalated_ids]
    unmatched_ids: list[str] = []
    if wanted.ids is not None:
        names = CallNames(wanted.ids)
        calls = [call for call in calls if names.matching(call.record, call.story.uuid)]
        being_undone = list(filter(names.matching, being_undone))
        matched = [names.matching(call.record, call.story.uuid) for call in calls]
        unmatched_ids = sorted(set(wanted.ids).difference(*matched, *map(names.matching, being_undone)))
    seqs = [0] * archive.facts.partition_count
    for call in escalated:
        seqs[call.partition] = max(seqs[call.partition], call.seq)
    selection = Selection(
        calls, _format_token(_Review(len(calls), seqs), archive, wanted), len(being_undone), unmatched_ids
    )
    if review is None:
        return selection
    reviewed = _keep_reviewed(archive, calls, dict(enumerate(review.seqs)), wanted.cause)
    missing = max(review.calls - len(reviewed), 0)
    return selection._replace(calls=reviewed, unreviewed=len(calls) - len(reviewed), missing=missing)


def _find_escalated(archive: Archive, standing: Sequence[CallRecord]) -> list[EscalatedCall]:
    """Pick out the escalated calls.

    This reads the decisions, because a table record cannot tell a running final undo attempt from a failed one.
    """
    if not standing:
        return []
    waiting = EscalatedCalls(archive)
    waiting.refresh()
    stories = {story.undo_call_id or story.call_id: story for story in waiting.summaries}
    return [
        EscalatedCall(partition_of(key_of(record.call_id), archive.facts.partition_count), record, story)
        for record in standing
        if (story := stories.get(record.call_id)) is not None
    ]


def _keep_reviewed(
    archive: Archive, calls: list[EscalatedCall], seqs: Mapping[int, int], cause: str | None
) -> list[EscalatedCall]:
    """Keep the calls that are unchanged since the review, which saw each partition up to `seqs`.

    Escalated undos are retried automatically, so a newer decision is not necessarily a change. Calls that have one are
    replayed up to the review and compared.
    """
    newer = {call.record.call_id: call for call in calls if call.seq > seqs[call.partition]}
    since_ms = max(0, min((call.record.opened_at_ms for call in newer.values()), default=0) - MAX_CLOCK_SKEW_MS)
    then = {story.undo_call_id or story.call_id: story for story in read_summaries(archive, newer, since_ms, seqs)}
    changed = {call_id for call_id, call in newer.items() if not _is_same(then.get(call_id), call.story, cause)}
    return [call for call in calls if call.record.call_id not in changed]


def _is_same(then: Story | None, now: Story, cause: str | None) -> bool:
    """Return whether the dry run listed the call in its current state, ignoring further failed undo attempts."""
    if then is None or (cause is not None and not has_cause(then, cause)):
        return False
    return _list_facts(then) == _list_facts(now)


def _list_facts(story: Story) -> tuple[object, ...]:
    return story.state, story.changed_at_ms, story.incarnation, story.live_epoch, story.answered_at_ms


def _format_token(review: _Review, archive: Archive, wanted: CallFilter) -> str:
    start = f"{review.calls}-{'.'.join(f'{seq:x}' for seq in review.seqs)}"
    signed = start, archive.facts.decisions_topic_id, wanted.tool, *wanted.within, wanted.cause, wanted.ids
    return f"{start}-{sha256(ascii(signed).encode()).hexdigest()[:6]}"


def _parse_token(token: str, archive: Archive, wanted: CallFilter) -> _Review:
    if match := _TOKEN.fullmatch(token):
        review = _Review(int(match[1]), [int(seq, 16) for seq in match[2].split(".")])
        if _format_token(review, archive, wanted) == token:
            return review
    raise UsageError(
        "--reviewed does not fit this log, --tool, --cause, --ids, --since and --until. Nothing was changed: "
        "run the command without --reviewed and --apply, and copy the command that it prints"
    )

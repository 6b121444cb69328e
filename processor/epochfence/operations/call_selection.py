"""Select the calls for a bulk `epochfence resolve`.

A call is *unresolved* while it may have an effect that should be undone. Either the undo is still under way, or the
call is *escalated*: it waits for an operator. Only escalated calls qualify.

Say a dry run lists 12, and the operator refunds them by hand. A 13th that escalates meanwhile must not be closed with
them. So before it reads any call, the dry run notes the newest decision number (`seq`) of each partition. Both runs
select the calls that were escalated at that point and have not changed since. The *review token* carries the point:

    12-3f.0.a1-5d41c0    12 calls; seq 0x3f, 0 and 0xa1; a checksum of these, the log and the filter
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256
from typing import NamedTuple

from epochfence.audit.archive import LogSource, read_decisions_in
from epochfence.audit.escalated_calls import EscalatedCalls
from epochfence.audit.summaries import MAX_CLOCK_SKEW_MS, read_summaries
from epochfence.audit.time_ranges import TimeRange
from epochfence.conventions.arguments import parse_tenant
from epochfence.errors import UsageError
from epochfence.log.interface import Bounds, fetch_readable_bounds, iter_search_starts
from epochfence.operations.call_names import CallNameMatcher
from epochfence.protocol.records import CallRecord
from epochfence.stories.causes import has_cause
from epochfence.stories.story import Story
from epochfence.wire.routing import key_of, partition_for_key

_TOKEN_PATTERN = re.compile(r"([0-9]{1,12})-([0-9a-f]{1,16}(?:\.[0-9a-f]{1,16})*)-[0-9a-f]{6}")


class CallFilter(NamedTuple):
    tool: str | None
    time_range: TimeRange
    cause: str | None
    ids: tuple[str, ...] | None = None  # call ids and UUIDs, sorted
    tenant: str | None = None


class EscalatedCall(NamedTuple):
    """`record` is the stored state of the call to close. `summary` is the history of the call that had the effect.

    For a booking that timed out, both are the booking's. But one that succeeded is already closed, so its undo is
    logged as a separate call, `summary.undo_call_id`. If that undo fails, `record` is the undo's.
    """

    partition: int
    record: CallRecord
    summary: Story

    def may_have_decision_after(self, seq: int) -> bool:
        # A failed undo attempt leaves the record as it is, and the summary of a success has only that call's seq.
        return self.summary.undo_call_id is not None or max(self.record.seq, self.summary.seq) > seq


class CallSelection(NamedTuple):
    calls: list[EscalatedCall]
    token: str
    undoing_count: int  # unresolved calls that match the filter's tool, time and ids, but are not escalated
    unmatched_ids: Sequence[str] = ()  # the filter's ids that match neither a selected call nor one being undone
    unreviewed_count: int = 0  # calls that were escalated or have changed after the review
    missing_count: int = 0  # reviewed calls that are closed or have changed


class _ReviewToken(NamedTuple):
    call_count: int
    seqs: Sequence[int]


def fetch_newest_seqs(log: LogSource) -> list[int]:
    """Return the point in the log that a dry run reviews."""
    return [_fetch_newest_seq(log, partition) for partition in range(log.facts.partition_count)]


def _fetch_newest_seq(log: LogSource, partition: int) -> int:
    history, topic = log.partition(partition), log.facts.decisions_topic
    earliest, end = fetch_readable_bounds(history, topic)
    for start in iter_search_starts(Bounds(earliest, end)):
        if seqs := [decided.decision.seq for decided in read_decisions_in(log, partition, Bounds(start, end))]:
            return max(seqs)
    return 0


def select_calls(
    log: LogSource, unresolved: Sequence[CallRecord], call_filter: CallFilter, reviewed: str | list[int]
) -> CallSelection:
    """Select the calls among `unresolved` that were escalated and matched the filter at the reviewed point.

    `reviewed` is a token, or the result of `fetch_newest_seqs`. `unresolved` was read after it, and is already filtered
    by tool and time. Raises UsageError for another log's or filter's token.
    """
    review = _parse_token(reviewed, log, call_filter) if isinstance(reviewed, str) else _ReviewToken(0, reviewed)
    if call_filter.tenant is not None:
        unresolved = [record for record in unresolved if parse_tenant(record.arguments) == call_filter.tenant]
    escalated = _find_escalated(log, unresolved)
    unchanged = _filter_reviewed(log, escalated, dict(enumerate(review.seqs)), call_filter.cause)
    reviewed_ids = {call.record.call_id for call in unchanged}
    # A cause can change and change back, so a dry run lists every call that its token may select later.
    listed_ids = set() if isinstance(reviewed, str) else reviewed_ids
    calls = [
        call for call in escalated if call.record.call_id in listed_ids or _has_cause(call.summary, call_filter.cause)
    ]
    escalated_ids = {call.record.call_id for call in escalated}
    being_undone = [record for record in unresolved if record.call_id not in escalated_ids]
    unmatched_ids: list[str] = []
    if call_filter.ids is not None:
        matcher = CallNameMatcher(call_filter.ids)
        calls = [call for call in calls if matcher.find_names(call.record, call.summary)]
        being_undone = [record for record in being_undone if matcher.find_names(record)]
        matched_ids = [matcher.find_names(call.record, call.summary) for call in calls]
        matched_ids += [matcher.find_names(record) for record in being_undone]
        unmatched_ids = sorted(set(call_filter.ids).difference(*matched_ids))
    selected = [call for call in calls if call.record.call_id in reviewed_ids]
    if isinstance(reviewed, str) and len(selected) > review.call_count:
        raise UsageError(
            "--reviewed selects more calls than its dry run listed. Nothing was changed: repeat the dry run"
        )
    return CallSelection(
        selected,
        token=_format_token(_ReviewToken(len(selected), review.seqs), log, call_filter),
        undoing_count=len(being_undone),
        unmatched_ids=unmatched_ids,
        unreviewed_count=len(calls) - len(selected),
        missing_count=max(review.call_count - len(selected), 0),
    )


def _has_cause(summary: Story, cause: str | None) -> bool:
    return cause is None or has_cause(summary, cause)


def _index_by_record_id(summaries: Iterable[Story]) -> dict[str, Story]:
    return {summary.undo_call_id or summary.call_id: summary for summary in summaries}


def _find_escalated(log: LogSource, unresolved: Sequence[CallRecord]) -> list[EscalatedCall]:
    """Read the decisions, because a record cannot tell a running final undo attempt from a failed one."""
    if not unresolved:
        return []
    escalated = EscalatedCalls(log)
    escalated.refresh()
    summaries = _index_by_record_id(escalated.summaries)
    return [
        EscalatedCall(partition_for_key(key_of(record.call_id), log.facts.partition_count), record, summary)
        for record in unresolved
        if (summary := summaries.get(record.call_id)) is not None
    ]


def _filter_reviewed(
    log: LogSource, calls: list[EscalatedCall], seqs: Mapping[int, int], cause: str | None
) -> list[EscalatedCall]:
    """Keep the calls that are unchanged since the review, which saw each partition up to `seqs`.

    Escalated undos are retried automatically, so a newer decision is not necessarily a change. Calls that have one are
    replayed up to the review and compared.
    """
    updated = {call.record.call_id: call for call in calls if call.may_have_decision_after(seqs[call.partition])}
    since_ms = max(0, min((call.record.opened_at_ms for call in updated.values()), default=0) - MAX_CLOCK_SKEW_MS)
    at_review = _index_by_record_id(read_summaries(log, updated, since_ms, seqs))
    at_review |= {call.record.call_id: call.summary for call in calls if call.record.call_id not in updated}
    return [call for call in calls if _is_unchanged(at_review.get(call.record.call_id), call.summary, cause)]


def _is_unchanged(at_review: Story | None, current: Story, cause: str | None) -> bool:
    """Return whether the dry run listed the call in its current state, ignoring further failed undo attempts."""
    if at_review is None or not _has_cause(at_review, cause):
        return False
    return _comparison_key(at_review) == _comparison_key(current)


def _comparison_key(summary: Story) -> tuple[object, ...]:
    # `incarnation` changes if the call id is reused, and `live_epoch` if the call moves on to another attempt.
    return summary.state, summary.changed_at_ms, summary.incarnation, summary.live_epoch, summary.answered_at_ms


def _format_token(review: _ReviewToken, log: LogSource, call_filter: CallFilter) -> str:
    prefix = f"{review.call_count}-{'.'.join(f'{seq:x}' for seq in review.seqs)}"
    tool, time_range, cause, ids, tenant = call_filter
    checksum_input = prefix, log.facts.decisions_topic_id, tool, *time_range, cause, ids, tenant
    return f"{prefix}-{sha256(ascii(checksum_input).encode()).hexdigest()[:6]}"


def _parse_token(token: str, log: LogSource, call_filter: CallFilter) -> _ReviewToken:
    if match := _TOKEN_PATTERN.fullmatch(token):
        review = _ReviewToken(int(match[1]), [int(seq, 16) for seq in match[2].split(".")])
        if _format_token(review, log, call_filter) == token:
            return review
    raise UsageError(
        "--reviewed does not match this log and selection (--tool, --tenant, --cause, --ids, --since, --until). "
        "Nothing was changed: run the command without --reviewed and --apply, and copy the command that it prints"
    )

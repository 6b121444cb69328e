"""Finds out whether an escalated call was already retried.

Say a mail gets a 503 and is escalated. The model sends it again, and that works. The second call is the first one's
*successor*: an equal call of the same tool and conversation, which opened later and whose success stands. This says
nothing about the first call's effect, so that call stays escalated.

The log stores no link between the two, so `SuccessorIndex.update`:

1. Scans `tool-calls` for requests that equal an escalated call, from the time when that call opened.
2. Reads the summaries of these candidates, and reads one again after a new decision about it.
3. Picks the first later success for each escalated call.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from typing import NamedTuple

from epochfence.audit.archive import LogSource
from epochfence.audit.summaries import MAX_CLOCK_SKEW_MS, read_summaries
from epochfence.audit.time_ranges import TimeRange, fetch_offset_bounds
from epochfence.conventions.relations import KEY_LABEL, get_conversation
from epochfence.errors import AccessError
from epochfence.log.interface import SearchableHistory, fetch_readable_bounds
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import ToolCall
from epochfence.stories import State
from epochfence.stories.bodies import list_request_identities
from epochfence.stories.story import Story
from epochfence.wire.call_names import is_undo, to_undo_id
from epochfence.wire.codec import build_event_decoders

_MAX_CANDIDATES = 100
"""Of one request's repeats, only this many of the newest are read."""

_CallRef = tuple[str, int | None]  # call_id and incarnation
Successors = Mapping[_CallRef, str]


class _Request(NamedTuple):
    """Calls that share one of these are equal."""

    tool: str
    scope: str | None  # the key, which spans conversations, or else the conversation
    identity: str


def read_successors(log: LogSource, summaries: Sequence[Story]) -> list[Story]:
    """Return the summaries, with the `successor` of each escalated call that has one. Raises like `read_summaries`."""
    return with_successors(summaries, SuccessorIndex(log).update(summaries))


def with_successors(summaries: Iterable[Story], successors: Successors) -> list[Story]:
    return [
        replace(summary, successor=successors[_to_ref(summary)]) if _to_ref(summary) in successors else summary
        for summary in summaries
    ]


class SuccessorIndex:
    """To follow a live log, pass each new decision to `note`, and then call `update` again."""

    def __init__(self, log: LogSource) -> None:
        self._log = log
        self._positions: dict[int, int] = {}
        """partition -> the next offset to scan in `tool-calls`."""
        self._escalated: dict[_CallRef, set[_Request]] = {}
        self._candidates: dict[_Request, dict[str, int]] = {}
        """The ids of the calls that made a request, with their timestamps."""
        self._successes: dict[str, list[Story]] = {}
        """The successful incarnations of each candidate that has not changed since it was read."""
        self._undo_targets: dict[str, str] = {}

    def note(self, decision: Decision) -> None:
        self._successes.pop(self._undo_targets.get(decision.call_id, decision.call_id), None)

    def update(self, summaries: Iterable[Story]) -> Successors:
        """Return the successors of the escalated calls among `summaries`, and forget all other calls."""
        calls = {_to_ref(call): call for call in summaries if call.state is State.NEEDS_A_PERSON and call.has_tool}
        since_ms = min((call.began_ms for ref, call in calls.items() if ref not in self._escalated), default=None)
        self._escalated = {ref: self._escalated.get(ref) or _list_requests(call) for ref, call in calls.items()}
        requests = set[_Request]().union(*self._escalated.values())
        self._candidates = {request: self._candidates.get(request, {}) for request in requests}
        if not requests:
            self._positions.clear()
            return {}
        with suppress(AccessError):  # an auditor may be allowed to read only the decisions
            self._collect_candidates(since_ms)
        successes = self._read_successes()
        successors = {}
        for ref, call in calls.items():
            equal = (other for request in self._escalated[ref] for other in successes.get(request, ()))
            if later := [(other.began_ms, other.call_id) for other in equal if other.began_ms > call.began_ms]:
                successors[ref] = min(later)[1]
        return successors

    def _collect_candidates(self, since_ms: int | None) -> None:
        tools = {request.tool.encode() for request in self._candidates}
        for partition in self._log.partitions:
            for call, timestamp_ms in self._scan(partition, tools, since_ms):
                for request in _list_requests(call) & self._candidates.keys():
                    candidates = self._candidates[request]
                    candidates.setdefault(call.call_id, timestamp_ms)
                    if len(candidates) > _MAX_CANDIDATES:
                        del candidates[min(candidates, key=candidates.__getitem__)]

    def _scan(self, partition: int, tools: Collection[bytes], since_ms: int | None) -> Iterator[tuple[ToolCall, int]]:
        """Yield the requests since the last scan, and all since `since_ms`, with their timestamps."""
        history = self._log.partition(partition)
        topic = self._log.facts.input_topics[0]  # tool-calls
        decode = build_event_decoders(self._log.lookup)[0]
        earliest, end = fetch_readable_bounds(history, topic)
        start = max(earliest, self._positions.get(partition, end))
        if since_ms is not None:
            start = min(start, fetch_offset_bounds(history, topic, TimeRange(since_ms)).earliest)
        if isinstance(history, SearchableHistory):
            records = history.read_containing(topic, start, end, tools)
        else:
            records = history.read(topic, start, end)
        for record in records:
            if any(tool in (record.value or b"") for tool in tools):
                call = decode(record.key, record.value)
                if isinstance(call, ToolCall) and not is_undo(call.call_id):
                    yield call, record.timestamp_ms
        self._positions[partition] = end

    def _read_successes(self) -> dict[_Request, list[Story]]:
        times_ms = {call_id: at_ms for calls in self._candidates.values() for call_id, at_ms in calls.items()}
        for call_id, _ in self._escalated:  # no success, and each retry of its undo would have it read again
            times_ms.pop(call_id, None)
        self._undo_targets = {to_undo_id(call_id): call_id for call_id in times_ms}
        unread = times_ms.keys() - self._successes.keys()
        self._successes = {call_id: self._successes.get(call_id, []) for call_id in times_ms}
        since_ms = max(0, min(map(times_ms.__getitem__, unread), default=0) - MAX_CLOCK_SKEW_MS)
        for summary in read_summaries(self._log, unread, since_ms):
            if summary.is_success and summary.call_id in unread:
                self._successes[summary.call_id].append(summary)
        by_request: dict[_Request, list[Story]] = {}
        for summary in chain.from_iterable(self._successes.values()):
            for request in _list_requests(summary):  # its own, because the id may belong to another request
                by_request.setdefault(request, []).append(summary)
        return by_request


def _to_ref(summary: Story) -> _CallRef:
    return summary.call_id, summary.incarnation


def _list_requests(call: ToolCall | Story) -> set[_Request]:
    scope = call.labels.get(KEY_LABEL) or get_conversation(call.call_id, call.labels)
    return {_Request(call.tool, scope, identity) for identity in list_request_identities(call.arguments)}

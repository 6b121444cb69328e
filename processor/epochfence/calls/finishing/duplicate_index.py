"""An in-memory index of one conversation's requests, with which `DuplicateDetector` finds identical calls.

It is built from the conversation's *ledger*, a numbered list in the log. Three kinds of entries matter:

- `CallRequested`: requests with the same tool and parent call that share a digest are *duplicates* of each other.
- `InterimReported`: the call is *abandoned*, which means that its caller left without the outcome.
- `OutcomeReported`: the model has since been given that outcome.

A call that is retried or rerun has several requests. They share one `base_id`, and the first one fixes its position.
"""

import heapq
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from hashlib import sha256
from itertools import groupby, takewhile
from operator import attrgetter

from epochfence.calls.call_log import LedgerRecord
from epochfence.calls.finishing.resend_offers import ResendOffers
from epochfence.calls.keys.equality import ComparableRequest
from epochfence.calls.ledgers import CallRequested, ConversationEntry, InterimReported, OutcomeReported
from epochfence.conventions.arguments import needs_key

_MatchKey = tuple[str, str | None, str | None]
RequestRecord = LedgerRecord[CallRequested]
_get_number = attrgetter("number")


@dataclass(frozen=True, slots=True)
class CurrentRequest(CallRequested):
    """A request of this process, which can be hashed again in the digest scheme of each earlier one."""

    comparable: ComparableRequest | None = field(default=None, kw_only=True)


def target_digest(target: bytes | None) -> str | None:
    """Hash what a call acts on, such as seat 12, for its `request_digest`. None never matches."""
    return None if target is None else sha256(target).hexdigest()[:32]


def _get_comparable(request: CallRequested) -> ComparableRequest | None:
    return request.comparable if isinstance(request, CurrentRequest) else None


def lacks_key_of(request: CallRequested, earlier: CallRequested) -> bool:
    comparable = _get_comparable(request)
    return comparable is not None and comparable.hasher.lacks_key(earlier.request.scheme)


def _list_digests(entry: CallRequested) -> list[str | None]:
    """Return the digests under which an entry is indexed. Equal logged arguments count only if nothing is hidden."""
    if not entry.request.scheme:
        return [entry.request_digest]
    return [*entry.request.digests, *([] if entry.request.hidden else [f"whole {entry.request_digest}"])]


def _is_other_binding(request: CallRequested, earlier: CallRequested) -> bool:
    """Whether equal JSON went to two of a model's tools that share a function, as `partial(mail, to=…)` makes them."""
    if not (request.request.within or earlier.request.within) or request.request_digest == earlier.request_digest:
        return False
    return [call.name for call in request.path[-1:]] != [call.name for call in earlier.path[-1:]]


@dataclass(slots=True)
class DuplicateIndex:
    incarnation: int | None  # changes if the ledger is recreated
    entry_count: int = 0
    last_used_ms: int = 0
    requests_by_key: dict[_MatchKey, list[RequestRecord]] = field(default_factory=dict)
    """Oldest first."""
    abandoned: dict[str, int] = field(default_factory=dict)
    """call_id -> number of the first ledger entry that marks the call as abandoned."""
    reported: set[str] = field(default_factory=set)
    first_records: dict[tuple[_MatchKey, str], RequestRecord] = field(default_factory=dict)
    """(key, base_id) -> that call's first request."""
    schemes_by_tool: dict[str, set[str]] = field(default_factory=dict)
    succeeded: set[str] = field(default_factory=set)
    """Calls that this process has seen succeed on time since their latest request."""
    key_by_call_id: dict[str, tuple[object, ...] | None] = field(default_factory=dict)
    """None if different requests used the id. That can happen because the entry is written before the id is checked."""
    resend_offers: ResendOffers = field(default_factory=ResendOffers)

    def apply(self, record: LedgerRecord[ConversationEntry]) -> None:
        if record.number <= self.entry_count:
            return
        self.entry_count = record.number
        self.resend_offers.apply(record)
        entry = record.entry
        if isinstance(entry, CallRequested):
            if isinstance(entry, CurrentRequest):
                entry = replace(entry, comparable=None)  # the index must not keep the arguments alive
            self._add_request(LedgerRecord(record.number, record.at_ms, entry))
        elif isinstance(entry, InterimReported):
            self.abandoned.setdefault(entry.call_id, record.number)
        elif isinstance(entry, OutcomeReported):
            self.reported.add(entry.call_id)

    def _add_request(self, record: RequestRecord) -> None:
        request = record.entry
        key = request.tool, request.parent_id, request.request_digest, request.request.hidden
        if self.key_by_call_id.setdefault(request.call_id, key) != key:
            self.key_by_call_id[request.call_id] = None
        if request.request_digest is not None:
            self._index_by_digests(record)
            self.succeeded.discard(request.call_id)  # if the call has expired from the log, this request reopens it

    def _index_by_digests(self, record: RequestRecord) -> None:
        entry, scheme = record.entry, record.entry.request.scheme
        self.schemes_by_tool.setdefault(entry.tool, set()).add(scheme)
        for digest in _list_digests(entry) + ([scheme] if needs_key(scheme) else []):
            key = entry.tool, digest, entry.parent_id
            self.requests_by_key.setdefault(key, []).append(record)
            self.first_records.setdefault((key, entry.base_id), record)

    def _list_match_keys(self, request: CallRequested) -> list[_MatchKey]:
        digests = {request.request_digest, *_list_digests(request)}
        comparable = _get_comparable(request)
        while comparable is not None:
            for scheme in self.schemes_by_tool.get(request.tool, ()):
                if not scheme:
                    digests.add(target_digest(comparable.compute_target_in(scheme)))
                elif (rehashed := comparable.hasher.hash_in(scheme)) is not None:
                    digests.update(rehashed.digests)
                else:
                    digests.add(scheme)  # without its key, any request of the scheme may be a duplicate
            comparable = comparable.former
        return [(request.tool, digest, request.parent_id) for digest in digests]

    def _iter_duplicates(self, request: CallRequested, before_number: int) -> Iterator[RequestRecord]:
        """Newest first. It is lazy, since a long conversation may have many."""
        sources = []
        for key in self._list_match_keys(request):
            records = self.requests_by_key.get(key, [])
            end = bisect_left(records, before_number, key=_get_number)
            if end:
                sources.append(map(records.__getitem__, reversed(range(end))))
        for _, copies in groupby(heapq.merge(*sources, key=_get_number, reverse=True), key=_get_number):
            record = next(copies)
            if not _is_other_binding(request, record.entry):
                yield record

    def has_conflicting_requests(self, call_id: str) -> bool:
        return self.key_by_call_id[call_id] is None

    def duplicates_before(self, request: CallRequested) -> Iterator[RequestRecord]:
        """Yield the duplicates that precede this call's first request, newest first."""
        first = self._find_first_request(request)
        return self._iter_duplicates(request, self.entry_count + 1 if first is None else first.number)

    def abandoned_before(self, request: CallRequested) -> list[RequestRecord]:
        """Return the unreported duplicates that were abandoned before this call's first request, newest first."""
        unreported = self.abandoned.keys() - self.reported
        if not unreported:
            return []
        if (first := self._find_first_request(request)) is not None:
            unreported = {call_id for call_id in unreported if self._was_abandoned_before(call_id, first)}
        return [earlier for earlier in self.duplicates_before(request) if earlier.entry.call_id in unreported]

    def directly_follows_abandoned(self, request: CallRequested, base_id: str) -> bool:
        """Whether the duplicate just before `request` is `base_id`, and was already abandoned at that point."""
        earlier = next(self.duplicates_before(request), None)
        first = self._find_first_request(request)
        if earlier is None or first is None or earlier.entry.base_id != base_id:
            return False
        return self._was_abandoned_before(earlier.entry.call_id, first)

    def find_earlier_resend(self, request: CallRequested, call_id: str) -> CallRequested | None:
        """Return the first duplicate before `request` that has taken up the offer to resend `call_id`."""
        earlier = (record.entry for record in self.duplicates_before(request) if record.entry.call_id != call_id)
        resends = [entry for entry in earlier if self.resend_offers.follows_offer(entry.reply_id, call_id)]
        return resends[-1] if resends else None

    def _find_first_request(self, request: CallRequested) -> RequestRecord | None:
        records = (self.first_records.get((key, request.base_id)) for key in self._list_match_keys(request))
        return min(filter(None, records), key=_get_number, default=None)

    def _was_abandoned_before(self, call_id: str, record: RequestRecord) -> bool:
        return call_id in self.abandoned and self.abandoned[call_id] < record.number

    def duplicates_since_abandoned(self, request: CallRequested, abandoned_id: str) -> list[RequestRecord]:
        """Return the other calls requested since `abandoned_id` was abandoned, newest first."""
        abandoned_number = self.abandoned.get(abandoned_id, self.entry_count)
        duplicates = self._iter_duplicates(request, self.entry_count + 1)
        later = takewhile(lambda record: record.number > abandoned_number, duplicates)
        return [record for record in later if record.entry.base_id != request.base_id]

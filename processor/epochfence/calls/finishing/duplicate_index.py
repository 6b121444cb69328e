"""An in-memory index of one conversation's requests, with which `DuplicateDetector` finds identical calls.

It is built from the conversation's *ledger*, a numbered list in the log. Three kinds of entries matter:

- `CallRequested`: requests with the same tool, digest and parent call are *duplicates* of each other.
- `InterimReported`: the call is *abandoned*, which means that its caller left without the outcome.
- `OutcomeReported`: the model has since been given that outcome.

A call that is retried or rerun has several requests. They share one `base_id`, and the first one fixes its position.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field

from epochfence.calls.typed_ledger import LedgerRecord
from epochfence.protocol.conventions.ledgers import CallRequested, ConversationEntry, InterimReported, OutcomeReported

_MatchKey = tuple[str, str | None, str | None]
RequestRecord = LedgerRecord[CallRequested]


def _to_match_key(request: CallRequested) -> _MatchKey:
    return request.tool, request.request_digest, request.parent_id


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
    first_positions: dict[tuple[_MatchKey, str], int] = field(default_factory=dict)
    """(key, base_id) -> position of that call's first request in `requests_by_key[key]`."""
    succeeded: set[str] = field(default_factory=set)
    """Calls that this process has seen succeed on time since their latest request."""
    key_by_call_id: dict[str, _MatchKey | None] = field(default_factory=dict)
    """None if different requests used the id. That can happen because the entry is written before the id is checked."""
    first_requests: dict[str, CallRequested] = field(default_factory=dict)
    """By call_id, for the calls that can have duplicates."""
    resend_offers: dict[str, tuple[int, str]] = field(default_factory=dict)
    """call_id -> entry number and reply of the first repeat that was told to check the backend."""

    def apply(self, record: LedgerRecord[ConversationEntry]) -> None:
        if record.number <= self.entry_count:
            return
        self.entry_count = record.number
        entry = record.entry
        if isinstance(entry, CallRequested):
            self._add_request(LedgerRecord(record.number, record.at_ms, entry))
        elif isinstance(entry, InterimReported):
            self.abandoned.setdefault(entry.call_id, record.number)
            if entry.resend_offered_in is not None:
                self.resend_offers.setdefault(entry.call_id, (record.number, entry.resend_offered_in))
        elif isinstance(entry, OutcomeReported):
            self.reported.add(entry.call_id)

    def _add_request(self, record: RequestRecord) -> None:
        request = record.entry
        key = _to_match_key(request)
        if self.key_by_call_id.setdefault(request.call_id, key) != key:
            self.key_by_call_id[request.call_id] = None
        if request.request_digest is not None:
            duplicates = self.requests_by_key.setdefault(key, [])
            self.first_positions.setdefault((key, request.base_id), len(duplicates))
            duplicates.append(record)
            self.first_requests.setdefault(request.call_id, request)
            self.succeeded.discard(request.call_id)  # if the call has expired from the log, this request reopens it

    def has_conflicting_requests(self, call_id: str) -> bool:
        return self.key_by_call_id[call_id] is None

    def duplicates_before(self, request: CallRequested) -> Iterator[RequestRecord]:
        """Yield the duplicates that precede this call's first request, newest first."""
        key = _to_match_key(request)
        duplicates = self.requests_by_key.get(key, [])
        end = self.first_positions.get((key, request.base_id), len(duplicates))
        return (duplicates[i] for i in reversed(range(end)))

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

    def find_resend(self, request: CallRequested, call_id: str) -> CallRequested | None:
        """Return the first duplicate that has taken up the offer to resend `call_id`, which may be `request` itself.

        Return None if the model made `request` before it could read that offer.
        """
        if call_id not in self.resend_offers:
            return None
        offer_number, offer_reply = self.resend_offers[call_id]
        original = self.first_requests[call_id]
        earlier = list(self.duplicates_before(request))
        unaware_replies = {None, offer_reply, *(one.entry.reply_id for one in earlier if one.number < offer_number)}
        first = self._find_first_request(request)
        if request.reply_id in unaware_replies or (first is not None and first.number < offer_number):
            return None
        aware = (one.entry for one in reversed(earlier) if one.entry.reply_id not in unaware_replies)
        return next((entry for entry in aware if entry.base_id != original.base_id), request)

    def _find_first_request(self, request: CallRequested) -> RequestRecord | None:
        key = _to_match_key(request)
        position = self.first_positions.get((key, request.base_id))
        return None if position is None else self.requests_by_key[key][position]

    def _was_abandoned_before(self, call_id: str, record: RequestRecord) -> bool:
        return call_id in self.abandoned and self.abandoned[call_id] < record.number

    def duplicates_since_abandoned(self, request: CallRequested, abandoned_id: str) -> list[RequestRecord]:
        """Return the other calls requested since `abandoned_id` was abandoned, newest first."""
        abandoned_number = self.abandoned.get(abandoned_id, self.entry_count)
        duplicates = self.requests_by_key.get(_to_match_key(request), [])
        later = (record for record in reversed(duplicates) if record.number > abandoned_number)
        return [record for record in later if record.entry.base_id != request.base_id]

"""Decides which decisions `audit verify` must skip when it replays an incomplete log.

Suppose retention has deleted the request that opened a booking. A replay would reject the booking's result as unknown,
and report the valid logged decision as a fault. So a call is skipped until it expires, if it opened before the verified
range or one of its inputs is missing.

The same goes for a ledger, a named list that clients append to. The id of an expired call or ledger can be reused. Each
use is an incarnation, identified by the offset of the request that created it.

`ReplayChecker` (replay.py) drives it. A skipped call expires one retention period after it closes: `end_decision` notes
the closing, and `end_transaction` the expiry. If it opened before the range, it may have closed there too. So
`begin_decision` also stops skipping such a call when a decision treats its id as new or unknown.
"""

from typing import Final

from epochfence.audit.unreplayable_calls import UnreplayableCalls
from epochfence.audit.verification.on_disk import ReplayedCalls
from epochfence.protocol.decisions import Decision
from epochfence.protocol.ledgers import is_ledger_decision, is_ledger_key, parse_ledger_response, to_table_key
from epochfence.wire.schemas import INPUT_TOPICS

_REQUESTS_TOPIC_INDEX: Final = INPUT_TOPICS.index("tool-calls")


def to_record_key(decision: Decision) -> str:
    """Return the key under which the state of the decision's call or ledger is stored."""
    return to_table_key(decision.call_id) if _is_about_ledger(decision) else decision.call_id


def _is_about_call(decision: Decision) -> bool:
    return decision.call_seq != 0  # a call's decisions are numbered from 1


def _is_about_ledger(decision: Decision) -> bool:
    return not _is_about_call(decision) and is_ledger_decision(decision)


class ReplayFilter:
    """Tracks one partition's skipped calls and ledgers, and removes their outdated state from `replayed_records`."""

    def __init__(self, replayed_records: ReplayedCalls, skipped_calls: UnreplayableCalls) -> None:
        self._replayed_records = replayed_records
        self.skipped_calls = skipped_calls
        self._skipped_incarnation_by_ledger: dict[str, int] = {}
        self.start_seq = 0
        """The seq before the first verified decision; 0 if the log is complete from its beginning."""
        self.complete_after_seq = 0
        """For the comparison with stored state: a record last changed at or before this seq may not be replayed."""
        self._min_call_incarnation = 0
        self._min_ledger_incarnation = 0
        self._has_replayed_since_ledgers_dropped = False

    def start_after(self, seq: int, next_offsets: list[int]) -> None:
        """Begin the verified range after `seq`. `next_offsets` has each input topic's first offset in the range."""
        self.start_seq = self.complete_after_seq = seq
        self._min_call_incarnation = self._min_ledger_incarnation = next_offsets[_REQUESTS_TOPIC_INDEX]

    def skip_existing_ledgers(self, seq: int, next_offsets: list[int]) -> None:
        """For a transaction archived without its user data, whose requests do not show which ledger they changed."""
        self._min_ledger_incarnation = next_offsets[_REQUESTS_TOPIC_INDEX]
        self.complete_after_seq = seq
        if self._has_replayed_since_ledgers_dropped:  # otherwise save the full scan
            for key in [key for key in self._replayed_records if is_ledger_key(key)]:
                self._replayed_records.drop_ledger(key)
        self._has_replayed_since_ledgers_dropped = False

    def begin_decision(self, decision: Decision) -> bool:
        """Return whether the decision's call opened before the verified range. If so, skip it from now on."""
        has_missed_opening = (
            self.start_seq != 0 and decision.call_seq > 1 and decision.call_id not in self._replayed_records
        )
        # A call that was cancelled before its request arrived has no incarnation.
        opened_before_range = has_missed_opening and (
            decision.incarnation is None or decision.incarnation < self._min_call_incarnation
        )
        if opened_before_range:
            self.skipped_calls.add_opened_before_range(decision.call_id)
        if self.skipped_calls.has_ever_had_calls:
            self.skipped_calls.drop_if_expired(decision)
        return opened_before_range

    def track_and_should_replay(self, decision: Decision) -> bool:
        """Track a decision whose input is intact, and return whether to replay it."""
        if _is_about_ledger(decision):
            self._track_ledger(decision, is_input_missing=False)
            if to_record_key(decision) in self._skipped_incarnation_by_ledger:
                return False
        elif decision.call_id in self.skipped_calls:
            return False
        self._has_replayed_since_ledgers_dropped = True
        return True

    def add_missing_input(self, decision: Decision) -> None:
        """Skip the decision's call or ledger from now on: its input is deleted, erased or of an unknown schema."""
        if _is_about_call(decision):
            self.skipped_calls.add_missing_input(decision.call_id, self._replayed_records.get(decision.call_id))
        elif _is_about_ledger(decision):
            self._track_ledger(decision, is_input_missing=True)
            key = to_record_key(decision)
            if key in self._skipped_incarnation_by_ledger:
                self._replayed_records.drop_ledger(key)

    def _track_ledger(self, decision: Decision, *, is_input_missing: bool) -> None:
        response = parse_ledger_response(decision)
        if response is None:
            return
        key = to_record_key(decision)
        incarnation = response.state.incarnation
        if incarnation is not None and (is_input_missing or incarnation < self._min_ledger_incarnation):
            self._skipped_incarnation_by_ledger[key] = incarnation
        elif incarnation != self._skipped_incarnation_by_ledger.get(key):  # the skipped incarnation has expired
            self._skipped_incarnation_by_ledger.pop(key, None)

    def end_decision(self, decision: Decision) -> None:
        if _is_about_call(decision) and decision.call_id in self.skipped_calls:
            self.skipped_calls.update_retention(decision)

    def end_transaction(self, stream_time_ms: int, retention_ms: int) -> list[str]:
        """Return the ids of the skipped calls that have expired by `stream_time_ms`, the log's clock."""
        newly_skipped_or_closed_ids, expired_ids = self.skipped_calls.end_transaction(stream_time_ms, retention_ms)
        # Their replayed state is outdated, but `drop_call` may only be used between transactions.
        for call_id in newly_skipped_or_closed_ids:
            self._replayed_records.drop_call(call_id)
        return expired_ids

    def is_skipped(self, key: str) -> bool:
        return key in self.skipped_calls or key in self._skipped_incarnation_by_ledger

"""Keep long-lived ledgers from blocking the archiving of a Kafka log.

A ledger is a named, append-only list stored in the log, and cannot be expired early. To delete its old records, the
archiver *carries it over* the cut (the truncation point) by appending an entry that readers never look behind:

- The ledger of a deduplication key gets a copy of its newest entry, if that entry is old.
- A conversation's ledger gets an archive mark, once its calls have expired and it has been idle for both the archive
  age and `retention_ms`.

A ledger's state is stored as a `CallRecord`: `call_id` is its table key, `commit_seq` the seq of its newest entry, and
`closed_at_ms` the time until which it must be kept.
"""

import json
from collections.abc import Container, Iterable, Iterator
from typing import NamedTuple

from epochfence.log import archive_marks
from epochfence.log.interface import LogRecord
from epochfence.protocol import ledgers
from epochfence.protocol.events import ToolCall
from epochfence.protocol.ledgers import LedgerResponse
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import OutputDecoder

_CARRYOVER_PREFIXES = tuple(
    map(ledgers.to_table_key, (archive_marks.KEY_LEDGER_PREFIX, archive_marks.CONVERSATION_LEDGER_PREFIX))
)


class LedgerCarryover(NamedTuple):
    """An entry to append to the ledger `name`, whose epoch table record is `record`."""

    record: CallRecord
    name: str
    body: bytes

    def build_request(self, now_ms: int) -> ToolCall:
        """Build the append request. `now_ms` must not be ahead of the brokers' time."""
        return ledgers.build_ledger_request(
            event_id=f"archive:{now_ms}",
            name=self.name,
            action=ledgers.APPEND,
            body=self.body,
            # Compare-and-set, so that this entry cannot hide one that was appended concurrently.
            expect=ledgers.to_ledger_state(self.record).entry_count,
            # Restate the remaining lifetime: a table rebuilt from the cut sees no earlier request.
            keep_ms=min(max(0, (self.record.closed_at_ms or 0) - now_ms), ledgers.MAX_KEEP_MS),
            source="archive",
            now_ms=now_ms,
        )


class BlockingLedgers:
    """Plans carryovers for the open key and conversation ledgers among the `records` that block a cut."""

    def __init__(self, records: Iterable[CallRecord]) -> None:
        self._records = {
            record.call_id: record
            for record in records
            if record.call_id.startswith(_CARRYOVER_PREFIXES) and not ledgers.to_ledger_state(record).closed
        }
        self.carryovers: list[LedgerCarryover] = []
        self.mark_seqs: dict[str, int] = {}
        """The seq of each conversation's newest archive mark, by epoch table key."""

    def scan(
        self, decisions: Iterable[LogRecord], decoder: OutputDecoder, idle_since_ms: int, retained_ids: Container[str]
    ) -> None:
        """Fill `carryovers` and `mark_seqs`. `retained_ids` are the old but unexpired calls of all partitions."""
        ledgers_in_use = set()
        for record, response, timestamp_ms in self._iter_entries(decisions, decoder):
            assert response.body is not None
            if archive_marks.is_archive_mark(response.name, response.body):
                self.mark_seqs[record.call_id] = response.state.newest_seq
            if _parse_call_id(response.body) in retained_ids:
                ledgers_in_use.add(record.call_id)
            # Only the ledger's newest entry can trigger a carryover.
            if response.state.newest_seq != record.commit_seq:
                continue
            if (ledgers.LEDGER_PREFIX + response.name).startswith(archive_marks.KEY_LEDGER_PREFIX):
                self.carryovers.append(LedgerCarryover(record, response.name, response.body))
            elif timestamp_ms < idle_since_ms and record.call_id not in ledgers_in_use:
                self.carryovers.append(LedgerCarryover(record, response.name, archive_marks.ARCHIVE_MARK))

    def _iter_entries(
        self, decisions: Iterable[LogRecord], decoder: OutputDecoder
    ) -> Iterator[tuple[CallRecord, LedgerResponse, int]]:
        """Yield (ledger record, append response, timestamp) for each entry. Stop once every ledger is fully read."""
        if not self._records:
            return
        table_prefix = ledgers.to_table_key("")
        pending = {key.removeprefix(table_prefix).encode(): record for key, record in self._records.items()}
        for log_record in decisions:
            record = pending.get(log_record.key or b"")
            if record is None:
                continue
            decision = decoder.decode_decision(log_record.value)
            response = ledgers.parse_ledger_response(decision)
            if response is not None and response.body is not None and response.state.incarnation == record.incarnation:
                yield record, response, log_record.timestamp_ms
            if decision.seq == record.commit_seq:
                del pending[log_record.key or b""]
                if not pending:
                    return


def _parse_call_id(entry: bytes) -> str:
    """Return the call id in a conversation entry, or "" if it has none."""
    try:
        return str(json.loads(entry)["call"])
    except (ValueError, KeyError, TypeError):
        return ""

"""Keep long-lived ledgers (named, append-only lists in the log) from blocking the archiving of a Kafka log.

Kafka deletes only from the start of a partition, so one year-old entry that is still needed keeps everything after it.
`ClusterArchiver` passes such ledgers to `BlockingLedgers`, whose `scan` proposes a *carryover*: a new entry that
makes the older ones unnecessary.

- Of a deduplication key's ledger, only the newest entry is needed. So that entry is copied.
- A conversation's list of calls gets an *archive mark*, which tells readers that earlier entries may be missing. That
  is safe only if the conversation is idle and its calls have expired.

The processor's state table stores a ledger in the row type of a call, `CallRecord`. There, `call_id` is the table key
(LEDGER_ROW_PREFIX + the Kafka key), `commit_seq` marks the newest entry, and `closed_at_ms` is its keep-until time.
"""

import json
from collections.abc import Container, Iterable, Iterator
from typing import NamedTuple

from epochfence.log import archive_marks
from epochfence.log.interface import LogRecord
from epochfence.protocol import ledgers
from epochfence.protocol.events import ToolCall
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import OutputDecoder

_CARRYOVER_PREFIXES = tuple(
    map(ledgers.to_table_key, (archive_marks.KEY_LEDGER_PREFIX, archive_marks.CONVERSATION_LEDGER_PREFIX))
)


class LedgerCarryover(NamedTuple):
    """An entry to append to the ledger `name`, whose row in the state table is `record`."""

    record: CallRecord
    name: str
    body: bytes

    def build_request(self, now_ms: int) -> ToolCall:
        """Build the append request. `now_ms` must not be ahead of the brokers' time."""
        keep_until_ms = self.record.closed_at_ms or 0
        return ledgers.build_ledger_request(
            event_id=f"archive:{now_ms}",
            name=self.name,
            action=ledgers.APPEND,
            body=self.body,
            # Compare-and-set, so that this entry cannot hide one that was appended concurrently.
            expect=ledgers.to_ledger_state(self.record).entry_count,
            # Restate the remaining lifetime: the request that set it is about to be deleted.
            keep_ms=min(max(0, keep_until_ms - now_ms), ledgers.MAX_KEEP_MS),
            source="archive",
            now_ms=now_ms,
        )


class _LoggedEntry(NamedTuple):
    row: CallRecord
    name: str  # of the ledger
    body: bytes
    seq: int  # of the decision that accepted the entry
    timestamp_ms: int


class BlockingLedgers:
    """`rows` are the rows of the processor's state table that block archiving."""

    def __init__(self, rows: Iterable[CallRecord]) -> None:
        self._row_by_table_key = {
            row.call_id: row
            for row in rows
            if row.call_id.startswith(_CARRYOVER_PREFIXES) and not ledgers.to_ledger_state(row).closed
        }
        self.carryovers: list[LedgerCarryover] = []
        self.archive_mark_seqs: dict[str, int] = {}
        """The seq of each conversation's newest existing archive mark, by table key. Archiving may go up to there."""

    def scan(
        self, decisions: Iterable[LogRecord], decoder: OutputDecoder, idle_since_ms: int, retained_ids: Container[str]
    ) -> None:
        """Fill `carryovers` and `archive_mark_seqs`. `retained_ids` are the old, unexpired calls of all partitions."""
        with_unexpired_calls = set()
        for entry in self._iter_entries(decisions, decoder):
            table_key = entry.row.call_id
            if archive_marks.is_archive_mark(entry.name, entry.body):
                self.archive_mark_seqs[table_key] = entry.seq
            if _parse_call_id(entry.body) in retained_ids:
                with_unexpired_calls.add(table_key)
            if entry.seq != entry.row.commit_seq:
                continue
            # This is the newest entry, so the whole ledger has been read.
            is_for_deduplication = (ledgers.LEDGER_PREFIX + entry.name).startswith(archive_marks.KEY_LEDGER_PREFIX)
            is_in_use = entry.timestamp_ms >= idle_since_ms or table_key in with_unexpired_calls
            if is_for_deduplication:
                self.carryovers.append(LedgerCarryover(entry.row, entry.name, entry.body))
            elif not is_in_use:
                self.carryovers.append(LedgerCarryover(entry.row, entry.name, archive_marks.ARCHIVE_MARK))

    def _iter_entries(self, decisions: Iterable[LogRecord], decoder: OutputDecoder) -> Iterator[_LoggedEntry]:
        """Yield the ledgers' entries, oldest first. Stop once every ledger is fully read."""
        if not self._row_by_table_key:
            return
        unread_by_kafka_key = {_get_kafka_key(row): row for row in self._row_by_table_key.values()}
        for record in decisions:
            row = unread_by_kafka_key.get(record.key or b"")
            if row is None:
                continue
            decision = decoder.decode_decision(record.value)
            response = ledgers.parse_ledger_response(decision)
            # `incarnation` tells this ledger from an expired one of the same name.
            if response is not None and response.body is not None and response.state.incarnation == row.incarnation:
                yield _LoggedEntry(row, response.name, response.body, response.state.newest_seq, record.timestamp_ms)
            if decision.seq == row.commit_seq:  # the newest entry
                del unread_by_kafka_key[record.key or b""]
                if not unread_by_kafka_key:
                    return


def _get_kafka_key(row: CallRecord) -> bytes:
    return row.call_id.removeprefix(ledgers.LEDGER_ROW_PREFIX).encode()


def _parse_call_id(entry: bytes) -> str:
    """Return the call id in a conversation entry, or "" if it has none."""
    try:
        return str(json.loads(entry)["call"])
    except (ValueError, KeyError, TypeError):
        return ""

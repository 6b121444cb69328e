"""Keep long-lived ledgers from blocking the archiving of a Kafka log.

A ledger is a named, append-only list stored in the log, and cannot be expired early. To delete its old records, the
archiver *carries it over* the cut (the truncation point) by appending an entry that readers never look behind:

- The ledger of a deduplication key gets a copy of its newest entry, if that entry is old.
- A conversation's ledger gets an archive mark, once its calls have expired and it has been idle for both the archive
  age and `retention_ms`.
"""

import json
from collections.abc import Container, Iterable, Iterator
from typing import NamedTuple

from epochfence.log import archive_marks
from epochfence.log.interface import LogRecord
from epochfence.protocol import ledgers
from epochfence.protocol.events import ToolCall
from epochfence.protocol.ledgers import LedgerAnswer
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import OutputDecoder

_CARRIED = tuple(map(ledgers.key_in_table, (archive_marks.KEY_LEDGER_PREFIX, archive_marks.CONVERSATION_LEDGER_PREFIX)))


class Carry(NamedTuple):
    """An entry to append to the ledger `name`, whose epoch table record is `record`."""

    record: CallRecord
    name: str
    body: bytes

    def request(self, now_ms: int) -> ToolCall:
        """Build the append request. `now_ms` must not be ahead of the brokers' time."""
        return ledgers.request(
            event_id=f"archive:{now_ms}",
            name=self.name,
            action=ledgers.APPEND,
            body=self.body,
            # Compare-and-set, so that this entry cannot hide one that was appended concurrently.
            expect=ledgers.ledger_of(self.record).entries,
            # Restate the remaining lifetime: a table rebuilt from the cut sees no earlier request.
            keep_ms=min(max(0, (self.record.closed_at_ms or 0) - now_ms), ledgers.MAX_KEEP_MS),
            source="archive",
            now_ms=now_ms,
        )


class OldLedgers:
    """Plans carryovers for the open key and conversation ledgers among the `records` that block a cut."""

    def __init__(self, records: Iterable[CallRecord]) -> None:
        self._records = {
            record.call_id: record
            for record in records
            if record.call_id.startswith(_CARRIED) and not ledgers.ledger_of(record).closed
        }
        self.carries: list[Carry] = []
        self.marks: dict[str, int] = {}
        """The seq of each conversation's newest archive mark, by epoch table key."""

    def read(
        self, decisions: Iterable[LogRecord], decoder: OutputDecoder, idle_since_ms: int, remembered: Container[str]
    ) -> None:
        """Fill `carryovers` and `mark_seqs` from the partition's committed decisions.

        `retained_ids` holds the old calls, from all partitions, that have not expired yet.
        """
        with_a_call = set()
        for record, answer, at_ms in self._entries(decisions, decoder):
            assert answer.body is not None
            if archive_marks.is_archive_mark(answer.name, answer.body):
                self.marks[record.call_id] = answer.ledger.newest_seq
            if _call_id_in(answer.body) in remembered:
                with_a_call.add(record.call_id)
            # Only the ledger's newest entry can trigger a carryover.
            if answer.ledger.newest_seq != record.commit_seq:
                continue
            if (ledgers.PREFIX + answer.name).startswith(archive_marks.KEY_LEDGER_PREFIX):
                self.carries.append(Carry(record, answer.name, answer.body))
            elif at_ms < idle_since_ms and record.call_id not in with_a_call:
                self.carries.append(Carry(record, answer.name, archive_marks.ARCHIVE_MARK))

    def _entries(
        self, decisions: Iterable[LogRecord], decoder: OutputDecoder
    ) -> Iterator[tuple[CallRecord, LedgerAnswer, int]]:
        """Yield (ledger record, append response, timestamp) for each entry. Stop once every ledger is fully read."""
        unread = {key.removeprefix(ledgers.key_in_table("")).encode(): one for key, one in self._records.items()}
        for stored in decisions if unread else ():
            record = unread.get(stored.key or b"")
            if record is None:
                continue
            decision = decoder.decision(stored.value)
            answer = ledgers.ledger_answer(decision)
            if answer is not None and answer.body is not None and answer.ledger.incarnation == record.incarnation:
                yield record, answer, stored.timestamp_ms
            if decision.seq == record.commit_seq:
                del unread[stored.key or b""]
                if not unread:
                    return


def _call_id_in(entry: bytes) -> str:
    """Return the call id in a conversation entry, or "" if it has none."""
    try:
        return str(json.loads(entry)["call"])
    except (ValueError, KeyError, TypeError):
        return ""

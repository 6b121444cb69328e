"""Keeps long-lived ledgers from holding back the archive of a cluster.

No request can make the processor forget a ledger early. So the archive *carries* such a ledger over its cut: it appends
an entry before which no reader looks.

| ledger | is carried if | the new entry |
|---|---|---|
| of a key | its newest entry is old | a copy of that entry |
| of a conversation | it is idle for the age and for `retention_ms`, and its calls are forgotten | the archive mark |

The expected count keeps the entry from hiding a newer one. Its keep_ms is the ledger's remaining time, because a table
that is built again from the cut knows no earlier request.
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

_CARRIED = tuple(map(ledgers.key_in_table, (archive_marks.KEY_LEDGERS, archive_marks.CONVERSATION_LEDGERS)))


class Carry(NamedTuple):
    """The entry that carries the ledger with this record."""

    record: CallRecord
    name: str
    body: bytes

    def request(self, now_ms: int) -> ToolCall:
        """The request that appends the entry. `now_ms` must not be ahead of the brokers' time."""
        return ledgers.request(
            event_id=f"archive:{now_ms}",
            name=self.name,
            action=ledgers.APPEND,
            body=self.body,
            expect=ledgers.ledger_of(self.record).entries,
            keep_ms=min(max(0, (self.record.closed_at_ms or 0) - now_ms), ledgers.MAX_KEEP_MS),
            source="archive",
            now_ms=now_ms,
        )


class OldLedgers:
    """The open ledgers of keys and conversations among `records`, which hold back the cut of a partition."""

    def __init__(self, records: Iterable[CallRecord]) -> None:
        self._records = {
            record.call_id: record
            for record in records
            if record.call_id.startswith(_CARRIED) and not ledgers.ledger_of(record).closed
        }
        self.carries: list[Carry] = []
        self.marks: dict[str, int] = {}
        """By key in the table: the seq of a conversation's newest archive mark."""

    def read(
        self, decisions: Iterable[LogRecord], decoder: OutputDecoder, idle_since_ms: int, remembered: Container[str]
    ) -> None:
        """Find the carries and marks in the sealed decisions of the partition.

        `remembered`: the ids of the old calls that the table of any partition still has.
        """
        with_a_call = set()
        for record, answer, at_ms in self._entries(decisions, decoder):
            assert answer.body is not None
            if archive_marks.is_archive_mark(answer.name, answer.body):
                self.marks[record.call_id] = answer.ledger.newest_seq
            if _call_id_in(answer.body) in remembered:
                with_a_call.add(record.call_id)
            if answer.ledger.newest_seq != record.commit_seq:
                continue
            if (ledgers.PREFIX + answer.name).startswith(archive_marks.KEY_LEDGERS):
                self.carries.append(Carry(record, answer.name, answer.body))
            elif at_ms < idle_since_ms and record.call_id not in with_a_call:
                self.carries.append(Carry(record, answer.name, archive_marks.ARCHIVE_MARK))

    def _entries(
        self, decisions: Iterable[LogRecord], decoder: OutputDecoder
    ) -> Iterator[tuple[CallRecord, LedgerAnswer, int]]:
        """(record, answer, time) for each entry of these ledgers. It reads no further than the newest of them."""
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
    """The call that an entry of a conversation requests. Empty for any other entry."""
    try:
        return str(json.loads(entry)["call"])
    except (ValueError, KeyError, TypeError):
        return ""

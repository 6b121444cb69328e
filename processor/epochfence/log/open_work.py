"""How far back open work needs the log. An archive stops before that time, in all partitions.

An open call needs more than its own records, and these lie in other partitions:

| the open call | needs | since |
|---|---|---|
| has a ledger `start` or `inner` | its `before`, its resources' claims, its inner calls | its own opening |
| undoes a success | that success and all that the success needs | the opening of the success |
| is a rollback | the calls of its conversation | the first entry of the conversation |
"""

import json
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from epochfence.protocol.admission import UNTIL_ARCHIVED_MS
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.relations import ROLLBACK, block_of, is_undo, undone_by
from epochfence.protocol.ledgers import PREFIX, key_in_table, ledger_of, shortened_name
from epochfence.protocol.records import CallRecord


class Need(NamedTuple):
    """An open call, and the time from which on it needs the log."""

    since_ms: int
    call_id: str


def keys_to_look_up(open_call: CallRecord) -> list[str]:
    """The keys of `epoch-table` whose records say what an open call needs."""
    if open_call.incarnation is None:
        return []
    if is_undo(open_call.call_id):
        return [_undone_by(open_call)]
    if block_of(open_call.call_id, open_call.tool) == ROLLBACK:
        return [_key_of(ledgers.conversation(_conversation_of(open_call)).name)]
    call = CallRef(open_call.call_id, open_call.incarnation)
    return [_key_of(ledgers.start(call).name), _key_of(ledgers.inner(str(call)).name)]


def needs(open_calls: Iterable[CallRecord], table: Mapping[str, CallRecord], retention_ms: int) -> list[Need]:
    """The open calls that need other records, the oldest need first. `table` has the records of `keys_to_look_up`."""
    found = []
    for call in open_calls:
        records = [table[key] for key in keys_to_look_up(call) if key in table]
        if is_undo(call.call_id):
            if records:
                found.append(Need(min(call.opened_at_ms, records[0].opened_at_ms), call.call_id))
            elif retention_ms != UNTIL_ARCHIVED_MS:  # the success was remembered when its undo opened
                found.append(Need(call.opened_at_ms - retention_ms - call.timeout_ms, call.call_id))
        elif with_entries := [record.opened_at_ms for record in records if ledger_of(record).entries]:
            found.append(Need(min(call.opened_at_ms, *with_entries), call.call_id))
    return sorted(found)


def _key_of(ledger: str) -> str:
    return key_in_table(PREFIX + shortened_name(ledger))


def _undone_by(undo: CallRecord) -> str:
    """The call_id of the success that this undo rolls back.

    The undo's own id may be a hash, so this reads its idempotency key, which is the success's call_id or its CallRef.
    """
    call_id, _, incarnation = undo.idempotency_key.rpartition("@")
    return undone_by(undo.call_id, {}) or (call_id if call_id and incarnation.isdecimal() else undo.idempotency_key)


def _conversation_of(rollback: CallRecord) -> str:
    try:
        return str(json.loads(rollback.arguments or b"")["conversation"])
    except (ValueError, KeyError, TypeError):
        return ""  # another sender has chosen this call_id

"""Work out how much history the open calls still need, so that archiving leaves it in the log.

An open call can depend on other calls and on ledgers (named, append-only lists), which may be in any partition:

- A call with ledgers of its own needs its prior state, resource claims and nested calls, all written since it opened.
- An undo call needs everything since the successful call that it undoes opened.
- A rollback needs the calls of its conversation, back to the conversation's first ledger entry.
"""

import json
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from epochfence.protocol.ledgers import LEDGER_PREFIX, shorten_ledger_name, to_ledger_state, to_table_key
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import RETAIN_UNTIL_ARCHIVED_MS
from epochfence.wire.call_names import (
    ROLLBACK,
    CallRef,
    get_group_kind,
    get_undo_target,
    is_undo,
    to_conversation_ledger_name,
    to_nested_ledger_name,
    to_start_ledger_name,
)


class RetentionNeed(NamedTuple):
    """The open call `call_id` needs all records written since `since_ms`."""

    since_ms: int
    call_id: str


def get_dependency_keys(open_call: CallRecord) -> list[str]:
    """Return the `epoch-table` keys of the calls and ledgers that an open call depends on."""
    if open_call.incarnation is None:  # it was cancelled before it opened
        return []
    if is_undo(open_call.call_id):
        return [_get_undo_target(open_call)]
    if get_group_kind(open_call.call_id, open_call.tool) == ROLLBACK:
        return [_to_table_key(to_conversation_ledger_name(_parse_conversation_id(open_call)))]
    call_ref = CallRef(open_call.call_id, open_call.incarnation)
    return [_to_table_key(to_start_ledger_name(call_ref)), _to_table_key(to_nested_ledger_name(str(call_ref)))]


def find_retention_needs(
    open_calls: Iterable[CallRecord], table: Mapping[str, CallRecord], retention_ms: int
) -> list[RetentionNeed]:
    """Return a RetentionNeed for each open call with dependencies, oldest first.

    `table` must hold the existing records for the keys from `get_dependency_keys`.
    """
    needs = []
    for call in open_calls:
        records = [table[key] for key in get_dependency_keys(call) if key in table]
        if is_undo(call.call_id):
            if records:  # the call that it undoes
                needs.append(RetentionNeed(min(call.opened_at_ms, records[0].opened_at_ms), call.call_id))
            elif retention_ms != RETAIN_UNTIL_ARCHIVED_MS:
                # That call has expired, but was still retained when the undo opened, which bounds its age.
                needs.append(RetentionNeed(call.opened_at_ms - retention_ms - call.timeout_ms, call.call_id))
        elif ledger_open_times := [record.opened_at_ms for record in records if to_ledger_state(record).entry_count]:
            needs.append(RetentionNeed(min(call.opened_at_ms, *ledger_open_times), call.call_id))
    return sorted(needs)


def _to_table_key(ledger_name: str) -> str:
    return to_table_key(LEDGER_PREFIX + shorten_ledger_name(ledger_name))


def _get_undo_target(undo: CallRecord) -> str:
    """Return the id of the call that `undo` rolls back.

    The undo's own id may be hashed. Its idempotency key then names the target, as `call_id` or `call_id@incarnation`.
    """
    call_id, _, incarnation = undo.idempotency_key.rpartition("@")
    target_from_key = call_id if call_id and incarnation.isdecimal() else undo.idempotency_key
    return get_undo_target(undo.call_id, labels={}) or target_from_key


def _parse_conversation_id(rollback: CallRecord) -> str:
    try:
        return str(json.loads(rollback.arguments or b"")["conversation"])
    except (ValueError, KeyError, TypeError):
        return ""  # not a real rollback: some other sender chose a call id that looks like one

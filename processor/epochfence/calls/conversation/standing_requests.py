"""Tell from a conversation's ledger alone which calls may have left an effect, and which concern a retry. No I/O."""

from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, auto

from epochfence.calls.call_log import LedgerRecord
from epochfence.calls.call_states import parse_call_kind
from epochfence.calls.ledgers import CallFailed, CallRequested, CallRolledBack, ConversationEntry, InterimReported
from epochfence.calls.rollback.ranges import RequestRecord
from epochfence.clients.call_ids import for_business_key
from epochfence.wire.call_names import KEY_PREFIX, TRANSACTION

_CHANGED = "changed"
"""Such ids look like those of keys. See `keys/changed_requests.py`."""

_Record = LedgerRecord[ConversationEntry]


class Relation(Enum):
    """How a standing call concerns the retry of an expired one."""

    FOLLOW_UP = auto()
    """Another run, or a later call of the step, which may have replaced it. Its effect forbids the retry."""
    REPEATABLE = auto()
    """The retry may ask for it too. That is safe for as long as the log has it."""


def has_key(request: CallRequested) -> bool:
    return parse_call_kind(request.base_id) == "key" and not request.base_id.startswith(f"{KEY_PREFIX}{_CHANGED}/")


def find_standing_requests(records: Iterable[_Record], agent: str, lifetime_ms: int) -> list[RequestRecord]:
    """Return the first request of each tool call that is not known to have failed or been undone, oldest first.

    A call lasts for at least `lifetime_ms` after that request. A later entry with its id may be about a new call.
    """
    newest_by_id: dict[str, RequestRecord] = {}
    standing: dict[int, RequestRecord] = {}
    for record in records:
        entry = record.entry
        if entry.agent != agent or not isinstance(entry, CallRequested | CallFailed | CallRolledBack | InterimReported):
            continue
        first = newest_by_id.get(entry.call_id)
        if first is not None and record.at_ms - first.at_ms < lifetime_ms:
            is_not_done = isinstance(entry, InterimReported) and entry.says_not_done
            if is_not_done or isinstance(entry, CallFailed | CallRolledBack):  # an undo that fails is escalated
                standing.pop(first.number, None)
        elif isinstance(entry, CallRequested) and parse_call_kind(entry.base_id) != TRANSACTION:
            newest_by_id[entry.call_id] = standing[record.number] = LedgerRecord(record.number, record.at_ms, entry)
    return list(standing.values())


def list_relatives(
    records: Sequence[_Record], standing: Iterable[RequestRecord], step: str, first_id: str, run_id: str
) -> Iterator[tuple[RequestRecord, Relation]]:
    """Yield the standing calls that are runs of `first_id` or in its step, or nested in those. `run_id` is to start.

    A keyed call refuses its own repeat, so it counts only as a later call of the step.
    """
    requests = [record.entry for record in records if isinstance(record.entry, CallRequested)]
    request_by_id = {request.call_id: request for request in requests}
    ids_in_step = list(dict.fromkeys(request.base_id for request in requests if step and request.step == step))
    later_ids = set(ids_in_step[ids_in_step.index(first_id) + 1 :]) if first_id in ids_in_step else set()
    changed_prefix = f"{for_business_key(_CHANGED, first_id)}/"
    for record in standing:
        is_under_key = False
        for request in _iter_with_parents(record.entry, request_by_id):
            is_under_key |= has_key(request)
            is_run = request.base_id == first_id or request.base_id.startswith(changed_prefix)
            is_in_step = bool(step) and request.step == step
            if not is_run and not is_in_step:
                continue
            if not is_run and request.base_id in later_ids:
                yield record, Relation.FOLLOW_UP
            elif not is_under_key:
                yield record, Relation.FOLLOW_UP if is_run and request.call_id != run_id else Relation.REPEATABLE
            break


def _iter_with_parents(request: CallRequested, request_by_id: dict[str, CallRequested]) -> Iterator[CallRequested]:
    seen_ids = set()
    current: CallRequested | None = request
    while current is not None and current.call_id not in seen_ids:
        seen_ids.add(current.call_id)
        yield current
        current = request_by_id.get(current.parent_id or "")

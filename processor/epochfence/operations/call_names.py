"""Find calls by the names an operator types: a call id, or the UUID under which the tool's backend knows the call."""

from collections import defaultdict
from collections.abc import Iterable

from epochfence.audit.search import parse_call_uuid
from epochfence.clients.connections.interface import Connection
from epochfence.clients.connections.log_reader import as_log_reader
from epochfence.errors import UsageError
from epochfence.protocol.conventions.relations import to_undo_id
from epochfence.protocol.records import CallRecord
from epochfence.wire.call_uuid import derive_call_uuid

_MAX_CALLS_SHOWN = 5


class CallNameMatcher:
    """Matches calls against a list of call ids and UUIDs. A call's name also matches the call that undoes it."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names_by_id: dict[str, set[str]] = defaultdict(set)
        self._names_by_uuid: dict[str, set[str]] = defaultdict(set)
        for name in names:
            self._names_by_id[name].add(name)
            self._names_by_id[to_undo_id(name)].add(name)
            if uuid := parse_call_uuid(name):
                self._names_by_uuid[uuid].add(name)

    def find_names(self, record: CallRecord, uuid: str | None = None) -> set[str]:
        """Return the names that refer to this call.

        Pass `uuid` from the call's summary if available: an undo's own idempotency key may yield a different UUID.
        """
        names = self._names_by_id.get(record.call_id, set())
        if not self._names_by_uuid:
            return names
        return names | self._names_by_uuid.get(uuid or derive_call_uuid(record.effective_key), set())

    async def fetch_calls(self, connection: Connection) -> list[CallRecord]:
        """Return the matching calls, in any state. Scans the entire epoch table."""
        return await as_log_reader(connection).calls(lambda record: bool(self.find_names(record)))


async def find_unknown_names(connection: Connection, names: Iterable[str]) -> list[str]:
    """Return the sorted names that match no call, because it never opened or has expired."""
    unknown = set(names)
    if unknown:
        matcher = CallNameMatcher(unknown)
        for record in await matcher.fetch_calls(connection):
            unknown -= matcher.find_names(record)
    return sorted(unknown)


async def find_call_id(connection: Connection, uuid: str) -> str | None:
    """Return the id of the unresolved call with this UUID, else that of the newest one, else None.

    A call is unresolved while its effect may still exist (`may_stand`). Raises UsageError if several of those match.
    """
    if parse_call_uuid(uuid) is None:
        return None
    calls = await CallNameMatcher([uuid]).fetch_calls(connection)
    unresolved = sorted(record.call_id for record in calls if record.may_stand)
    if len(unresolved) > 1:
        examples = ", ".join(map(repr, unresolved[:_MAX_CALLS_SHOWN]))
        raise UsageError(
            f"{len(unresolved):,} calls have this UUID, such as {examples}. Nothing was changed: specify one call id"
        )
    if not calls:
        return None
    return max(calls, key=lambda record: (record.may_stand, record.opened_at_ms)).call_id

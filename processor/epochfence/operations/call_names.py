"""Finds calls by the names that an operator has for them: a call id, or the UUID that a backend knows."""

from collections import defaultdict
from collections.abc import Iterable

from epochfence.audit.search import as_call_uuid
from epochfence.clients.connections.interface import Connection
from epochfence.clients.connections.log_reader import reader_of
from epochfence.errors import UsageError
from epochfence.protocol.conventions.relations import undo_id
from epochfence.protocol.records import CallRecord
from epochfence.wire.call_uuid import uuid_of

_NAMED_CALLS = 5


class CallNames:
    """Call ids and UUIDs as an operator has written them. The name of a call also fits the call that undoes it."""

    def __init__(self, names: Iterable[str]) -> None:
        self._by_id: dict[str, set[str]] = defaultdict(set)
        self._by_uuid: dict[str, set[str]] = defaultdict(set)
        for name in names:
            self._by_id[name].add(name)
            self._by_id[undo_id(name)].add(name)
            if uuid := as_call_uuid(name):
                self._by_uuid[uuid].add(name)

    def matching(self, record: CallRecord, uuid: str | None = None) -> set[str]:
        """The names of this call. `uuid` is that of its story, because an undo may have a key of its own."""
        names = self._by_id.get(record.call_id, set())
        if not self._by_uuid:
            return names
        return names | self._by_uuid.get(uuid or uuid_of(record.effective_key), set())

    async def fetch_calls(self, connection: Connection) -> list[CallRecord]:
        """The named calls in any state. This reads the whole epoch table."""
        return await reader_of(connection).calls(lambda record: bool(self.matching(record)))


async def find_unknown_names(connection: Connection, names: Iterable[str]) -> list[str]:
    """The names of calls that were never opened or are forgotten, sorted."""
    unknown = set(names)
    if unknown:
        wanted = CallNames(unknown)
        for record in await wanted.fetch_calls(connection):
            unknown -= wanted.matching(record)
    return sorted(unknown)


async def find_call_id(connection: Connection, uuid: str) -> str | None:
    """The id of the call to resolve for this UUID, or None. Raises UsageError if several unresolved calls share it."""
    if as_call_uuid(uuid) is None:
        return None
    calls = await CallNames([uuid]).fetch_calls(connection)
    unresolved = sorted(record.call_id for record in calls if record.may_stand)
    if len(unresolved) > 1:
        named = ", ".join(map(repr, unresolved[:_NAMED_CALLS]))
        raise UsageError(f"{len(unresolved):,} calls have this UUID, such as {named}. Nothing was changed: name one")
    if not calls:
        return None
    return max(calls, key=lambda record: (record.may_stand, record.opened_at_ms)).call_id

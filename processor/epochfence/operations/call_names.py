"""Find calls by the names an operator types: an id, its alias in an alert, or the UUID that the tool's backend has."""

from collections import defaultdict
from collections.abc import Iterable

from epochfence.audit.search import parse_call_uuid
from epochfence.calls.keys.identity import build_run_id
from epochfence.clients.connections.interface import Connection, as_log_reader
from epochfence.conventions.relations import KEY_LABEL, KEY_RUN_LABEL
from epochfence.errors import UsageError
from epochfence.protocol.records import CallRecord
from epochfence.stories.story import Story
from epochfence.text.key_masking import is_alias, to_alias
from epochfence.wire.call_names import derive_call_uuid, to_undo_id

_MAX_CALLS_SHOWN = 5
LATER_RUNS = 10


def list_backend_uuids(summary: Story) -> list[str]:
    """Return the UUIDs under which the call's effect may exist, its own first.

    A call that was open at a recovery point may have failed in the old log, and have run again under its next id.
    The ids of a key's runs are known in advance. A call without a key gets a random UUID in each run.
    """
    if summary.uuid is None:
        return []
    first_id, number = summary.labels.get(KEY_LABEL), summary.labels.get(KEY_RUN_LABEL, "")
    if not summary.is_outcome_lost or first_id is None or not number.isdecimal():
        return [summary.uuid]
    later_numbers = range(int(number) + 1, int(number) + 1 + LATER_RUNS)
    return [summary.uuid, *(derive_call_uuid(build_run_id(first_id, later)) for later in later_numbers)]


class CallNameMatcher:
    """Matches calls against a list of call ids and UUIDs. A call's name also matches the call that undoes it."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names_by_id: dict[str, set[str]] = defaultdict(set)
        self._names_by_uuid: dict[str, set[str]] = defaultdict(set)
        self._has_aliases = False
        for name in names:
            self._has_aliases |= is_alias(name)
            self._names_by_id[name].add(name)
            self._names_by_id[to_undo_id(name)].add(name)
            if uuid := parse_call_uuid(name):
                self._names_by_uuid[uuid].add(name)

    def find_names(self, record: CallRecord, summary: Story | None = None) -> set[str]:
        """Return the names that refer to this call.

        Pass the call's summary if available: an undo's own idempotency key may yield a different UUID, and a restored
        call has several.
        """
        names = self._names_by_id.get(record.call_id, set())
        if self._has_aliases:
            names = names | self._names_by_id.get(to_alias(record.call_id), set())
        if not self._names_by_uuid:
            return names
        uuids = [] if summary is None else list_backend_uuids(summary)
        for uuid in uuids or [derive_call_uuid(record.effective_key)]:
            names = names | self._names_by_uuid.get(uuid, set())
        return names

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
    """Return the id of the unresolved call with this UUID or alias, else that of the newest one, else None.

    A call is unresolved while its effect may still exist (`may_stand`). Raises UsageError if several of those match.
    """
    if is_alias(uuid):
        records = await as_log_reader(connection).calls(lambda record: to_alias(record.call_id) == uuid)
        return records[0].call_id if records else None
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

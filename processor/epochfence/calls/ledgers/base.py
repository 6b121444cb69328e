"""The description of a ledger, a named append-only list of JSON objects in the log, and the parts of its name.

A ledger expires after the log's retention time, plus any extra retention (`keep_ms`) that its writers requested.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Generic, NamedTuple, Protocol, TypeVar

from epochfence.calls.ledgers.json_mapping import Fields, MappedEntry
from epochfence.wire.call_names import CallRef

OPEN_CALL_KEEP_MS: Final = 7 * 24 * 3600 * 1000
"""Extra retention for the ledgers of an open call, which may be waiting for an agent to come back.

It cannot be shortened once the call ends, so a larger value would cost memory and delay archiving.
"""
UNDO_KEEP_MS: Final = 30 * 24 * 3600 * 1000
"""Extra retention, renewed during an undo or rollback, because an operator may take days to respond."""


class SerializableEntry(Protocol):
    def to_fields(self) -> dict[str, Any]: ...


EntryType = TypeVar("EntryType", bound=SerializableEntry)


class PrivateFields(NamedTuple):
    """The JSON keys that hold an application's values, or digests of them. A keyring encrypts each one.

    It takes the key of the `call`, of the `conversation`'s tenant, of the `tenant`, or else the common key. After an
    erasure such a field reads as the text "(erased)", and the entry must still parse.
    """

    names: tuple[str, ...]
    call: CallRef | None = None
    conversation: str | None = None
    tenant: str | None = None


@dataclass(frozen=True, slots=True)
class Ledger(Generic[EntryType]):
    name: str
    _from_fields: Callable[[Fields], EntryType]
    is_needed_for_undo: bool = False
    """If true, each append extends retention by OPEN_CALL_KEEP_MS."""
    min_keep_ms: int = 0
    """The minimum `keep_ms` of an append, on logs with time-based retention."""
    private: PrivateFields | None = None

    def parse(self, fields: Fields) -> EntryType | None:
        """Parse an entry, or return None if its format is not recognised."""
        try:
            return self._from_fields(fields)
        except (KeyError, TypeError, ValueError, AttributeError):
            return None

    def has_invalid_value(self, fields: Fields) -> bool:
        """Whether a known key has a value that cannot be parsed. Missing keys may just mean a newer kind of entry."""
        try:
            self._from_fields(fields)
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            return not isinstance(error, KeyError)
        return False


@dataclass(frozen=True, slots=True)
class EmptyEntry(MappedEntry):
    """The entry type of a ledger that is used only as a flag (open or closed)."""


def drop_none(**fields: Any) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}

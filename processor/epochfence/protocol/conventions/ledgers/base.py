"""The description of a ledger, a named append-only list of JSON objects in the log, and the parts of its name.

A ledger expires after the log's retention time, plus any extra retention (`keep_ms`) that its writers requested.
"""

from collections.abc import Callable
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final, Generic, NamedTuple, Protocol, TypeVar

from epochfence.protocol.conventions.json_mapping import Fields, MappedEntry
from epochfence.protocol.events import MAX_LABEL_BYTES

OPEN_CALL_KEEP_MS: Final = 7 * 24 * 3600 * 1000
"""Extra retention for the ledgers of an open call, which may be waiting for an agent to come back.

It cannot be shortened once the call ends, so a larger value would cost memory and delay archiving.
"""
UNDO_KEEP_MS: Final = 30 * 24 * 3600 * 1000
"""Extra retention, renewed during an undo or rollback, because an operator may take days to respond."""


class SerializableEntry(Protocol):
    def to_fields(self) -> dict[str, Any]: ...


EntryType = TypeVar("EntryType", bound=SerializableEntry)


@dataclass(frozen=True, slots=True)
class Ledger(Generic[EntryType]):
    name: str
    _from_fields: Callable[[Fields], EntryType]
    is_needed_for_undo: bool = False
    """If true, each append extends retention by OPEN_CALL_KEEP_MS."""
    min_keep_ms: int = 0
    """The minimum `keep_ms` of an append, on logs with time-based retention."""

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


class CallRef(NamedTuple):
    """Identifies a call even if its id is reused: `incarnation` is the offset of the event that opened it.

    Written as `<call_id>@<incarnation>` in ledger names, and as a two-element list in JSON.
    """

    call_id: str
    incarnation: int

    def __str__(self) -> str:
        return f"{self.call_id}@{self.incarnation}"


@dataclass(frozen=True, slots=True)
class EmptyEntry(MappedEntry):
    """The entry type of a ledger that is used only as a flag (open or closed)."""


def fit_into_label(text: str) -> str:
    """Fit the text into a label, truncating it and appending its hash if it is too long."""
    encoded = text.encode()
    if len(encoded) <= MAX_LABEL_BYTES:
        return text
    # 65 bytes are reserved for "#" and 64 hex digits.
    return f"{encoded[: MAX_LABEL_BYTES - 65].decode(errors='ignore')}#{sha256(encoded).hexdigest()}"


def drop_none(**fields: Any) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}

"""A cursor that tracks which calls of a conversation have been reported to the model.

Each conversation has a ledger (an append-only list in the log) of its calls. Agent frameworks store the bookmark as a
string with their message history, and `conversation_updates.py` resumes reading from it.
"""

import re
import zlib
from dataclasses import dataclass, field
from typing import NamedTuple, Self

from epochfence.clients.ledgers import LedgerHead

_POSITIONS_PATTERN = re.compile("[0-9]{1,18}(/p?[0-9]{1,18})*")
_LEDGER_ID_PATTERN = re.compile("([0-9a-f]{8})-([0-9]{1,18})/")


class LedgerId(NamedTuple):
    """The part of a bookmark that names its ledger. See `_format_ledger_id`."""

    checksum: int
    incarnation: int

    @classmethod
    def parse(cls, bookmark: str) -> Self | None:
        match = _LEDGER_ID_PATTERN.match(str(bookmark))
        return None if match is None else cls(int(match[1], 16), int(match[2]))

    def has_name(self, name: str) -> bool:
        return zlib.crc32(name.encode()) == self.checksum


@dataclass
class Bookmark:
    """A read position, plus the earlier entries to revisit. All values are 1-based ledger positions."""

    seen_count: int = 0
    unreported: list[int] = field(default_factory=list)
    """Entries whose calls were still open. They are reported once they complete or are escalated."""
    awaiting_outcome: list[int] = field(default_factory=list)
    """Entries whose calls were reported in an interim state. They are reported again on completion."""

    @classmethod
    def parse(cls, text: str | None, head: LedgerHead) -> Self:
        """Parse a stored bookmark. Return an empty one if `text` is invalid or belongs to another ledger."""
        ledger_id, _, positions = str(text).partition("/")
        if ledger_id != _format_ledger_id(head) or not _POSITIONS_PATTERN.fullmatch(positions):
            return cls()
        seen_count, *pending = positions.split("/")
        bookmark = cls(min(int(seen_count), head.count))
        for position in pending:
            target_list = bookmark.awaiting_outcome if position.startswith("p") else bookmark.unreported
            target_list.append(min(int(position.removeprefix("p")), head.count))
        return bookmark

    def format(self, head: LedgerHead) -> str:
        """Serialize as `1a2b3c4d-17/9/4/p6`: the ledger, 9 entries seen, 4 unreported, and 6 awaiting its outcome."""
        awaiting = [f"p{position}" for position in self.awaiting_outcome]
        parts = [_format_ledger_id(head), self.seen_count, *self.unreported, *awaiting]
        return "/".join(map(str, parts))


def _format_ledger_id(head: LedgerHead) -> str:
    """Identify a ledger by a checksum of its name and by its incarnation.

    The checksum detects a history copied to another conversation. The incarnation detects a ledger that expired and
    restarted its count.
    """
    return f"{zlib.crc32(head.name.encode()):08x}-{head.incarnation}"

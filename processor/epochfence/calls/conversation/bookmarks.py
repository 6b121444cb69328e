"""A cursor that tracks which calls of a conversation have been reported to the model.

Each conversation has a ledger (an append-only list in the log) of its calls. Agent frameworks store the bookmark as a
string with their message history, and `updates.py` resumes reading from it.
"""

import re
import zlib
from dataclasses import dataclass, field
from typing import Self

from epochfence.calls import ledgers
from epochfence.clients.ledgers import LedgerHead
from epochfence.errors import UsageError

_POSITIONS_PATTERN = re.compile("[0-9]{1,18}(/p?[0-9]{1,18})*")
_LEDGER_ID_PATTERN = re.compile("([0-9a-f]{8})-")


def require_own_bookmark(bookmark: str, conversation: str) -> None:
    """Raise UsageError for another conversation's bookmark, which a rollback would read as "before all calls"."""
    match = _LEDGER_ID_PATTERN.match(str(bookmark))
    if match is not None and match[1] != _format_checksum(ledgers.conversation(conversation).name):
        raise UsageError(
            f"the bookmark belongs to another conversation than {conversation!r:.300}. Nothing was undone. Pass a "
            "bookmark of this conversation. To undo all of its calls, as in a fork of a chat, leave bookmark= out"
        )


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
    return f"{_format_checksum(head.name)}-{head.incarnation}"


def _format_checksum(ledger_name: str) -> str:
    return f"{zlib.crc32(ledger_name.encode()):08x}"

"""A bookmark says how far a history has seen its conversation. Frameworks store its text with the history."""

import re
import zlib
from dataclasses import dataclass, field
from typing import Self

from epochfence.clients.ledgers import LedgerHead

_NUMBERS = re.compile("[0-9]{1,18}(/p?[0-9]{1,18})*")


@dataclass
class Bookmark:
    """The point up to which a history knows its conversation.

    All numbers count entries of the conversation's ledger.
    """

    seen: int = 0
    untold: list[int] = field(default_factory=list)
    """Entries up to `seen` whose calls were still open, and are told at their ends or if they need an operator."""
    without_end: list[int] = field(default_factory=list)
    """Entries up to `seen` whose calls were told before their ends. They are told again at their ends."""

    @classmethod
    def of(cls, text: str | None, head: LedgerHead) -> Self:
        """Read a bookmark for the ledger with this head. A text that is not for this ledger has seen nothing."""
        ledger, _, numbers = str(text).partition("/")
        if ledger != _ledger_of(head) or not _NUMBERS.fullmatch(numbers):
            return cls()
        seen, *more = numbers.split("/")
        bookmark = cls(min(int(seen), head.count))
        for number in more:
            listed = bookmark.without_end if number.startswith("p") else bookmark.untold
            listed.append(min(int(number.removeprefix("p")), head.count))
        return bookmark

    def text(self, head: LedgerHead) -> str:
        """The text that is stored, such as `1a2b3c4d-17/9/4/p6`.

        Its parts name the ledger, `seen`, each `untold` entry, and with a `p` each entry `without_end`.
        """
        parts = [_ledger_of(head), self.seen, *self.untold, *(f"p{number}" for number in self.without_end)]
        return "/".join(map(str, parts))


def _ledger_of(head: LedgerHead) -> str:
    """The part of a bookmark that names its ledger: a checksum of the name, and the incarnation.

    Both are needed, because a history may be copied to another conversation, and a forgotten ledger counts from 0
    again.
    """
    return f"{zlib.crc32(head.name.encode()):08x}-{head.incarnation}"

"""The commands and metadata keys used to archive a SQLite log.

Only the processor writes to the file, so `epochfence archive` sends it each step as a command, which it runs between
two transactions: EXPIRE closed calls, DROP archived records, SWEEP leftovers that are no longer needed, and reclaim
disk space with SHRINK, VACUUM or TRUNCATE_WAL.
"""

import json
from typing import NamedTuple

FOLDER_NOTE = "archive folder"

ORDER = 255
"""The `EventToAppend.topic_index` that marks a command. The key is its name, and the value its JSON arguments.

The response is an `AppendAck`, with `has_more` in its `partition` field and `result` in its `offset` field.
"""
FORGET = b"forget"
DROP = b"drop"
SWEEP = b"sweep"
SHRINK = b"shrink"
WRITE_ANEW = b"write anew"
EMPTY_WAL = b"empty wal"


class OrderResult(NamedTuple):
    """A command's result. If `has_more` is set, the command must be sent again."""

    has_more: bool
    result: int = 0


def checkpoint_note(number: int) -> str:
    """Return the metadata key of a partition's last archived checkpoint, which is stored in hex."""
    return f"archived checkpoint {number}"


def order_text(**values: int | str) -> bytes:
    return json.dumps(values).encode()

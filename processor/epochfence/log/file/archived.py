"""A log file's notes about its archived records, and the orders that `epochfence archive` gives its processor.

Only the processor writes to the file. So the command sends each step as an order, and the processor carries it out
between two transactions.
"""

import json
from typing import NamedTuple

FOLDER_NOTE = "archive folder"
"""The note with the path of the archive."""

ORDER = 255
"""In place of an input, this marks a message as an order. Its key is the order's word, and its value is JSON. The
answer is a `Taken`, whose `partition` is 1 if the order must be repeated, and whose `offset` is the result."""
FORGET = b"forget"
DROP = b"drop"
SWEEP = b"sweep"
SHRINK = b"shrink"
WRITE_ANEW = b"write anew"
EMPTY_WAL = b"empty wal"


class OrderResult(NamedTuple):
    """The result of an order."""

    has_more: bool
    result: int = 0


def checkpoint_note(number: int) -> str:
    """The note with the checkpoint before a partition's first decision, in hex."""
    return f"archived checkpoint {number}"


def order_text(**values: int | str) -> bytes:
    """The value of an order."""
    return json.dumps(values).encode()

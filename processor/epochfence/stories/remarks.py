"""The names of `epochfence.protocol.conventions.remarks` as release 0.3.0 had them."""

from epochfence.protocol.conventions.remarks import (
    DETAIL_CHARACTERS,
    Remark,
    Why,
    bounded,
    event_id,
    remark_of,
    without_credentials,
)

KEPT = Why.KEPT.value
KEEPING = Why.KEEPING.value
BY_HAND = Why.BY_HAND.value
NO_UNDO = Why.NO_UNDO.value
REFUSED = Why.REFUSED.value
NOT_UNDONE = Why.NOT_UNDONE.value

__all__ = [
    "BY_HAND",
    "DETAIL_CHARACTERS",
    "KEEPING",
    "KEPT",
    "NOT_UNDONE",
    "NO_UNDO",
    "REFUSED",
    "Remark",
    "bounded",
    "event_id",
    "remark_of",
    "without_credentials",
]

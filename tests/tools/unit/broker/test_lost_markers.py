"""Which transaction in the coordinator's log owns the records that a partition still has as open."""

import struct

import pytest

from epochfence.broker.lost_markers import TransactionLogEntry, decode_transaction_entry, find_completion

ONGOING, COMMITS, ABORTS, COMMITTED, ABORTED = 1, 2, 3, 4, 5
HERE, THERE = ("decisions", 0), ("decisions", 1)
RECORD_MS = 1_000


def transaction(place, began_ms, ended_ms, *statuses):
    """The notes of one transaction. The last one of a complete transaction lists no partitions."""
    return [
        TransactionLogEntry(7, 0, status, frozenset([place] if status < COMMITTED else []), ended_ms, began_ms)
        for status in statuses
    ]


def committed(*where):
    return transaction(*where, ONGOING, COMMITS, COMMITTED)


def aborted(*where):
    return transaction(*where, ONGOING, ABORTS, ABORTED)


CASES = {
    "the last one ended in the same millisecond": (committed(HERE, 990, 1000) + aborted(HERE, 1000, 1010), ABORTED),
    "a later one is elsewhere": (committed(HERE, 990, 1000) + aborted(THERE, 1000, 1010), COMMITTED),
    "the clock stepped back before the commit": (committed(HERE, 990, 500) + aborted(THERE, 600, 1100), COMMITTED),
    "the clock stepped back and it is open": (committed(HERE, 900, 1500) + transaction(HERE, 990, 990, ONGOING), None),
    "the coordinator still writes the markers": (transaction(HERE, 990, 1010, ONGOING, COMMITS), None),
    "the coordinator missed the partition": (committed(HERE, 900, 910) + aborted(THERE, 990, 1010), ABORTED),
    "it missed the partition and is open": (committed(HERE, 900, 910) + transaction(THERE, 990, 990, ONGOING), None),
    "compaction left its last note": (transaction(HERE, 990, 1010, COMMITTED), COMMITTED),
    "compaction left only a later one": (transaction(HERE, 2000, 2010, ABORTED), None),
    "the coordinator has forgotten it": ([], None),
}


@pytest.mark.parametrize("case", CASES)
def test_a_marker_is_that_of_the_records_own_transaction(case):
    notes, status = CASES[case]
    end = find_completion(HERE, RECORD_MS, notes)
    assert (end and end.status) == status


@pytest.mark.parametrize(
    ("version", "listed", "places"),
    [
        (0, b"\0\0\0\1" + b"\0\1t" + b"\0\0\0\2" + struct.pack(">ii", 0, 3), {("t", 0), ("t", 3)}),
        (0, b"\xff\xff\xff\xff", set()),
        (1, b"\2" + b"\xc9\1" + b"t" * 200 + b"\2" + struct.pack(">i", 3) + b"\1\5\2xy", {("t" * 200, 3)}),
        (1, b"\0", set()),
    ],
)
def test_both_versions_of_a_note_are_read(version, listed, places):
    value = struct.pack(">hqhib", version, 7, 2, 10_000, COMMITS) + listed + struct.pack(">qq", 1010, 990)
    assert decode_transaction_entry(value) == TransactionLogEntry(7, 2, COMMITS, places, 1010, 990)

"""The records that a connection to Kafka remembers."""

from types import SimpleNamespace

import pytest

from epochfence.log import recent_records
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.interface import CommittedRecord
from epochfence.log.recent_records import RecentRecords

# The call_id, incarnation and call_seq of each decision of a partition.
LOG = [("a", 0, 1), ("b", 1, 1), ("a", 0, 2), ("a", 0, 3), ("a", 7, 1), ("a", 7, 2), ("a", 7, 3), ("b", 1, 2)]


def decided(seq: int) -> CommittedDecision:
    fields = dict(zip(("call_id", "incarnation", "call_seq"), LOG[seq - 1], strict=True))
    return CommittedDecision(SimpleNamespace(seq=seq, payload=None, dispatch=None, **fields), 0, 2 * seq, 0)


def following(first: int, last: int = len(LOG)) -> RecentRecords:
    recent = RecentRecords(lambda record: decided(record.offset // 2))
    for seq in range(first, last + 1):
        recent.append(CommittedRecord(0, 2 * seq, 0, LOG[seq - 1][0].encode(), b""))
    return recent


def never(found: CommittedDecision) -> bool:
    return False


def test_a_followed_decision_is_found_by_its_seq() -> None:
    recent = following(3)
    assert [recent.get_decision(0, seq) for seq in (2, 3, 8, 9)] == [None, decided(3), decided(8), None]
    assert recent.get_decision(1, 3) is None


def test_the_earlier_decisions_are_those_of_the_same_incarnation_up_to_the_first_that_is_enough() -> None:
    assert following(1).get_earlier_decisions(decided(7), never) == [decided(5), decided(6)]
    assert following(1).get_earlier_decisions(decided(4), lambda found: True) == [decided(1)]


def test_a_list_with_a_gap_is_never_returned() -> None:
    assert following(2).get_earlier_decisions(decided(4), never) is None
    assert following(1, 2).get_earlier_decisions(decided(4), never) is None


def test_the_result_of_a_search_fills_the_gap() -> None:
    recent = following(2)
    recent.cache_earlier_decisions(decided(3), [decided(1)])
    assert recent.get_earlier_decisions(decided(4), never) == [decided(1), decided(3)]


def test_decisions_from_before_the_connection_fill_the_gap() -> None:
    recent = following(4)
    recent.prepend([CommittedRecord(0, 2 * seq, 0, LOG[seq - 1][0].encode(), b"") for seq in (1, 2, 3)])
    assert recent.get_earlier_decisions(decided(4), never) == [decided(1), decided(3)]
    assert recent.get_decision(0, 2) == decided(2)


def test_the_oldest_records_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent_records, "_MAX_BYTES", 2_000)
    recent = following(1)
    assert (recent.get_decision(0, 4), recent.get_decision(0, 5)) == (None, decided(5))
    for name in "abc":
        recent.cache_result(name, name, b"")
    assert [recent.get_cached(name) for name in "abc"] == [None, "b", "c"]

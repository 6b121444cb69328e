"""When `epoch-table` is written, and in which order."""

from __future__ import annotations

from epochfence.engine.table_writing import TABLE_QUIET_S, ChangedCall, Lacks, TableLag, TablePace
from epochfence.log.interface import TABLE_MAX_BEHIND

FEW = Lacks(1, 100)


def behind(*partitions: int) -> TablePace:
    """A pace whose partitions were left out 10 s after the clock began."""
    pace = TablePace()
    pace.committed(set(partitions), 10.0)
    return pace


def test_a_transaction_leaves_the_tables_for_a_while_then_writes_one_of_them() -> None:
    pace = behind(0, 1)
    pace.committed({0, 1, 2}, 10.5)
    assert pace.due({0: FEW, 1: FEW, 2: FEW}, 1, 10.9) == set()
    assert pace.due({0: FEW, 1: FEW, 2: FEW}, 1, 11.1) == {0}
    pace.committed({1, 2}, 11.1)
    assert pace.due({0: FEW, 1: FEW, 2: FEW}, 1, 11.1) == {1}
    assert pace.due({0: FEW, 1: FEW, 2: FEW}, 1, 12.1) == {1}


def test_a_table_that_is_at_a_limit_does_not_wait_for_its_turn() -> None:
    at_limit, near = Lacks(TABLE_MAX_BEHIND, 100), Lacks(TABLE_MAX_BEHIND - 1, 100)
    assert TablePace().due({0: at_limit, 1: FEW, 2: at_limit, 3: near}, 9_000, 10.0) == {0, 2}
    assert TablePace().due({0: FEW, 1: Lacks(1, 1 << 30), 2: Lacks(1, 1 << 30)}, 1, 10.0) == {1, 2}
    assert TablePace().due({}, 1, 10.0) == set()


def test_short_transactions_are_given_short_tables() -> None:
    """A backlog is worked off in long ones; there a call that has changed often is written once."""
    thousand = {0: Lacks(1_000, 100), 1: FEW}
    assert TablePace().due(thousand, 250, 10.0) == {0}
    assert TablePace().due(thousand, 5_000, 10.0) == set()


def test_the_tables_are_written_alone_once_nothing_comes_any_more() -> None:
    assert not TablePace().is_due_alone(99.0)
    pace = behind(3)
    assert not pace.is_due_alone(10.0)
    assert pace.is_due_alone(10.0 + TABLE_QUIET_S)
    pace.committed({3}, 10.2)
    assert not pace.is_due_alone(10.2)
    pace.committed(set(), 10.2)
    assert not pace.is_due_alone(99.0)


def test_the_call_that_was_changed_last_is_written_last() -> None:
    def changes(*call_ids: str) -> list[ChangedCall]:
        return [ChangedCall(call_id, None) for call_id in call_ids]

    lag = TableLag()
    lag.add(changes("a", "b"))
    lag.add(changes("a"))
    assert [change.call_id for change in lag.with_changes([])] == ["b", "a"]
    assert [change.call_id for change in lag.with_changes(changes("b", "c"))] == ["a", "b", "c"]

"""When `epoch-table` is written, and in which order."""

from __future__ import annotations

from epochfence.engine.table_writing import (
    TABLE_IDLE_FLUSH_S,
    ChangedCall,
    TableBacklog,
    TableFlushScheduler,
    TableWriteBuffer,
)
from epochfence.log.interface import TABLE_MAX_LAG

FEW = TableBacklog(1, 100)


def behind(*partitions: int) -> TableFlushScheduler:
    """A pace whose partitions were left out 10 s after the clock began."""
    pace = TableFlushScheduler()
    pace.on_commit(set(partitions), 10.0)
    return pace


def test_a_transaction_leaves_the_tables_for_a_while_then_writes_one_of_them() -> None:
    pace = behind(0, 1)
    pace.on_commit({0, 1, 2}, 10.5)
    assert pace.select_due({0: FEW, 1: FEW, 2: FEW}, 1, 10.9) == set()
    assert pace.select_due({0: FEW, 1: FEW, 2: FEW}, 1, 11.1) == {0}
    pace.on_commit({1, 2}, 11.1)
    assert pace.select_due({0: FEW, 1: FEW, 2: FEW}, 1, 11.1) == {1}
    assert pace.select_due({0: FEW, 1: FEW, 2: FEW}, 1, 12.1) == {1}


def test_a_table_that_is_at_a_limit_does_not_wait_for_its_turn() -> None:
    at_limit, near = TableBacklog(TABLE_MAX_LAG, 100), TableBacklog(TABLE_MAX_LAG - 1, 100)
    assert TableFlushScheduler().select_due({0: at_limit, 1: FEW, 2: at_limit, 3: near}, 9_000, 10.0) == {0, 2}
    assert TableFlushScheduler().select_due(
        {0: FEW, 1: TableBacklog(1, 1 << 30), 2: TableBacklog(1, 1 << 30)}, 1, 10.0
    ) == {1, 2}
    assert TableFlushScheduler().select_due({}, 1, 10.0) == set()


def test_short_transactions_are_given_short_tables() -> None:
    """A backlog is worked off in long ones; there a call that has changed often is written once."""
    thousand = {0: TableBacklog(1_000, 100), 1: FEW}
    assert TableFlushScheduler().select_due(thousand, 250, 10.0) == {0}
    assert TableFlushScheduler().select_due(thousand, 5_000, 10.0) == set()


def test_the_tables_are_written_alone_once_nothing_comes_any_more() -> None:
    assert not TableFlushScheduler().is_idle_flush_due(99.0)
    pace = behind(3)
    assert not pace.is_idle_flush_due(10.0)
    assert pace.is_idle_flush_due(10.0 + TABLE_IDLE_FLUSH_S)
    pace.on_commit({3}, 10.2)
    assert not pace.is_idle_flush_due(10.2)
    pace.on_commit(set(), 10.2)
    assert not pace.is_idle_flush_due(99.0)


def test_the_call_that_was_changed_last_is_written_last() -> None:
    def changes(*call_ids: str) -> list[ChangedCall]:
        return [ChangedCall(call_id, None) for call_id in call_ids]

    lag = TableWriteBuffer()
    lag.add(changes("a", "b"))
    lag.add(changes("a"))
    assert [change.call_id for change in lag.with_changes([])] == ["b", "a"]
    assert [change.call_id for change in lag.with_changes(changes("b", "c"))] == ["a", "b", "c"]

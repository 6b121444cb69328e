"""When `epoch-table` is written, and in which order.

A table may lag behind its decisions, up to a limit in seconds, decisions and bytes. A transaction writes every table
that has reached a limit, and the one that is furthest behind if it is halfway there.
"""

from epochfence.engine.table_writing import (
    TABLE_IDLE_FLUSH_S,
    ChangedCall,
    TableBacklog,
    TableFlushScheduler,
    TableWriteBuffer,
)
from epochfence.log.interface import TABLE_MAX_LAG

HALF_OF_THE_TIME_LIMIT_S = 1.0
SMALL = TableBacklog(decisions=1, bytes=100)
NONE = set()


def test_only_the_oldest_table_is_written_early():
    def select_due(now_s):
        return scheduler.select_due(dict.fromkeys((0, 1), SMALL), transaction_decisions=1, now_s=now_s)

    scheduler = TableFlushScheduler()
    scheduler.on_commit(behind={0}, now_s=0)
    scheduler.on_commit(behind={0, 1}, now_s=0.25)
    assert select_due(HALF_OF_THE_TIME_LIMIT_S - 0.1) == NONE

    both_are_halfway_s = HALF_OF_THE_TIME_LIMIT_S + 0.25
    assert select_due(both_are_halfway_s) == {0}
    scheduler.on_commit(behind={1}, now_s=both_are_halfway_s)
    assert select_due(both_are_halfway_s) == {1}


def test_every_table_at_the_limit_of_decisions_is_written():
    at_limit = TableBacklog(decisions=TABLE_MAX_LAG, bytes=100)
    just_below = TableBacklog(decisions=TABLE_MAX_LAG - 1, bytes=100)
    backlogs = {0: at_limit, 1: SMALL, 2: at_limit, 3: just_below}
    assert TableFlushScheduler().select_due(backlogs, transaction_decisions=TABLE_MAX_LAG, now_s=0) == {0, 2}


def test_every_table_at_the_limit_of_bytes_is_written():
    gigabyte = TableBacklog(decisions=1, bytes=1 << 30)
    backlogs = {0: SMALL, 1: gigabyte, 2: gigabyte}
    assert TableFlushScheduler().select_due(backlogs, transaction_decisions=1, now_s=0) == {1, 2}


def test_a_worker_without_partitions_writes_nothing():
    assert TableFlushScheduler().select_due({}, transaction_decisions=1, now_s=0) == NONE


def test_a_table_may_lag_further_while_transactions_are_long():
    """They are long in a backlog, where a call that changes often is then written once."""
    backlogs = {0: TableBacklog(decisions=1_000, bytes=100), 1: SMALL}
    assert TableFlushScheduler().select_due(backlogs, transaction_decisions=250, now_s=0) == {0}
    assert TableFlushScheduler().select_due(backlogs, transaction_decisions=5_000, now_s=0) == NONE


def test_an_idle_worker_writes_the_tables_that_are_behind():
    scheduler = TableFlushScheduler()
    assert not scheduler.is_idle_flush_due(now_s=99)

    scheduler.on_commit(behind={3}, now_s=0)
    assert not scheduler.is_idle_flush_due(now_s=0)
    assert scheduler.is_idle_flush_due(now_s=TABLE_IDLE_FLUSH_S)

    scheduler.on_commit(behind={3}, now_s=1)  # not idle after all
    assert not scheduler.is_idle_flush_due(now_s=1)

    scheduler.on_commit(behind=NONE, now_s=1)
    assert not scheduler.is_idle_flush_due(now_s=99)


def test_the_call_that_was_changed_last_is_written_last():
    def changes(*call_ids):
        return [ChangedCall(call_id, None) for call_id in call_ids]

    buffer = TableWriteBuffer()
    buffer.add(changes("a", "b"))
    buffer.add(changes("a"))
    assert [change.call_id for change in buffer.with_changes([])] == ["b", "a"]
    assert [change.call_id for change in buffer.with_changes(changes("b", "c"))] == ["a", "b", "c"]

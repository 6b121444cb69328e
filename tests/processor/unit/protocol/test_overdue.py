"""A pending call has time for two attempts and a minute, from when it was opened or reopened."""

from dataclasses import replace

import pytest

from epochfence.protocol.overdue import pending_of_record
from epochfence.protocol.vocabulary import Status
from tests.support.logs.builders import Log, call, timeout

RUNNING = replace(Log(call(timeout_ms=30_000)).record, opened_at_ms=1_000, live_since_ms=1_000)
BEING_UNDONE = replace(Log(call(timeout_ms=30_000), timeout(1)).record, opened_at_ms=1_000, live_since_ms=61_000)


@pytest.mark.parametrize(("record", "is_undo_owed"), [(RUNNING, False), (BEING_UNDONE, True)])
def test_a_dispatch_does_not_restart_the_time(record, is_undo_owed):
    pending = pending_of_record(record)
    assert (pending.is_overdue(121_000), pending.is_overdue(121_001)) == (False, True)
    assert pending.is_undo_owed == is_undo_owed


@pytest.mark.parametrize("changes", [{"status": Status.COMMITTED}, {"live_epoch": BEING_UNDONE.max_epochs + 1}])
def test_a_reopened_call_starts_again(changes):
    record = replace(BEING_UNDONE, **changes)
    assert pending_of_record(record).due_at_ms == 181_000
    assert pending_of_record(record, reopened_at_ms=50_000).due_at_ms == 170_000

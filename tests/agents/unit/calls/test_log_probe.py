"""A fence is not ready while its probe of the log fails, hangs or is overdue."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from epochfence.calls.monitoring import log_probe
from epochfence.clients.connections.interface import LogConnection
from epochfence.errors import AccessError, ClusterError
from epochfence.system.tasks import cancel_and_wait
from tests.support.logs.scripted_calls import (
    HANGS,
    Reply,
    Script,
    about,
    now,
    scenario,
)

AWAY = Reply(error=lambda: ClusterError("away"))


@pytest.fixture(autouse=True)
def permission_check(monkeypatch):
    monkeypatch.setattr(log_probe, "time", SimpleNamespace(monotonic=now))
    monkeypatch.setattr(log_probe, "require_write_access", check := AsyncMock())
    return check


@asynccontextmanager
async def probing(*replies, connection=None):
    reads = Script()
    reads.replies = list(replies)
    probe = log_probe.LogProbe(connection or Mock(LogConnection), lambda: reads.take().play())
    task = asyncio.create_task(probe.run())
    try:
        yield probe
    finally:
        await cancel_and_wait([task])


async def has_problem_at(probe, seconds):
    await asyncio.sleep(seconds - now())
    return probe.problem is not None


@scenario
async def test_a_failure_lasts_until_the_next_probe(fleet):
    async with probing(AWAY) as probe:
        assert [await has_problem_at(probe, at) for at in (1.9, 2.1, 3.9, 4.1)] == [False, True, True, False]


@scenario
async def test_an_answer_after_four_seconds_is_a_failure_and_counts_from_its_request(fleet):
    async with probing(Reply(4.2)) as probe:
        assert [await has_problem_at(probe, at) for at in (5.9, 6.1, 8.1)] == [False, True, True]
        assert probe.age_s == about(6.1)
        assert not await has_problem_at(probe, 8.3)


@scenario
async def test_a_readable_log_needs_a_permission_and_a_processor_too(fleet, permission_check):
    connection = Mock(LogConnection)
    permission_check.side_effect = [AccessError("no permission"), None]
    connection.require_progress.side_effect = ClusterError("no processor")
    async with probing(connection=connection) as probe:
        for problem in ("no permission", "no processor"):
            await asyncio.sleep(2.1)
            assert probe.problem == problem


@scenario
async def test_a_stopped_probe_leaves_no_task_and_no_failure_and_is_stale_after_ten_seconds(fleet):
    tasks = asyncio.all_tasks()
    async with probing(HANGS) as probe:
        assert await has_problem_at(probe, 7)
    probe.close()
    assert asyncio.all_tasks() == tasks
    assert [await has_problem_at(probe, at) for at in (9.9, 10.1)] == [False, True]

"""The readers of a person on call, on a real broker: the same answers as on a file."""

import asyncio

import pytest

from epochfence.audit import escalated_calls, live_sources, open_cluster
from epochfence.audit.escalated_calls import EscalatedCalls
from epochfence.audit.search import find_calls
from epochfence.audit.summaries import read_conversation
from epochfence.audit.time_ranges import ALL_TIME
from epochfence.clients import connect
from epochfence.log.interface import LogReplacedError
from epochfence.settings import load_settings
from epochfence.system.clock import wall_clock_ms
from tests.support.logs import builders
from tests.support.logs import staged_incident as shop
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = pytest.mark.integration


def test_an_order_is_found_and_the_waiting_calls_follow_the_log(fenced):
    async def over_kafka(scene, *arguments):
        async with connect(fenced.settings) as connection:
            await scene(connection, *arguments)

    def waiting_ids():
        waiting.refresh()
        return {story.call_id for story in waiting.summaries}

    asyncio.run(over_kafka(shop.stage))
    archive = open_cluster(fenced.settings)
    assert {story.call_id for story in find_calls(archive, "4711").summaries} == {shop.RESERVE, shop.CHARGE, shop.KEYED}
    assert len(read_conversation(archive, shop.CONVERSATION, ALL_TIME)) == 5
    waiting = EscalatedCalls(archive)
    until(lambda: waiting_ids() == shop.NEEDING_A_PERSON, "the calls of the start")
    asyncio.run(over_kafka(shop.give_up_a_charge, "new"))
    until(lambda: "new" in waiting_ids(), "the new call")


def test_an_overdue_undo_is_found_from_a_snapshot_and_new_topics_are_noticed(cluster, prefix, tmp_path, monkeypatch):
    with Sandbox(cluster, prefix, tmp_path, partitions=1).apply() as sandbox:
        processor = sandbox.processor()
        processor.start()
        for count, event in enumerate((builders.call(occurred_at_ms=wall_clock_ms()), builders.timeout(1)), 1):
            sandbox.send(event)
            sandbox.wait_decided(count, processor)
        log = open_cluster(load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=prefix))

        def has_snapshot():
            decided = sandbox.decided()
            sandbox.send_nothing(700)
            sandbox.wait_decided(decided + 700, processor)
            snapshot = escalated_calls.read_snapshot_escalations(log, 0)
            return snapshot is not None and snapshot.decisions

        until(has_snapshot, "a snapshot has the call", 120)
        processor.stop()
        monkeypatch.delattr(escalated_calls, "read_unfinished_calls")
        calls = EscalatedCalls(log)
        calls.refresh()
        due_at_ms = calls.pending["7"].due_at_ms
        assert not calls.read_overdue(due_at_ms)
        (overdue,) = calls.read_overdue(due_at_ms + 1)
        assert (overdue.state, overdue.due_at_ms) == ("being undone", overdue.opened_at_ms + 62_000)
        monkeypatch.setattr(live_sources, "_TOPIC_CHECK_INTERVAL_S", 0.0)
        sandbox.delete("decisions")
        sandbox.apply()
        with pytest.raises(LogReplacedError, match="created again"):
            calls.refresh()

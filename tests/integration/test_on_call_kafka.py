"""The readers of a person on call, on a real broker: the same answers as on a file."""

import asyncio

import pytest

from epochfence.audit import open_cluster
from epochfence.audit.escalated_calls import EscalatedCalls
from epochfence.audit.search import find_calls
from epochfence.audit.summaries import read_conversation
from epochfence.audit.time_ranges import ALL_TIME
from epochfence.clients import connect
from tests.support.logs import staged_incident as shop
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

"""The benchmark's chats still run, and a turn keeps its number of round trips.

They run in a new process, because a fence covers all fenced functions of its program.
"""

import json
import subprocess
import sys

from bench.harness.processes import ROOT, json_from

ROUND_TRIPS = """
import asyncio, sys
from bench.turns.chats import LoopChat, fenced_book
from bench.turns.counts import round_trips
from epochfence.agents import Fence

async def main():
    async with Fence.open([fenced_book], connection=sys.argv[1], tenant=None) as fence:
        print([await round_trips(LoopChat(fence), calls) for calls in (0, 1)])

asyncio.run(main())
"""


def test_the_round_trips_of_a_turn(tmp_path):
    printed = subprocess.check_output([sys.executable, "-c", ROUND_TRIPS, f"file:{tmp_path}/log"], cwd=ROOT)
    assert json.loads(printed) == [2, 6]


def test_each_chat_passes_its_own_checks(tmp_path):
    parameters = {"connection": {"log": f"file:{tmp_path}/log"}, "chats": 1, "earlier_calls": 2}
    measured = json_from("bench.turns.timed_chats", json.dumps(parameters))
    assert [len(with_call) for _, with_call in measured["took_s"].values()] == [5] * 5
    assert [len(variants) for variants in measured["cpu_s"].values()] == [2, 2]

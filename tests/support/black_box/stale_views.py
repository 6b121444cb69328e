"""An operator and a superseded run. Both act on a view that has grown stale, and must touch nothing outside of it."""

import asyncio
import random
from contextlib import suppress
from types import SimpleNamespace
from unittest import mock

from epochfence.agents import SupersededError
from epochfence.agents.loop import ToolLoop
from epochfence.agents.take_back import take_back_tool
from epochfence.audit.time_ranges import TimeRange
from epochfence.cli import _resolve_many
from epochfence.clients.operator import Operator
from epochfence.operations.call_selection import CallFilter
from tests.support.black_box.hardships import OUTAGE_S


class _SlowOperator(Operator):
    async def standing(self, **options):
        calls = await super().standing(**options)
        while not calls and asyncio.get_running_loop().time() < OUTAGE_S / 2:
            await asyncio.sleep(2)
            calls = await super().standing(**options)
        await asyncio.sleep(OUTAGE_S / 2)  # the outage goes on between the command's reads
        return calls


async def resolve_in_bulk(seed, cluster, on_call, report_fault):
    """Select as `epochfence resolve` does. The operator looks into the listed calls, and into no other."""
    await asyncio.sleep(random.Random(f"review {seed}").uniform(0, 20))
    request = SimpleNamespace(bootstrap_servers=None, prefix=None)
    everything = CallFilter(None, TimeRange(None, None), None)
    async with cluster.connect() as connection:
        operator = Operator(connection, "on call")
        with mock.patch.object(_resolve_many, "open_live_log", return_value=cluster):
            dry_run = await _resolve_many._fetch_selection(
                _SlowOperator(connection, "on call"), request, everything, None
            )
            applied = await _resolve_many._fetch_selection(operator, request, everything, dry_run.token)
        listed = {call.record.call_id for call in dry_run.calls}
        for call_id in (call.record.call_id for call in applied.calls):
            if call_id not in listed:
                report_fault("selected, but not reviewed", call_id)
            elif call_id in on_call.open_calls():
                await on_call.resolve(call_id)
    await on_call.follow_up()


async def begin_exclusive_run(conversation, turn, replica):
    tools = [*replica.tools, take_back_tool(replica.fence)]
    messages = [{"role": "user", "content": turn}]
    run = ToolLoop(replica.fence, conversation, messages, tools, turn=turn, after=None, exclusive=True)
    await run.restore()
    return run


async def go_on(run, job, tool, *, takes_back_first):
    """Make a new call, and take earlier ones back. Nobody reads what a superseded run is told."""
    calls = [(f"tool{tool}", {"job": job}), *(("take_back", {"number": number}) for number in (1, 2, 3))]
    for number, (name, arguments) in enumerate(reversed(calls) if takes_back_first else calls):
        with suppress(SupersededError):
            await run.call(name, arguments, response_id=f"stale {number}", tool_call_id="a")

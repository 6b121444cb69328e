"""Another operator resolves a call between an operator's question about its state and the request that follows."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest

from epochfence.cli._resolve_many import build_resolver
from epochfence.clients.operator import Operator
from epochfence.operations.resolving import ResolveAction
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories import State, state_after
from epochfence.stories.call_view import CallView
from epochfence.testing import MemoryCluster, run
from tests.support.contract.operator import charged_late, escalated
from tests.support.contract.planner import answer_ok, decisions_of, planning


async def reported(connection, planner):
    return await charged_late(connection, planner, "charge", max_epochs=2)


async def bring_into(state, connection, call_id):
    other = Operator(connection, "the faster one")
    if state is State.NEEDS_A_PERSON:
        (fence,) = [one.decision async for one in other.compensate_again(call_id)]
        await answer_ok(connection, fence, Outcome.FAILED)
    else:
        async for _ in (other.keep if state is State.KEPT else other.no_effect)(call_id):
            pass
    await decisions_of(connection, call_id, lambda found: state_after(found[-1]) is state)


@asynccontextmanager
async def overtaken(stage, state):
    """Gives an operator's connection, a call and the log. Its first request is held until the call has the state."""
    cluster, sent = MemoryCluster(), []
    async with cluster.connect() as fast, cluster.connect() as slow, planning(fast) as planner:
        call_id = (await stage(fast, planner)).call_id
        append = slow.append

        async def append_late(event):
            is_question = event.incarnation == -1
            if not is_question and not sent:
                sent.append(event)
                await bring_into(state, fast, call_id)
            return await append(event)

        with patch.object(slow, "append", append_late):
            yield slow, call_id, fast


@pytest.mark.parametrize("stage", [reported, escalated])
@pytest.mark.parametrize("state", [State.UNDONE, State.KEPT, State.NEEDS_A_PERSON])
def test_a_retry_of_the_undo_reports_the_state_at_once(stage, state):
    async def scene():
        async with overtaken(stage, state) as (slow, call_id, _), asyncio.timeout(5):
            (resolved,) = [one async for one in Operator(slow, "the slower one").compensate_all_again([call_id])]
        assert state_after(resolved.newest.decision) is state

    run(scene())


@pytest.mark.parametrize("stage", [reported, escalated])
@pytest.mark.parametrize("state", [State.UNDONE, State.KEPT])
@pytest.mark.parametrize("resolution", [ResolveAction.NO_EFFECT, ResolveAction.KEEP])
def test_closing_by_hand_agrees_with_the_timeline(stage, state, resolution):
    async def scene():
        async with overtaken(stage, state) as (slow, call_id, log):
            shown = []
            last = await build_resolver(slow, resolution, "", shown.append).resolve(call_id)
            decisions = await decisions_of(log, call_id, lambda found: all(one.decision in found for one in shown))
        assert resolution.is_fulfilled_by(last) == (CallView.of(call_id, decisions).state is resolution.final_state)
        assert state_after(last) is state

    run(scene())

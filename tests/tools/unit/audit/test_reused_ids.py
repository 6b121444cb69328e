"""An id expires and is used again. The audit and `outcomes` tell its calls apart."""

import asyncio
from collections import Counter
from contextlib import suppress
from itertools import product

import pytest

from epochfence.agents import Fence, NotDone, fenced
from epochfence.audit.outcome_counts import CallIndex
from epochfence.audit.search import find_calls
from epochfence.audit.summaries import fetch_input_events, read_conversation, read_summaries
from epochfence.audit.time_ranges import ALL_TIME
from epochfence.operations.publishing.choice import NoRecord
from epochfence.operations.publishing.store import OutcomeStore
from epochfence.stories import State
from epochfence.wire.call_names import to_undo_id
from tests.support.logs.builders import Log, timeout
from tests.support.logs.shop import scene

pytestmark = pytest.mark.usefixtures("reruns_of_0_9_0")

RETENTION_MS = 60_000
STATES = {"done": State.DONE, "refused": State.FAILED, "late": State.UNDONE, "rolled back": State.UNDONE}
ENDINGS = [*product(STATES, repeat=2), ("done", "refused", "rolled back"), ("rolled back", "done", "rolled back")]


class RefusedError(Exception):
    pass


async def repeat_a_step(shop, endings, hours=0.05):
    """Returns the id that all its calls have."""

    async def cancel(undo):
        pass

    @fenced(undo=cancel, no_effect=RefusedError, timeout=1, settle=1, deferred=True)
    async def order() -> str:
        if ending == "refused":
            raise RefusedError
        await asyncio.sleep(2 if ending == "late" else 0.1)
        return "ordered"

    for ending in endings:
        async with Fence.open([order], connection=shop.cluster.connect(), tenant=None) as fence:
            with fence.step("trip", step=1, tool_call_id="a"), suppress(RefusedError, NotDone):
                await order()
            (call,) = await fence.calls_of("trip")
            if ending == "rolled back":
                await fence.undo(call.call_id)
        await shop.pass_hours(hours)
    return call.call_id


@pytest.mark.parametrize("endings", ENDINGS, ids=", ".join)
@scene(retention_ms=RETENTION_MS)
async def test_the_audit_gives_each_call_its_own_outcome(shop, endings):
    call_id = await repeat_a_step(shop, endings)
    expected = [STATES[ending] for ending in endings]
    assert [story.state for story in read_summaries(shop.cluster, [call_id])] == expected
    assert [story.state for story in find_calls(shop.cluster, "order").summaries] == expected
    with CallIndex() as overview:
        for committed in shop.cluster.decisions():
            overview.add(committed.decision)
        assert overview.count_by_tool()["order"] == Counter(expected)


@pytest.mark.parametrize("endings", ENDINGS, ids=", ".join)
@scene(retention_ms=RETENTION_MS)
async def test_the_record_of_an_id_is_its_newest_call_whose_effect_stands(shop, tmp_path, endings):
    call_id = await repeat_a_step(shop, endings)
    decisions = [one.decision for one in shop.cluster.decisions() if one.decision.status is not None]
    decided = [next(fetch_input_events(shop.cluster, one.input.partition, [one])) for one in decisions]
    incarnations = sorted({one.incarnation for one in decisions if one.call_id == call_id})
    chosen = max((at for at, ending in enumerate(endings) if ending == "done"), default=-1)
    undos_first = sorted(decided, key=lambda pair: pair[0].call_id == call_id)
    undos_last = sorted(decided, key=lambda pair: pair[0].call_id != call_id)
    for name, batches in enumerate([[decided], [[one] for one in undos_first], [[one] for one in undos_last]]):
        records = []
        for batch in batches:  # each after a restart
            with OutcomeStore(tmp_path / str(name), "topics", stores_results=False) as store:
                store.apply_decisions(batch, {})
                due = store.load_due(100)
                store.mark_published(due)
            records += [record for record in [due.get(call_id)] if record not in (None, NoRecord.NOT_ENDED)]
        assert (records[-1].incarnation, records[-1].state) == (incarnations[chosen], STATES[endings[chosen]])
        if endings[0] == "done":
            assert {record.state for record in records} == {State.DONE}


@scene(retention_ms=RETENTION_MS)
async def test_an_undo_in_the_range_brings_only_its_own_success(shop):
    call_id = await repeat_a_step(shop, ["rolled back", "rolled back"], hours=1)
    second = read_summaries(shop.cluster, [call_id])[-1]
    (story,) = read_summaries(shop.cluster, [to_undo_id(call_id)], second.began_ms)
    assert (story.incarnation, story.state) == (second.incarnation, State.UNDONE)


@scene(retention_ms=RETENTION_MS)
async def test_a_conversation_lacks_the_call_that_another_has_made_with_its_expired_key(shop, monkeypatch):
    for name in ("RETENTION_MS", "MAX_KEEP_MS"):  # as after ten years
        monkeypatch.setattr(f"epochfence.calls.keys.used_keys.{name}", 0)
    fence, add = await shop.replica(key=lambda args: args["row"])
    for name in ("monday", "friday"):
        await shop.ask(fence, add, "a", conversation=name)
        await shop.pass_hours(0.05)
    for name in ("monday", "friday"):
        assert [story.conversation for story in read_conversation(shop.cluster, name, ALL_TIME)] == [name]


@pytest.mark.parametrize("is_written_between", [True, False])
def test_two_cancelled_calls_with_one_id_count_twice(is_written_between):
    with CallIndex() as overview:
        for _ in range(2):
            overview.add(Log().say(timeout(1)))
            if is_written_between:
                overview.count_by_tool()
        assert overview.count_by_tool()[""] == {State.FAILED: 2}

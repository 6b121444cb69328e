"""What a person at a call that waits for one sees, whatever the log is. As in tests/support/contract/planner.py."""

import asyncio
from collections.abc import Collection
from typing import Any

import pytest

from epochfence.clients.call_ids import mint
from epochfence.clients.connections.interface import Connection
from epochfence.clients.operator import (
    NothingToResolveError,
    Operator,
    Resolved,
    _is_escalated_or_unsettled,
    has_restarted_undo,
)
from epochfence.clients.outcomes import Committed, Compensated, Escalated, Permit
from epochfence.clients.planner import Planner, Terms
from epochfence.clients.round_trip import NoSuchCallError
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Action, Cause, Orphans, Outcome, Verdict
from tests.support.contract.planner import LONG_MS, Scenario, answer_ok, decisions_of, planning


async def escalated(connection: Connection, planner: Planner) -> Permit:
    """A call whose only compensation has failed."""
    permit = await planner.open("reserve", timeout_ms=LONG_MS, terms=Terms(max_epochs=2))
    assert isinstance(permit, Permit)
    await planner.timeout(permit)
    decisions = await decisions_of(connection, permit.call_id, lambda found: len(found) == 2)
    await answer_ok(connection, decisions[-1], Outcome.FAILED)
    assert isinstance(await planner.settled(permit.call_id, LONG_MS), Escalated)
    return permit


async def an_escalated_call_is_compensated_again_whatever_its_budget(connection: Connection) -> None:
    async with planning(connection) as planner:
        permit = await escalated(connection, planner)
        (found,) = [found async for found in Operator(connection, "a person").compensate_again(permit.call_id)]
        assert has_restarted_undo(found.decision)
        assert found.decision.verdict is Verdict.FENCE
        dispatch = found.decision.dispatch
        assert dispatch is not None
        assert (dispatch.action, dispatch.epoch) == (Action.COMPENSATE, 3)
        await answer_ok(connection, found.decision)
        assert await planner.settled(permit.call_id, LONG_MS) == Compensated(permit.call_id, permit.incarnation, 3)


async def a_person_who_has_undone_it_says_so(connection: Connection) -> None:
    async with planning(connection) as planner:
        permit = await escalated(connection, planner)
        (found,) = [found async for found in Operator(connection, "a person").no_effect(permit.call_id)]
        assert not _is_escalated_or_unsettled(found.decision)
        assert found.decision.verdict is Verdict.COMMIT
        assert await planner.resume(permit.call_id) == Compensated(permit.call_id, permit.incarnation, 2)


async def an_unsettled_call_whose_epochs_are_used_up_is_settled_in_a_new_epoch(connection: Connection) -> None:
    async with planning(connection) as planner:
        permit = await planner.open("reserve", timeout_ms=LONG_MS, terms=Terms(max_epochs=2))
        assert isinstance(permit, Permit)
        await planner.timeout(permit)
        decisions = await decisions_of(connection, permit.call_id, lambda found: len(found) == 2)
        await answer_ok(connection, decisions[-1])
        await planner.settled(permit.call_id, LONG_MS)
        late = await planner.complete(permit, b"late")
        assert late == Compensated(permit.call_id, permit.incarnation, 2, unsettled=True)
        found = [found.decision async for found in Operator(connection, "a person").no_effect(permit.call_id)]
        assert [decision.verdict for decision in found] == [Verdict.REJECT, Verdict.FENCE, Verdict.SETTLE]
        assert not _is_escalated_or_unsettled(found[-1])
        assert await planner.resume(permit.call_id) == Compensated(permit.call_id, permit.incarnation, 2)


async def a_call_that_waits_for_nobody_is_left_alone(connection: Connection) -> None:
    async with planning(connection) as planner:
        permit = await planner.open("reserve", timeout_ms=LONG_MS)
        assert isinstance(permit, Permit)
        operator = Operator(connection, "a person")
        for attempt in (operator.no_effect, operator.compensate_again):
            with pytest.raises(NothingToResolveError, match="has nothing to resolve: it is INFLIGHT"):
                await anext(attempt(permit.call_id))
            with pytest.raises(NoSuchCallError):
                await anext(attempt(mint()))
        assert isinstance(await planner.complete(permit, b"yours"), Committed)


async def charged_late(connection: Connection, planner: Planner, tool: str, max_epochs: int = 8) -> Permit:
    """A call whose tool had its effect after the compensator's last word."""
    permit = await planner.open(
        tool, b"9 EUR", timeout_ms=LONG_MS, terms=Terms(orphans=Orphans.REPORT, max_epochs=max_epochs)
    )
    assert isinstance(permit, Permit)
    await planner.timeout(permit)
    decisions = await decisions_of(connection, permit.call_id, lambda found: len(found) == 2)
    await answer_ok(connection, decisions[-1])
    await planner.settled(permit.call_id, LONG_MS)
    assert isinstance(await planner.complete(permit, b"charged"), Compensated)
    return permit


async def listed(operator: Operator, count: int, **chosen: Any) -> set[str]:
    """What the table says may stand, once it is so many calls: it is behind the decisions."""
    async with asyncio.timeout(LONG_MS / 1000):
        while len(found := await operator.standing(**chosen)) != count:
            await asyncio.sleep(0.1)
    return {record.call_id for record in found}


async def all_reported_effects_of_a_tool_are_undone_at_once(connection: Connection) -> None:
    async with planning(connection) as planner:
        tool, unknown, operator = mint(), mint(), Operator(connection, "a person")
        late = {(await charged_late(connection, planner, tool)).call_id for _ in range(3)}
        other = await charged_late(connection, planner, other_tool := mint())
        assert await listed(operator, 1, tool=other_tool) == {other.call_id}
        assert await listed(operator, 3, tool=tool) == late
        assert await operator.standing(tool=tool, until_ms=1) == []
        undo = asyncio.ensure_future(compensator(connection, late))
        resolved = [one async for one in operator.compensate_all_again([*late, unknown])]
        await undo
        assert {one.call_id for one in resolved if one.undone} == late
        (refused,) = [one for one in resolved if not one.undone]
        assert (refused.call_id, refused.newest) == (unknown, None)
        assert "there is no call" in refused.why_not
        assert await listed(operator, 0, tool=tool) == set()
        assert other.call_id in {record.call_id for record in await operator.standing()}


async def compensator(connection: Connection, call_ids: Collection[str]) -> None:
    """Answers OK to the third epoch of these calls."""
    for call_id in call_ids:
        decisions = await decisions_of(connection, call_id, lambda found: found[-1].live_epoch == 3)
        await answer_ok(connection, decisions[-1])


async def calls_that_no_compensator_answers_for_are_told_as_they_stand(connection: Connection) -> None:
    async with planning(connection) as planner:
        late = await charged_late(connection, planner, mint())
        again = Operator(connection, "a person").compensate_all_again([late.call_id], silence_ms=200)
        (resolved,) = [one async for one in again]
        assert resolved.newest is not None
        assert (resolved.undone, resolved.newest.decision.verdict) == (False, Verdict.FENCE)


async def two_people_may_do_it_at_once(connection: Connection) -> None:
    async with planning(connection) as planner:
        late = (await charged_late(connection, planner, mint())).call_id

        async def resolve(name: str) -> list[Resolved]:
            return [one async for one in Operator(connection, name).compensate_all_again([late])]

        def is_their_fence(decision: Decision) -> bool:
            return decision.cause is Cause.OPERATOR and decision.epoch in (2, 3)

        async def answer() -> None:
            """The compensator answers all that it is sent, until one answer is accepted."""
            await decisions_of(connection, late, lambda found: sum(map(is_their_fence, found)) == 2)
            async for batch in connection.read({}):
                for decision in (found.decision for found in batch.decisions if found.decision.call_id == late):
                    if decision.verdict is Verdict.SETTLE:
                        return
                    if decision.dispatch is not None and decision.live_epoch > 2:
                        await answer_ok(connection, decision)

        *both, _ = await asyncio.gather(resolve("one"), resolve("another"), answer())
        assert all(one.undone for told in both for one in told)


async def a_compensator_that_fails_again_leaves_the_call_among_them(connection: Connection) -> None:
    async with planning(connection) as planner:
        tool, operator = mint(), Operator(connection, "a person")
        late = await charged_late(connection, planner, tool, max_epochs=2)

        async def fail() -> None:
            decisions = await decisions_of(connection, late.call_id, lambda found: found[-1].live_epoch == 3)
            await answer_ok(connection, decisions[-1], Outcome.FAILED)

        failing = asyncio.ensure_future(fail())
        (resolved,) = [one async for one in operator.compensate_all_again([late.call_id])]
        await failing
        assert resolved.newest is not None
        assert (resolved.undone, resolved.newest.decision.verdict) == (False, Verdict.ESCALATE)
        assert await listed(operator, 1, tool=tool) == {late.call_id}


async def a_person_who_has_undone_a_reported_effect_says_so(connection: Connection) -> None:
    async with planning(connection) as planner:
        operator, late = Operator(connection, "a person"), await charged_late(connection, planner, tool := mint())
        found = [found.decision async for found in operator.no_effect(late.call_id)]
        assert [decision.verdict for decision in found] == [Verdict.FENCE, Verdict.SETTLE]
        assert not _is_escalated_or_unsettled(found[-1])
        assert await listed(operator, 0, tool=tool) == set()
        for attempt in (operator.no_effect, operator.compensate_again):
            with pytest.raises(NothingToResolveError, match="has nothing to resolve: it is COMMITTED"):
                await anext(attempt(late.call_id))


SCENARIOS: list[Scenario] = [
    all_reported_effects_of_a_tool_are_undone_at_once,
    calls_that_no_compensator_answers_for_are_told_as_they_stand,
    two_people_may_do_it_at_once,
    a_compensator_that_fails_again_leaves_the_call_among_them,
    a_person_who_has_undone_a_reported_effect_says_so,
    an_escalated_call_is_compensated_again_whatever_its_budget,
    a_person_who_has_undone_it_says_so,
    an_unsettled_call_whose_epochs_are_used_up_is_settled_in_a_new_epoch,
    a_call_that_waits_for_nobody_is_left_alone,
]

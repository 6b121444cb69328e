"""What a planner's user sees, whatever the log is: each scenario is run in memory and on a real broker.

A scenario is a coroutine function of a connection. Its deadlines are short, because on a broker they are real.
"""

import asyncio
import inspect
import json
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest

from epochfence.clients.call_ids import for_step, mint
from epochfence.clients.connections.interface import Connection
from epochfence.clients.function_runner import NoEffect, ToolRun
from epochfence.clients.outcomes import Cancelled, Committed, Compensated, Compensating, Escalated, Failed, Permit
from epochfence.clients.planner import Planner, Terms
from epochfence.clients.round_trip import CallConflictError, CallRefusedError, NoSuchCallError, new_id
from epochfence.errors import UsageError
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Compensation, Result
from epochfence.protocol.vocabulary import Action, Outcome, Policy, Reason, Verdict

LONG_MS = 60_000
SHORT_MS = 300
REPLAY_MS = 3_000
"""The epochs of a call share one timeout. The first run must miss it, and the replay must meet it."""

Scenario = Callable[[Connection], Awaitable[None]]


@asynccontextmanager
async def planning(connection: Connection, name: str = "agent") -> AsyncIterator[Planner]:
    """A planner that waits long for decisions: a machine may be slow."""
    async with Planner(connection, name, answer_timeout_ms=LONG_MS) as planner:
        yield planner


async def decisions_of(
    connection: Connection, call_id: str, enough: Callable[[list[Decision]], bool]
) -> list[Decision]:
    """Everything that was decided about a call, once that is enough."""
    found: list[Decision] = []
    async with asyncio.timeout(LONG_MS / 1000):
        async for batch in connection.read({}):
            found += [each.decision for each in batch.decisions if each.decision.call_id == call_id]
            if found and enough(found):
                break
    return found


def released(decisions: list[Decision], action: Action) -> list[tuple[int, int]]:
    return [
        (decision.dispatch.incarnation, decision.dispatch.epoch)
        for decision in decisions
        if decision.dispatch is not None and decision.dispatch.action is action
    ]


async def answer_ok(connection: Connection, decision: Decision, outcome: Outcome = Outcome.OK) -> None:
    """Say that the compensation which this decision releases is done."""
    dispatch = decision.dispatch
    assert dispatch is not None
    assert dispatch.action is Action.COMPENSATE
    event = Compensation(
        new_id(), decision.call_id, dispatch.epoch, dispatch.incarnation, new_id(), outcome, None, "test", 0
    )
    await connection.append(event)


# ---- step by step -------------------------------------------------------------------------------------------------


async def a_call_is_opened_and_completed(connection: Connection) -> None:
    async with planning(connection) as planner:
        permit = await planner.open("reserve", b"seat 12", timeout_ms=LONG_MS)
        assert isinstance(permit, Permit)
        assert permit.epoch == 1
        assert permit.idempotency_key == f"{permit.call_id}@{permit.incarnation}"
        assert permit.opened_here
        loop_s = asyncio.get_running_loop().time()
        assert loop_s < permit.deadline_s <= loop_s + LONG_MS / 1000
        assert await planner.complete(permit, b"yours") == Committed(permit.call_id, permit.incarnation, 1, b"yours")


async def an_answer_that_is_given_twice_is_one_answer(connection: Connection) -> None:
    async with planning(connection) as planner:
        permit = await planner.open("reserve", timeout_ms=LONG_MS)
        assert isinstance(permit, Permit)
        first = await planner.complete(permit, b"yours")
        assert await planner.complete(permit, b"yours") == first
        # Another answer does not change what stands.
        assert await planner.complete(permit, b"not yours") == first
        assert await planner.fail(permit) == first


async def a_failure_without_effect_is_an_end(connection: Connection) -> None:
    async with planning(connection) as planner:
        permit = await planner.open("reserve", timeout_ms=LONG_MS)
        assert isinstance(permit, Permit)
        assert await planner.fail(permit, "sold out") == Failed(permit.call_id, permit.incarnation, 1, b"sold out")


async def an_unknown_outcome_is_never_a_failure(connection: Connection) -> None:
    async with planning(connection) as planner:
        permit = await planner.open("reserve", timeout_ms=LONG_MS)
        assert isinstance(permit, Permit)
        assert await planner.give_up(permit) == Compensating(permit.call_id, permit.incarnation, 2)


async def a_late_success_is_rejected(connection: Connection) -> None:
    async with planning(connection) as planner:
        permit = await planner.open("reserve", timeout_ms=LONG_MS)
        assert isinstance(permit, Permit)
        fenced = await planner.timeout(permit)
        assert fenced == Compensating(permit.call_id, permit.incarnation, 2)
        # An orphan: by default it is compensated again, under the next epoch.
        assert await planner.complete(permit, b"yours") == Compensating(permit.call_id, permit.incarnation, 3)
        decisions = await decisions_of(connection, permit.call_id, lambda found: len(found) == 3)
        assert [(d.verdict, d.reason) for d in decisions] == [
            (Verdict.OPEN, Reason.NONE),
            (Verdict.FENCE, Reason.NONE),
            (Verdict.REJECT, Reason.STALE_EPOCH),
        ]
        assert decisions[-1].orphaned_effect
        await answer_ok(connection, decisions[-1])
        assert await planner.settled(permit.call_id, LONG_MS) == Compensated(permit.call_id, permit.incarnation, 3)


async def a_timeout_after_the_commit_gives_what_was_committed(connection: Connection) -> None:
    async with planning(connection) as planner:
        permit = await planner.open("reserve", timeout_ms=LONG_MS)
        assert isinstance(permit, Permit)
        committed = await planner.complete(permit, b"yours")
        assert await planner.timeout(permit) == committed


async def a_cancelled_call_never_opens(connection: Connection) -> None:
    async with planning(connection) as planner:
        call_id = mint()
        assert await planner.cancel(call_id) == Cancelled(call_id)
        assert await planner.open("reserve", call_id=call_id) == Cancelled(call_id)
        assert await planner.resume(call_id) == Cancelled(call_id)


async def cancelling_an_open_call_compensates_it(connection: Connection) -> None:
    async with planning(connection) as planner:
        permit = await planner.open("reserve", timeout_ms=LONG_MS)
        assert isinstance(permit, Permit)
        assert await planner.cancel(permit.call_id) == Compensating(permit.call_id, permit.incarnation, 2)


async def a_cancelled_call_is_not_replayed(connection: Connection) -> None:
    terms = Terms(policy=Policy.REPLAY)
    async with planning(connection) as planner:
        permit = await planner.open("reserve", idempotency_key=mint(), timeout_ms=LONG_MS, terms=terms)
        assert isinstance(permit, Permit)
        assert await planner.cancel(permit.call_id) == Compensating(permit.call_id, permit.incarnation, 2)


# ---- asking again -------------------------------------------------------------------------------------------------


async def who_repeats_a_step_gets_the_standing_answer(connection: Connection) -> None:
    call_id = for_step(mint(), 3, "call_1")
    async with planning(connection) as planner:
        first = await planner.open("reserve", b"seat 12", call_id=call_id, timeout_ms=LONG_MS)
        assert isinstance(first, Permit)
        again = await planner.open("reserve", b"seat 12", call_id=call_id, timeout_ms=LONG_MS)
        assert isinstance(again, Permit)
        assert (again.token, again.idempotency_key) == (first.token, first.idempotency_key)
        assert not again.opened_here
        committed = await planner.complete(again, b"yours")
        # The payload is found by its seq: no decision that is read here carries it.
        assert await planner.open("reserve", b"seat 12", call_id=call_id, timeout_ms=LONG_MS) == committed
        assert await planner.resume(call_id) == committed


async def another_call_under_the_same_id_is_a_conflict(connection: Connection) -> None:
    call_id = mint()
    async with planning(connection) as planner:
        await planner.open("reserve", b"seat 12", call_id=call_id, timeout_ms=LONG_MS)
        with pytest.raises(CallConflictError, match="another tool, other arguments") as conflict:
            await planner.open("reserve", b"seat 13", call_id=call_id, timeout_ms=LONG_MS)
        open_call = conflict.value.standing
        assert isinstance(open_call, Permit)
        committed = await planner.complete(open_call, "yours")
        with pytest.raises(CallConflictError) as conflict:
            await planner.open("reserve", b"seat 13", call_id=call_id, timeout_ms=LONG_MS)
        assert conflict.value.standing == committed


async def an_open_call_is_resumed_by_its_id_alone(connection: Connection) -> None:
    async with planning(connection) as planner:
        permit = await planner.open("reserve", b"seat 12", idempotency_key="key", timeout_ms=LONG_MS)
        assert isinstance(permit, Permit)
    async with planning(connection, "agent after its crash") as planner:
        resumed = await planner.resume(permit.call_id)
        assert isinstance(resumed, Permit)
        assert (resumed.token, resumed.idempotency_key, resumed.timeout_ms) == (permit.token, "key", LONG_MS)
        assert isinstance(await planner.complete(resumed, b"yours"), Committed)


async def a_call_that_never_was_cannot_be_resumed(connection: Connection) -> None:
    async with planning(connection) as planner:
        with pytest.raises(NoSuchCallError, match="never opened, or it has expired"):
            await planner.resume(mint())


async def asking_where_a_call_stands_changes_nothing(connection: Connection) -> None:
    async with planning(connection) as planner:
        permit = await planner.open("reserve", timeout_ms=LONG_MS)
        assert isinstance(permit, Permit)
        await planner.resume(permit.call_id)
        committed = await planner.complete(permit, b"yours")
        assert isinstance(committed, Committed)
        assert not committed.unsettled
        assert await planner.resume(permit.call_id) == committed


async def what_is_not_admitted_is_refused_with_its_reason(connection: Connection) -> None:
    async with planning(connection) as planner:
        with pytest.raises(UsageError, match="timeout_ms is 0: it must be"):
            await planner.open("reserve", timeout_ms=0)
        with pytest.raises(UsageError, match="max_epochs is 1: it must be"):
            await planner.open("reserve", terms=Terms(max_epochs=1))
        with pytest.raises(UsageError, match="needs an idempotency_key"):
            await planner.open("reserve", terms=Terms(policy=Policy.REPLAY))
        with pytest.raises(UsageError, match="pass the tool's name"):
            await planner.run(lambda run: b"")
        with pytest.raises(CallRefusedError, match=r"out of range.*: call_id has 257 bytes") as refused:
            await planner.open("reserve", call_id="x" * 257)
        assert refused.value.reason is Reason.MALFORMED
        with pytest.raises(CallRefusedError, match=r"out of range.*: the value of a label has 257 bytes") as refused:
            await planner.open("reserve", labels={"order": "x" * 257})
        assert refused.value.reason is Reason.MALFORMED
        with pytest.raises(CallRefusedError, match="max_body_bytes") as refused:
            await planner.open("reserve", b"x" * 300_000)
        assert refused.value.reason is Reason.OVERSIZED


# ---- all at once --------------------------------------------------------------------------------------------------


async def a_tool_in_time_commits(connection: Connection) -> None:
    seen: list[ToolRun] = []

    async def reserve(run: ToolRun) -> str:
        seen.append(run)
        return "yours"

    async with planning(connection) as planner:
        outcome = await planner.run(reserve, b"seat 12", timeout_ms=LONG_MS)
        assert isinstance(outcome, Committed)
        assert outcome.payload == b"yours"
        (run,) = seen
        assert (run.call_id, run.tool, run.arguments, run.attempt) == (outcome.call_id, "reserve", b"seat 12", 1)
        assert run.token == (outcome.incarnation, 1)
        assert run.idempotency_key == f"{outcome.call_id}@{outcome.incarnation}"


async def a_plain_function_runs_in_a_thread(connection: Connection) -> None:
    def reserve(run: ToolRun) -> bytes:
        return b"yours"

    async with planning(connection) as planner:
        outcome = await planner.run(reserve, timeout_ms=LONG_MS)
        assert isinstance(outcome, Committed)


async def a_tool_that_outlives_its_deadline_is_fenced_and_its_late_answer_is_on_record(connection: Connection) -> None:
    go_on = asyncio.Event()

    async def slow(run: ToolRun) -> bytes:
        await go_on.wait()
        return b"late"

    async with planning(connection) as planner:
        outcome = await planner.run(slow, timeout_ms=SHORT_MS)
        assert isinstance(outcome, Compensating)
        assert outcome.epoch == 2
        go_on.set()
        decisions = await decisions_of(connection, outcome.call_id, lambda found: len(found) == 3)
        assert (decisions[2].verdict, decisions[2].reason) == (Verdict.REJECT, Reason.STALE_EPOCH)
        assert decisions[2].orphaned_effect


async def a_tool_that_says_no_effect_fails_and_any_other_error_is_unknown(connection: Connection) -> None:
    async def sold_out(run: ToolRun) -> bytes:
        raise NoEffect("sold out")

    async def broken(run: ToolRun) -> bytes:
        raise OSError("the connection broke after the request was sent")

    async with planning(connection) as planner:
        failed = await planner.run(sold_out, timeout_ms=LONG_MS)
        assert isinstance(failed, Failed)
        assert failed.payload == b"sold out"
        assert isinstance(await planner.run(broken, timeout_ms=LONG_MS), Compensating)


async def a_payload_that_is_too_large_is_an_unknown_outcome(connection: Connection) -> None:
    async def verbose(run: ToolRun) -> bytes:
        return b"x" * 300_000

    async with planning(connection) as planner:
        outcome = await planner.run(verbose, timeout_ms=LONG_MS)
        assert isinstance(outcome, Compensating)
        assert outcome.reason == "size"


async def arguments_and_answers_are_json_and_the_same_for_who_asks_again(connection: Connection) -> None:
    async def reserve(run: ToolRun) -> dict[str, Any]:
        return {"to": "you", "seat": json.loads(run.arguments or b"")["seat"]}

    call_id = mint()
    async with planning(connection) as planner:
        first = await planner.run(reserve, {"seat": 12, "row": "C"}, call_id=call_id, timeout_ms=LONG_MS)
        assert isinstance(first, Committed)
        assert first.payload == b'{"seat":12,"to":"you"}'
    async with planning(connection) as planner:
        again = await planner.run(reserve, {"row": "C", "seat": 12}, call_id=call_id, timeout_ms=LONG_MS)
        assert again == first


async def an_outcome_says_why_the_call_was_given_up_also_when_it_is_resumed(connection: Connection) -> None:
    async def broken(run: ToolRun) -> None:
        raise OSError("the connection broke after the request was sent")

    async def slow(run: ToolRun) -> None:
        await asyncio.Event().wait()

    planner = Planner(connection, "agent", answer_timeout_ms=LONG_MS)
    given_up = {
        "error: OSError": await planner.run(broken, timeout_ms=LONG_MS),
        "deadline": await planner.run(slow, timeout_ms=SHORT_MS),
    }
    permit = await planner.open("reserve", timeout_ms=LONG_MS)
    given_up["cancelled"] = await planner.cancel(permit.call_id)
    for reason, outcome in given_up.items():
        assert isinstance(outcome, Compensating)
        assert outcome.reason == reason
        resumed = await planner.resume(outcome.call_id)
        assert isinstance(resumed, Compensating)
        assert resumed.reason == reason
        decisions = await decisions_of(connection, outcome.call_id, lambda found: len(found) >= 2)
        await answer_ok(connection, decisions[1])
        settled = await planner.settled(outcome.call_id, LONG_MS)
        assert isinstance(settled, Compensated)
        assert settled.reason == reason
    await planner.close(grace_ms=0)


async def a_request_that_is_cancelled_while_its_call_opens_is_made_again(connection: Connection) -> None:
    """After ever longer times: before the call is in the log, before it is open, and while its tool runs."""
    starts: Counter[str] = Counter()

    async def reserve(run: ToolRun) -> str:
        starts[run.call_id] += 1
        await asyncio.sleep(0.02)
        return "yours"

    async def asked(planner: Planner, after_s: float) -> None:
        call_id = mint()
        with suppress(TimeoutError):
            async with asyncio.timeout(after_s):
                await planner.run(reserve, call_id=call_id, timeout_ms=LONG_MS)
        assert isinstance(await planner.run(reserve, call_id=call_id, timeout_ms=LONG_MS), Committed)

    async with planning(connection) as planner:
        await asyncio.gather(*(asked(planner, 0.003 * number) for number in range(20)))
    assert set(starts.values()) == {1}
    assert len(starts) == 20


async def a_replay_runs_under_the_next_token_with_the_same_key(connection: Connection) -> None:
    seen: list[ToolRun] = []

    async def slow_once(run: ToolRun) -> bytes:
        seen.append(run)
        if run.attempt == 1:
            await asyncio.Event().wait()
        return b"yours"

    planner = Planner(connection, "agent", answer_timeout_ms=LONG_MS)
    outcome = await planner.run(
        slow_once, idempotency_key=mint(), timeout_ms=REPLAY_MS, terms=Terms(policy=Policy.REPLAY)
    )
    await planner.close(grace_ms=0)
    assert isinstance(outcome, Committed)
    assert outcome.epoch == 2
    assert [(run.token.epoch, run.attempt) for run in seen] == [(1, 1), (2, 2)]
    assert seen[0].idempotency_key == seen[1].idempotency_key
    assert seen[0].execution_id != seen[1].execution_id


async def a_replay_is_run_by_whose_fence_raised_it_and_nobody_else(connection: Connection) -> None:
    call_id, key, attempts = mint(), mint(), []

    async def slow_once(run: ToolRun) -> bytes:
        attempts.append(run.attempt)
        if run.attempt == 1:
            await asyncio.Event().wait()
        return b"yours"

    async def asked(planner: Planner) -> Committed:
        outcome = await planner.run(
            slow_once, call_id=call_id, idempotency_key=key, timeout_ms=REPLAY_MS, terms=Terms(policy=Policy.REPLAY)
        )
        assert isinstance(outcome, Committed)
        return outcome

    planners = [Planner(connection, "agent", answer_timeout_ms=LONG_MS) for _ in range(2)]
    outcomes = await asyncio.gather(*map(asked, planners))
    assert [(outcome.epoch, outcome.payload) for outcome in outcomes] == [(2, b"yours")] * 2
    assert attempts == [1, 2]
    for planner in planners:
        await planner.close(grace_ms=0)


async def a_call_that_stands_open_is_not_run_a_second_time(connection: Connection) -> None:
    call_id, starts = mint(), 0

    async def slow(run: ToolRun) -> bytes:
        nonlocal starts
        starts += 1
        await asyncio.Event().wait()
        return b""

    async def asked_twice(planner: Planner) -> Compensating:
        outcome = await planner.run(slow, call_id=call_id, timeout_ms=SHORT_MS)
        assert isinstance(outcome, Compensating)
        return outcome

    one, other = Planner(connection, "agent"), Planner(connection, "agent")
    outcomes = await asyncio.gather(asked_twice(one), asked_twice(other))
    assert starts == 1
    assert len({(outcome.incarnation, outcome.epoch) for outcome in outcomes}) == 1
    await one.close(grace_ms=0)
    await other.close(grace_ms=0)


async def cancelling_the_wait_leaves_the_call_resumable(connection: Connection) -> None:
    running, go_on = asyncio.Event(), asyncio.Event()
    call_id = mint()

    async def slow(run: ToolRun) -> bytes:
        running.set()
        await go_on.wait()
        return b"yours"

    async with planning(connection) as planner:
        task = asyncio.ensure_future(planner.run(slow, call_id=call_id, timeout_ms=LONG_MS))
        await running.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        permit = await planner.resume(call_id)
        assert isinstance(permit, Permit)
        go_on.set()
        outcome = await planner.wait(permit)
        assert isinstance(outcome, Committed)
        assert outcome.payload == b"yours"


async def epochs_that_are_used_up_are_escalated(connection: Connection) -> None:
    async with planning(connection) as planner:
        permit = await planner.open("reserve", timeout_ms=LONG_MS, terms=Terms(max_epochs=2))
        assert isinstance(permit, Permit)
        assert await planner.timeout(permit) == Compensating(permit.call_id, permit.incarnation, 2)
        decisions = await decisions_of(connection, permit.call_id, lambda found: len(found) == 2)
        await answer_ok(connection, decisions[-1], Outcome.FAILED)
        escalated = Escalated(permit.call_id, permit.incarnation, 2)
        assert await planner.settled(permit.call_id, LONG_MS) == escalated


async def a_forged_answer_of_another_life_commits_nothing(connection: Connection) -> None:
    async with planning(connection) as planner:
        permit = await planner.open("reserve", timeout_ms=LONG_MS)
        assert isinstance(permit, Permit)
        await connection.append(
            Result(new_id(), permit.call_id, 1, permit.incarnation + 1, new_id(), Outcome.SUCCESS, b"!", "forger", 0)
        )
        await connection.append(
            Result(new_id(), permit.call_id, None, permit.incarnation, new_id(), Outcome.SUCCESS, b"!", "forgetful", 0)
        )
        outcome = await planner.complete(permit, b"yours")
        assert isinstance(outcome, Committed)
        assert outcome.payload == b"yours"


SCENARIOS: list[Scenario] = [
    value
    for name, value in list(globals().items())
    if inspect.iscoroutinefunction(value) and value.__module__ == __name__ and name not in ("decisions_of", "answer_ok")
]

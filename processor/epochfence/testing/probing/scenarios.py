"""The probe's scenarios: orderings of call, undo and lookup that the fence can produce in production.

States are compared only within a scenario, so generated ids do not matter. A passing scenario restores the backend if
the tool has an undo; a tool without one leaves a single effect behind.
- lookup: the user's function that searches the backend for a call's effect.
- settle: how long after its timeout a request can still land.
- sibling: a second, independent call with equal arguments, or with another key if the tool has `key=`.
- refusal: a failure that the tool declares to have had no effect.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from epochfence.calls.call_log import parse_json_object
from epochfence.stories.probe_report import ProbeCheck
from epochfence.testing.probing import advice
from epochfence.testing.probing.calls import ProbedCall
from epochfence.testing.probing.exchanges import Traffic
from epochfence.testing.probing.session import CheckFailedError, ProbeSession
from epochfence.testing.probing.states import shortened

_NOT_RESTORED = "the undo returned, and the state is not as before the call"


class CannotRepeatError(Exception):
    """The backend accepted the call once, but the probe cannot repeat it."""


# ---- A successful call -----------------------------------------------------------------------------------------------


async def _first_call(probe: ProbeSession) -> None:
    """Run as many checks as possible on a single call, because the backend may accept it only once."""
    await probe.expect_still(probe.start, "two readings differ, with no write between them", advice.UNSTEADY)
    call = await probe.open_call()
    if probe.tool.lookup is not None:
        with probe.checking(ProbeCheck.LOOKUP_BEFORE_CALL):
            _expect_none(await probe.look_up(call, "before its request is sent"))
    await probe.send(call, traffic=None if ProbeCheck.NETWORK_FAULTS in probe.results.skipped else Traffic())
    if not call.has_succeeded:
        raise CheckFailedError(f"the tool does not succeed with these arguments: it {probe.outcome_of(call)}")

    # Poll `lookup` and `observe` concurrently: waiting for one first would hide the other's lag.
    looking = asyncio.create_task(_look_up_after_call(probe, call))
    try:
        with_effect = await probe.wait_for_effect()
        probe.results.add_pass(ProbeCheck.EFFECT)
        if probe.tool.idempotent:
            with probe.checking(ProbeCheck.ONE_EFFECT_PER_KEY):
                await _retry(probe, call, with_effect)
        await looking
    finally:
        looking.cancel()
        await asyncio.gather(looking, return_exceptions=True)

    is_lookup_sound = {ProbeCheck.LOOKUP_BEFORE_CALL, ProbeCheck.LOOKUP_AFTER_CALL} <= set(probe.results.passed)
    if is_lookup_sound and probe.has_neighbour:
        with probe.checking(ProbeCheck.LOOKUP_IGNORES_EQUAL_CALL):
            await _look_up_equal_call(probe, with_effect)
    if probe.tool.undo is None or (probe.results.findings and await probe.observe() != with_effect):
        return
    if await _roll_back(probe, call) and is_lookup_sound and probe.tool.key is not None:
        with probe.checking(ProbeCheck.LOOKUP_IGNORES_EQUAL_CALL):
            await _look_up_next_run(probe)


async def _retry(probe: ProbeSession, call: ProbedCall, with_effect: Any) -> None:
    first_answer = call.answer
    await probe.send(call, "is sent again with the same key")
    await probe.expect_still(with_effect, "the tool says idempotent=True, and its second request changed the state")
    if not call.has_succeeded and probe.tool.lookup is None:
        raise CheckFailedError(f"a retry cannot recover a lost answer: it {probe.outcome_of(call)}")
    if call.answer != first_answer:
        probe.results.add_note(
            "a retry returns another answer than the first try. The caller and the undo may get either"
        )


async def _roll_back(probe: ProbeSession, call: ProbedCall) -> bool:
    """Undo the call twice, passing its result. Return whether the state was restored and stayed that way."""
    with probe.checking(ProbeCheck.UNDO_WITH_ANSWER, is_complete=False):
        await probe.undo(call, with_answer=True)
        await probe.expect_restored(probe.start, _NOT_RESTORED)
    if probe.has_failed(ProbeCheck.UNDO_WITH_ANSWER):
        return False
    await _undo_again(probe, call, with_answer=True)
    return not probe.has_failed(ProbeCheck.UNDO_TWICE)


async def _undo_again(probe: ProbeSession, call: ProbedCall, *, with_answer: bool) -> None:
    if probe.has_failed(ProbeCheck.UNDO_TWICE):
        return
    with probe.checking(ProbeCheck.UNDO_TWICE):
        await probe.undo(call, with_answer=with_answer, when="once more")
        await probe.expect_still(probe.start, "a repeated undo changed the state again")


# ---- Lookups ---------------------------------------------------------------------------------------------------------


def _expect_none(found: bytes | None) -> None:
    if found is not None:
        answer = shortened(repr(parse_json_object(found).get("returned")))
        raise CheckFailedError("lookup found a call that never reached the backend", "None", answer)


async def _look_up_after_call(probe: ProbeSession, call: ProbedCall) -> None:
    if probe.tool.lookup is None:
        return

    async def is_found() -> bool:
        try:
            found = await probe.look_up(call, "repeatedly from now on")
        except CheckFailedError:
            if probe.has_failed(ProbeCheck.LOOKUP_BEFORE_CALL):
                # This lookup raises to signal "not found", which has already been reported.
                return False
            raise
        if found is not None and parse_json_object(found).get("returned") != parse_json_object(call.answer).get(
            "returned"
        ):
            probe.results.add_note(
                "lookup returns another answer than the tool. The caller and the undo may get either"
            )
        return found is not None

    with probe.checking(ProbeCheck.LOOKUP_AFTER_CALL):
        if not await _measure_lag(probe, "lookup", is_found):
            problem = f"lookup did not find the call within {probe.longest_lag_s:g} s"
            raise CheckFailedError(problem, "the tool's answer", "None")


async def _measure_lag(probe: ProbeSession, reader: str, finds_effect: Callable[[], Awaitable[bool]]) -> bool:
    """Poll until `finds_effect` returns True, and record the lag under the name `reader`.

    Return False on timeout. Fail the check if a poll still missed the effect after the settle time.
    """
    is_too_late = False
    async for elapsed_s in probe.polls(probe.longest_lag_s):
        if not await finds_effect():
            is_too_late = elapsed_s >= probe.settle_s
            continue
        probe.record_lag(reader, elapsed_s)
        if is_too_late:
            problem = f"{reader} finds the effect only after settle has passed"
            raise CheckFailedError(problem, f"a lag below settle={probe.settle_s:g}", f"a lag of {elapsed_s:.2f} s")
        return True
    return False


async def _look_up_equal_call(probe: ProbeSession, with_effect: Any) -> None:
    equal = await probe.open_call(probe.other)
    found = await probe.look_up(equal, f"which has {probe.neighbour_has}, and whose request is lost")
    if found is not None and probe.tool.before is not None:
        # For a tool that sets a value, lookup may report success whoever set it. Accept that if sending the sibling
        # changes nothing.
        await probe.send(equal, "is sent, to see whether it had anything left to do")
        if equal.has_succeeded and await probe.observe() == with_effect:
            return
    _expect_none(found)


async def _look_up_next_run(probe: ProbeSession) -> None:
    """Check that a new call that reuses an undone call's key does not find the undone effect."""
    next_run = await probe.open_call()
    found = None
    async for _ in probe.polls(probe.settle_s):
        found = await probe.look_up(next_run, "which has the freed key, and whose request is lost")
        if found is None:
            break
    _expect_none(found)


# ---- Undos -----------------------------------------------------------------------------------------------------------


async def _successful_call(probe: ProbeSession) -> ProbedCall:
    call = await probe.open_call()
    await probe.send(call)
    if not call.has_succeeded:
        raise CannotRepeatError(f"after the first call was undone, an equal one {probe.outcome_of(call)}")
    return call


async def undo_until_settled(probe: ProbeSession, call: ProbedCall) -> None:
    """Repeat the undo without a result until the state is restored, or fail the check.

    The fence runs its last undo after the settle time. Polling gives the same verdict, but can finish sooner.
    """

    async def is_removed() -> bool:
        await probe.undo(call, with_answer=False, when="repeatedly until settle has passed")
        return bool(await probe.observe() == probe.start)

    if not await _measure_lag(probe, "undo", is_removed):
        await probe.expect_restored(probe.start, _NOT_RESTORED)


async def _lost_request(probe: ProbeSession) -> None:
    call = await probe.open_call()
    probe.record("the request of call A is lost")
    for when in ("", "once more"):
        await probe.undo(call, with_answer=False, when=when)
        await probe.expect_restored(probe.start, "the undo changed the state, although its call had done nothing")


async def _lost_answer(probe: ProbeSession) -> None:
    call = await _successful_call(probe)
    await probe.wait_for_effect(advice.REUSED_KEY)
    probe.record("that answer is lost")
    await undo_until_settled(probe, call)
    if not probe.has_failed(ProbeCheck.UNDO_WITHOUT_EFFECT):
        await _undo_again(probe, call, with_answer=False)
    if not probe.has_failed(ProbeCheck.UNDO_WITH_ANSWER):
        # Simulate the result arriving after all.
        await _undo_again(probe, call, with_answer=True)


async def _late_answer(probe: ProbeSession) -> None:
    call = await _successful_call(probe)
    await probe.undo(call, with_answer=True, when="at once")
    may_follow_answer = probe.tool.has_settle and 0 < probe.results.lags_s.get("observe", 0) <= probe.settle_s
    if may_follow_answer and await probe.observe() != probe.start:
        await probe.undo(call, with_answer=True, when="after settle")
        probe.results.add_note(advice.EFFECT_AFTER_ANSWER)
    await probe.expect_restored(probe.start, _NOT_RESTORED)


async def _late_request(probe: ProbeSession) -> None:
    call = await probe.open_call()
    probe.record("the request of call A is delayed beyond its deadline")
    await probe.undo(call, with_answer=False)
    # Success is not required: a backend that checks fencing tokens rejects the late request.
    await probe.send(call, "reaches the backend")
    probe.record("that answer is lost")
    await undo_until_settled(probe, call)


async def _equal_calls(probe: ProbeSession) -> None:
    first = await _successful_call(probe)
    await probe.wait_for_effect(advice.REUSED_KEY)
    await probe.wait_for_searches()
    with_first = await probe.observe()

    lost = await probe.open_call(probe.other)
    probe.record(f"call B has {probe.neighbour_has}, and its request is lost")
    await probe.undo(lost, with_answer=False)
    await probe.expect_still(with_first, "the undo of call B changed the effect of call A")
    if probe.has_failed(ProbeCheck.UNDO_WITH_ANSWER):
        return

    second = await probe.open_call(probe.other)
    await probe.send(second, f"is sent with {probe.neighbour_has}")
    if second.is_refused:
        await probe.expect_restored(with_first, "call C is declared to have no effect, and it changed the state")
    else:
        await probe.wait_for_searches()
        await probe.undo(second, with_answer=second.has_succeeded)
        await probe.expect_restored(with_first, "the undo of call C did not leave exactly the effect of call A")
    await probe.undo(first, with_answer=True)
    await probe.expect_restored(probe.start, "call A cannot be undone after the undo of an equal call")


# ---- A refused call --------------------------------------------------------------------------------------------------


async def _refused_call(probe: ProbeSession) -> None:
    tool = probe.tool
    call = await probe.open_call(probe.refused)
    await probe.send(call, "is sent with the arguments that the backend refuses")
    if call.has_succeeded:
        await probe.expect_still(
            probe.start, "the backend accepted the call", "Give refused= arguments that it refuses."
        )
        raise CheckFailedError("the tool returned normally, so the fence would commit the refused call as a success")
    if call.is_refused:
        await probe.expect_restored(probe.start, "the call is declared to have no effect, and it changed the state")
        return
    if tool.undo is None and tool.lookup is None:
        raise CheckFailedError("the refusal is not declared, so each refused call would be escalated to an operator")
    if tool.undo is not None:
        if tool.lookup is not None and not probe.has_failed(ProbeCheck.LOOKUP_BEFORE_CALL):
            await _look_up_refused_call(probe, call)
        await undo_until_settled(probe, call)
    else:
        await probe.wait_for_searches()
        _expect_none(await probe.look_up(call, "after the refusal"))
        await probe.expect_still(probe.start, "the refused call changed the state, and lookup does not show that")
    probe.results.add_note(
        "the refusal is not declared in no_effect=, so each refused call is in doubt until it settles"
    )


async def _look_up_refused_call(probe: ProbeSession, call: ProbedCall) -> None:
    await probe.wait_for_searches()
    try:
        found = await probe.look_up(call, "after the refusal")
    except CheckFailedError:
        return  # it cannot tell, so the undo runs
    if found is not None:
        raise CheckFailedError("lookup finds the refused call, which would count as a success", fix=advice.DECLINED)


class Scenario(NamedTuple):
    """A scenario and its main check. It is skipped if any of its `prerequisites` has failed."""

    check: ProbeCheck
    play: Callable[[ProbeSession], Awaitable[None]]
    needs: tuple[ProbeCheck, ...] = ()


SCENARIOS = (
    Scenario(ProbeCheck.EFFECT, _first_call),
    Scenario(ProbeCheck.UNDO_WITHOUT_EFFECT, _lost_request),
    Scenario(ProbeCheck.REFUSAL, _refused_call),
    Scenario(ProbeCheck.UNDO_WITHOUT_ANSWER, _lost_answer),
    Scenario(ProbeCheck.UNDO_WITH_ANSWER, _late_answer),
    Scenario(
        ProbeCheck.UNDO_LATE_EFFECT, _late_request, (ProbeCheck.UNDO_WITHOUT_EFFECT, ProbeCheck.UNDO_WITHOUT_ANSWER)
    ),
    Scenario(ProbeCheck.UNDO_SPARES_EQUAL_CALL, _equal_calls, (ProbeCheck.UNDO_WITHOUT_EFFECT,)),
)

"""The probe tests a user's tool on its backend, with the orderings of call, undo and lookup that production can have.

The user's `observe` reads the backend's state. States are compared only within a scenario, so generated ids do not
matter. A passing scenario restores the backend if the tool has an undo; a tool without one leaves one effect behind.
- lookup: the user's function that searches the backend for a call's effect.
- settle: how long after its timeout a request can still land.
- sibling: a second, independent call with equal arguments, or with another key if the tool has `key=`.
- refusal: a failure that the tool declares to have had no effect.

`run_check` records a failure and carries on. `description` and `when` only label a step in the report.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from epochfence.agents.identity.call_identity import NoKeyError
from epochfence.calls.call_log import parse_json_object
from epochfence.clients.tool_errors.returned_errors import ToolReportedError, is_error_result
from epochfence.testing.probing import advice
from epochfence.testing.probing.bystanders import (
    check_tenants_stay_apart,
    check_undo_spares_equal_call,
    check_undo_spares_newer_record,
    send_for_other_tenant,
)
from epochfence.testing.probing.calls import ProbedCall
from epochfence.testing.probing.exchanges import Traffic
from epochfence.testing.probing.recorder import CheckFailedError, CheckSkippedError
from epochfence.testing.probing.report import ProbeCheck
from epochfence.testing.probing.session import NotStartedError, ProbeSession
from epochfence.testing.probing.states import truncate

_NOT_RESTORED = "the undo returned, and the state is not as before the call"


# ---- A successful call -----------------------------------------------------------------------------------------------


def _watch_traffic(session: ProbeSession) -> Traffic | None:
    """Watching the first call shows whether the check of network faults has any connection to break."""
    return None if ProbeCheck.NETWORK_FAULTS in session.results.skipped else Traffic()


async def _check_first_call(session: ProbeSession) -> None:
    """Run as many checks as possible on a single call, because the backend may accept it only once."""
    problem = "two readings differ, with no write between them"
    await session.expect_unchanged(session.start_state, problem, advice.UNSTABLE_STATE_FIX)
    try:
        call = await session.open_call()
    except NotStartedError as error:
        raise CheckFailedError(str(error), fix=advice.BEFORE_FIX) from error
    if session.tool.lookup is not None:
        with session.recorder.run_check(ProbeCheck.LOOKUP_BEFORE_CALL):
            _expect_not_found(await session.look_up(call, "before its request is sent", _watch_traffic(session)))
    await session.send(call, traffic=_watch_traffic(session))
    if not call.has_succeeded:
        problem = f"the tool does not succeed with these arguments: it {session.describe_outcome(call)}"
        hint = advice.DOUBTED_RESULT_HINT if isinstance(call.error, ToolReportedError) else ""
        raise CheckFailedError(problem, hint=hint) from call.error

    # Poll `lookup` and `observe` concurrently: waiting for one first would hide the other's lag.
    lookup_task = asyncio.create_task(_check_lookup_after_call(session, call))
    try:
        state_after_call = await session.wait_for_effect()
        session.results.add_pass(ProbeCheck.EFFECT)
        if session.tool.idempotent:
            with session.recorder.run_check(ProbeCheck.ONE_EFFECT_PER_KEY):
                await _check_idempotent_retry(session, call, state_after_call)
        await lookup_task
    finally:
        lookup_task.cancel()
        await asyncio.gather(lookup_task, return_exceptions=True)
    await _check_sibling_and_rollback(session, call, state_after_call)


async def _check_sibling_and_rollback(session: ProbeSession, call: ProbedCall, state_after_call: Any) -> None:
    lookup_works = {ProbeCheck.LOOKUP_BEFORE_CALL, ProbeCheck.LOOKUP_AFTER_CALL} <= set(session.results.passed)
    if lookup_works and session.can_make_sibling:
        with session.recorder.run_check(ProbeCheck.LOOKUP_IGNORES_EQUAL_CALL):
            await _check_lookup_ignores_sibling(session, state_after_call)
    if session.tool.undo is None:
        if ProbeCheck.TENANTS_STAY_APART not in session.results.skipped:
            with session.recorder.run_check(ProbeCheck.TENANTS_STAY_APART):
                await send_for_other_tenant(session, await session.observe())
        return
    if session.results.findings and await session.observe() != state_after_call:
        return  # a failed check has left extra effects, for which the undo would be blamed
    if await _check_rollback(session, call) and lookup_works and session.tool.key is not None:
        with session.recorder.run_check(ProbeCheck.LOOKUP_IGNORES_EQUAL_CALL):
            await _check_lookup_after_undo(session)


async def _check_idempotent_retry(session: ProbeSession, call: ProbedCall, state_after_call: Any) -> None:
    first_result = call.stored_result
    success_looks_like_error = is_error_result(call.return_value)
    await session.send(call, description="is sent again with the same key")
    problem = "the tool is declared idempotent, and its second request changed the state"
    await session.expect_unchanged(state_after_call, problem)
    if not call.has_succeeded and session.tool.lookup is None:
        raise CheckFailedError(f"a retry cannot recover a lost answer: it {session.describe_outcome(call)}")
    is_undeclared_success = call.has_succeeded and session.tool.failed is None
    if is_undeclared_success and is_error_result(call.return_value) and not success_looks_like_error:
        problem = "a retry returns an error, which would be committed as the answer and hide the effect"
        raise CheckFailedError(problem, fix=advice.REJECTED_RETRY_FIX)
    if call.stored_result != first_result:
        session.results.add_note(advice.RETRY_RESULT_NOTE)


async def _check_rollback(session: ProbeSession, call: ProbedCall) -> bool:
    """Undo the call twice, passing its result. Return whether the state was restored and stayed that way."""
    with session.recorder.run_check(ProbeCheck.UNDO_WITH_ANSWER, record_pass=False):
        await session.undo(call, _watch_traffic(session), with_result=True)
        await session.expect_restored(session.start_state, _NOT_RESTORED)
    if session.recorder.has_failed(ProbeCheck.UNDO_WITH_ANSWER):
        return False
    await _check_repeated_undo(session, call, with_result=True)
    return not session.recorder.has_failed(ProbeCheck.UNDO_TWICE)


async def _check_repeated_undo(session: ProbeSession, call: ProbedCall, *, with_result: bool) -> None:
    if session.recorder.has_failed(ProbeCheck.UNDO_TWICE):
        return
    with session.recorder.run_check(ProbeCheck.UNDO_TWICE):
        await session.undo(call, with_result=with_result, when="once more")
        await session.expect_unchanged(session.start_state, "a repeated undo changed the state again")


# ---- Lookups ---------------------------------------------------------------------------------------------------------


def _parse_return_value(serialized_result: bytes | None) -> Any:
    return parse_json_object(serialized_result).get("returned")


def _expect_not_found(lookup_result: bytes | None) -> None:
    if lookup_result is not None:
        result_text = truncate(repr(_parse_return_value(lookup_result)))
        raise CheckFailedError("lookup found a call that never reached the backend", "None", result_text)


async def _check_lookup_after_call(session: ProbeSession, call: ProbedCall) -> None:
    if session.tool.lookup is None:
        return

    async def is_found() -> bool:
        try:
            lookup_result = await session.look_up(call, when="repeatedly from now on")
        except CheckFailedError:
            if session.recorder.has_failed(ProbeCheck.LOOKUP_BEFORE_CALL):
                return False  # this lookup raises to signal "not found", which has already been reported
            raise
        if lookup_result is not None and _parse_return_value(lookup_result) != _parse_return_value(call.stored_result):
            session.results.add_note(advice.LOOKUP_RESULT_NOTE)
        return lookup_result is not None

    with session.recorder.run_check(ProbeCheck.LOOKUP_AFTER_CALL):
        if not await _measure_lag(session, "lookup", is_found):
            problem = f"lookup did not find the call within {session.max_lag_s:g} s"
            raise CheckFailedError(problem, "the tool's answer", "None")


async def _measure_lag(session: ProbeSession, reader: str, finds_effect: Callable[[], Awaitable[bool]]) -> bool:
    """Poll until `finds_effect` returns True, and record the lag under the name `reader`.

    Return False on timeout. Fail the check if a poll still missed the effect after the settle time.
    """
    is_too_late = False
    async for elapsed_s in session.poll(session.max_lag_s):
        if not await finds_effect():
            is_too_late = elapsed_s >= session.settle_s
            continue
        session.record_lag(reader, elapsed_s)
        if is_too_late:
            problem = f"{reader} finds the effect only after settle has passed"
            raise CheckFailedError(problem, f"a lag below settle={session.settle_s:g}", f"a lag of {elapsed_s:.2f} s")
        return True
    return False


async def _check_lookup_ignores_sibling(session: ProbeSession, state_after_call: Any) -> None:
    sibling = await session.open_call(session.sibling_overrides)
    result = await session.look_up(sibling, when=f"which has {session.sibling_description}, and whose request is lost")
    sets_value = session.tool.before is not None  # `before` saves the old value for the undo
    if result is not None and sets_value:
        # For a tool that sets a value, lookup may report success whoever set it. Accept that if sending the sibling
        # changes nothing.
        await session.send(sibling, description="is sent, to see whether it had anything left to do")
        if sibling.has_succeeded and await session.observe() == state_after_call:
            return
    _expect_not_found(result)


async def _check_lookup_after_undo(session: ProbeSession) -> None:
    """Check that a new call that reuses an undone call's key does not find the undone effect."""
    next_call = await session.open_call()
    lookup_result = None
    async for _ in session.poll(session.settle_s):
        lookup_result = await session.look_up(next_call, when="which has the freed key, and whose request is lost")
        if lookup_result is None:
            break
    _expect_not_found(lookup_result)


# ---- Undos -----------------------------------------------------------------------------------------------------------


async def undo_until_settled(session: ProbeSession, call: ProbedCall) -> None:
    """Repeat the undo without a result until the state is restored, or fail the check.

    The fence runs its last undo after the settle time. Polling gives the same verdict, but can finish sooner.
    """

    async def is_removed() -> bool:
        await session.undo(call, with_result=False, when="repeatedly until settle has passed")
        return bool(await session.observe() == session.start_state)

    if not await _measure_lag(session, "undo", is_removed):
        await session.expect_restored(session.start_state, _NOT_RESTORED)


async def _check_lost_request(session: ProbeSession) -> None:
    call = await session.open_repeated_call()
    session.recorder.record_step("the request of call A is lost")
    for when in ("", "once more"):
        await session.undo(call, with_result=False, when=when)
        problem = "the undo changed the state, although its call had done nothing"
        await session.expect_restored(session.start_state, problem)


async def _check_lost_result(session: ProbeSession) -> None:
    call = await session.send_repeated_call()
    await session.wait_for_effect(advice.REUSED_KEY_FIX)
    session.recorder.record_step("that answer is lost")
    await undo_until_settled(session, call)
    if not session.recorder.has_failed(ProbeCheck.UNDO_WITHOUT_EFFECT):
        await _check_repeated_undo(session, call, with_result=False)
    if not session.recorder.has_failed(ProbeCheck.UNDO_WITH_ANSWER):
        await _check_repeated_undo(session, call, with_result=True)  # the result arrives after all


async def _check_late_result(session: ProbeSession) -> None:
    call = await session.send_repeated_call()
    await session.undo(call, with_result=True, when="at once")
    await session.undo_again_if_deferred(call, session.start_state)
    if session.observe_lag_s == 0:
        await session.expect_restored(session.start_state, _NOT_RESTORED)
    elif session.tool.deferred:
        fix = advice.SHORT_SETTLE_FIX if session.observe_lag_s > session.settle_s else ""
        await session.expect_restored(session.start_state, _NOT_RESTORED, fix)
    else:
        await _check_lag_without_deferred(session)


async def _check_lag_without_deferred(session: ProbeSession) -> None:
    """The effect was missing when the tool returned, and the fence would run no second undo.

    An undo that succeeds all the same was only slow enough this time.
    """
    problem = "the tool returns before its effect and is not deferred, so its only undo misses the effect"
    await session.expect_restored(session.start_state, problem, advice.DEFERRED_FIX)
    problem = "the tool has deferred=False, and observe did not show its effect when it returned"
    raise CheckFailedError(problem, "no lag", f"a lag of {session.observe_lag_s:.2f} s", advice.DEFERRED_FIX)


async def _check_late_request(session: ProbeSession) -> None:
    call = await session.open_repeated_call()
    session.recorder.record_step("the request of call A is delayed beyond its deadline")
    await session.undo(call, with_result=False)
    # Success is not required: a backend that checks fencing tokens rejects the late request.
    await session.send(call, description="reaches the backend")
    session.recorder.record_step("that answer is lost")
    call.is_write_late = True
    await undo_until_settled(session, call)
    if call.needs_after:
        session.results.add_note(advice.AFTER_NOTE)


# ---- A refused call --------------------------------------------------------------------------------------------------


async def _check_refused_call(session: ProbeSession) -> None:
    tool = session.tool
    try:
        call = await session.open_call(session.refused_overrides)
    except NotStartedError as error:
        raise CheckSkippedError(advice.NOT_STARTED_SKIP.format(error)) from error
    except CheckFailedError as failure:
        if not isinstance(failure.__cause__, NoKeyError):
            raise
        raise CheckSkippedError(advice.NOT_STARTED_SKIP.format("the fence rejects the empty key")) from failure
    await session.send(call, description="is sent with the arguments that the backend refuses")
    if call.has_succeeded:
        problem = "the backend accepted the call"
        await session.expect_unchanged(session.start_state, problem, "Give refused= arguments that it refuses.")
        problem = "the tool returned normally, so the fence would commit the refused call as a success"
        raise CheckFailedError(problem, fix=advice.RETURNED_REFUSAL_FIX)
    if call.declares_no_effect:
        problem = "the call is declared to have no effect, and it changed the state"
        await session.expect_restored(session.start_state, problem)
        return
    if tool.undo is not None:
        if tool.lookup is not None and not session.recorder.has_failed(ProbeCheck.LOOKUP_BEFORE_CALL):
            await _check_lookup_after_refusal(session, call)
        await undo_until_settled(session, call)
    elif tool.lookup is not None:
        await session.wait_out_lag()
        _expect_not_found(await session.look_up(call, when="after the refusal"))
        problem = "the refused call changed the state, and lookup does not show that"
        await session.expect_unchanged(session.start_state, problem)
    else:
        raise CheckFailedError("the refusal is not declared, so each refused call would be escalated to an operator")
    session.results.add_note(advice.UNDECLARED_NOTE)


async def _check_lookup_after_refusal(session: ProbeSession, call: ProbedCall) -> None:
    await session.wait_out_lag()
    try:
        lookup_result = await session.look_up(call, when="after the refusal")
    except CheckFailedError:
        return  # it cannot tell, so the undo runs
    if lookup_result is not None:
        problem = "lookup finds the refused call, which would count as a success"
        raise CheckFailedError(problem, fix=advice.DECLINED_REQUEST_FIX)


class ProbeScenario(NamedTuple):
    """A scenario and its main check. It is skipped if any of its `prerequisites` has failed."""

    check: ProbeCheck
    run: Callable[[ProbeSession], Awaitable[None]]
    prerequisites: tuple[ProbeCheck, ...] = ()


SCENARIOS = (
    ProbeScenario(ProbeCheck.EFFECT, _check_first_call),
    ProbeScenario(ProbeCheck.UNDO_WITHOUT_EFFECT, _check_lost_request),
    ProbeScenario(ProbeCheck.REFUSAL, _check_refused_call),
    ProbeScenario(ProbeCheck.UNDO_WITHOUT_ANSWER, _check_lost_result),
    ProbeScenario(ProbeCheck.UNDO_WITH_ANSWER, _check_late_result),
    ProbeScenario(
        ProbeCheck.UNDO_LATE_EFFECT,
        _check_late_request,
        (ProbeCheck.UNDO_WITHOUT_EFFECT, ProbeCheck.UNDO_WITHOUT_ANSWER),
    ),
    ProbeScenario(ProbeCheck.UNDO_SPARES_EQUAL_CALL, check_undo_spares_equal_call, (ProbeCheck.UNDO_WITHOUT_EFFECT,)),
    ProbeScenario(
        ProbeCheck.UNDO_SPARES_NEWER_RECORD,
        check_undo_spares_newer_record,
        (ProbeCheck.UNDO_WITH_ANSWER, ProbeCheck.UNDO_TWICE, ProbeCheck.UNDO_SPARES_EQUAL_CALL),
    ),
    ProbeScenario(ProbeCheck.TENANTS_STAY_APART, check_tenants_stay_apart, (ProbeCheck.UNDO_WITH_ANSWER,)),
)

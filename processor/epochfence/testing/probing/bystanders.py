"""The probe's checks that an undo spares a *bystander*: a record that its call did not write.

The probe can write only through the tool, so another call of the tool makes the bystander. In production it may as well
come from a person or another program. So `key=`, which only deduplicates the fence's own calls, does not protect it.

- An older record has the same name. Call B to create README.md fails, and its undo deletes the file of call A.
- A newer record has the same id. Row 7 of call A is undone, call B gets row 7, and the undo of call A runs again.
- Another tenant's record has the same name. Each has a page "home", and the undo restores the wrong one.
"""

from contextlib import suppress
from typing import Any

from epochfence.testing.probing import advice
from epochfence.testing.probing.calls import ProbedCall
from epochfence.testing.probing.invoking import Arguments
from epochfence.testing.probing.recorder import CheckFailedError, CheckSkippedError
from epochfence.testing.probing.report import ProbeCheck
from epochfence.testing.probing.session import NotStartedError, ProbeSession
from epochfence.testing.probing.shared_scenarios import check_second_call, check_undo_restores, undo_unless_escalated
from epochfence.testing.probing.target import Mismatch


async def check_undo_spares_equal_call(session: ProbeSession) -> None:
    older = await session.send_repeated_call()
    await session.wait_for_effect(advice.REUSED_KEY_FIX)
    await session.wait_out_lag()
    state = await session.observe()

    skip_reason = ""
    try:
        await _undo_second_calls(session, state, overrides=None, description="equal arguments")
    except NotStartedError as error:  # as for a tool that deletes: an equal call never starts, so it is never undone
        session.recorder.record_step(f"for an equal call, {error}")
    if session.sibling_overrides is not None:
        try:
            await _undo_second_calls(session, state, session.sibling_overrides, description="another key")
        except NotStartedError as error:
            skip_reason = f"with other=, {error}"
    elif session.tool.key is not None:
        skip_reason = "only the tool's own key was tried: give other=, with arguments for another key"
    if session.recorder.has_failed(ProbeCheck.UNDO_WITH_ANSWER):
        raise CheckSkippedError("correct the failed checks first")

    await check_undo_restores(session, older, Mismatch("call A cannot be undone after the undo of an equal call"))
    if skip_reason:
        raise CheckSkippedError(skip_reason)


async def check_tenants_stay_apart(session: ProbeSession) -> None:
    """Undo the older call first, which on shared data erases the newer one or is refused."""
    if session.tool.undo is None:
        return  # `send_for_other_tenant` has followed the first call
    own = await session.send_repeated_call()
    other = await send_for_other_tenant(session, await session.wait_for_effect(advice.REUSED_KEY_FIX))
    await session.undo(own, with_result=True)
    await session.wait_out_lag()
    if await session.observe() == session.start_state:
        raise CheckFailedError("the undo of call A has also removed the other tenant's effect")
    await check_undo_restores(session, other, Mismatch("the undos have not removed each tenant's own effect"))


async def send_for_other_tenant(session: ProbeSession, own_state: Any) -> ProbedCall:
    other = await session.open_call(tenant=session.other_tenant)
    await session.send(other, description="is sent for the other tenant")
    await session.wait_out_lag()
    if not other.has_succeeded or await session.observe() == own_state:
        raise CheckFailedError("an equal call for the other tenant has no effect of its own that observe shows")
    return other


async def _undo_second_calls(session: ProbeSession, state: Any, overrides: Arguments | None, description: str) -> None:
    """Undo a call whose request is lost, and then one that the backend refuses or accepts. `state` must remain."""
    lost = await session.open_call(overrides)
    label = session.get_call_label(lost)
    session.recorder.record_step(f"{label} has {description}, and its request is lost")
    await undo_unless_escalated(session, lost)
    await session.expect_unchanged(state, f"the undo of {label} changed the effect of call A")
    if session.recorder.has_failed(ProbeCheck.UNDO_WITH_ANSWER):
        return  # the effect of a call that is sent could not be removed

    sent = await session.open_call(overrides)
    label = session.get_call_label(sent)
    await check_second_call(
        session,
        sent,
        state,
        description=f"is sent with {description}",
        false_refusal=Mismatch(f"{label} is declared to have no effect, and it changed the state"),
        harm=Mismatch(f"the undo of {label} did not leave exactly the effect of call A"),
    )


async def check_undo_spares_newer_record(session: ProbeSession) -> None:
    undone = await session.send_repeated_call()
    await session.wait_for_effect(advice.REUSED_KEY_FIX)
    await session.wait_out_lag()
    await check_undo_restores(session, undone, Mismatch("the undo returned, and the state is not as before the call"))

    newer = await _send_newer_call(session, undone)
    await session.wait_out_lag()
    state = await session.observe()
    try:
        await session.undo(undone, with_result=True, when="once more")
    except CheckFailedError as failure:  # the fence would retry and then escalate, which harms no record
        session.results.add_note(f"beside a newer record, {failure.problem}")
    problem = f"the repeated undo of call A changed the effect of {session.get_call_label(newer)}"
    await session.expect_unchanged(state, problem)


async def _send_newer_call(session: ProbeSession, undone: ProbedCall) -> ProbedCall:
    """Make an effect with a call that the fence would let run between two undos of `undone`.

    Equal arguments come first, because other ones may draw their id from another sequence.
    """
    candidates: list[Arguments | None] = [] if undone.resources else [None]
    if session.other_overrides is not None:
        candidates.append(session.other_overrides)
    skip_reason = advice.SAME_RESOURCE_SKIP
    for overrides in candidates:
        call = await session.open_call(overrides)
        await session.send(call)
        has_effect = call.has_succeeded and await session.wait_for_change() != session.start_state
        shares_resource = bool(call.resources & undone.resources)  # those of inner calls are known only now
        if has_effect and not shares_resource:
            return call
        skip_reason = advice.SAME_RESOURCE_SKIP if shares_resource else advice.NO_NEWER_RECORD_SKIP
        if not call.declares_no_effect:  # the cleanup would miss an effect that `observe` does not show
            with suppress(CheckFailedError):
                await session.undo(call, with_result=call.has_succeeded)
    raise CheckSkippedError(skip_reason)

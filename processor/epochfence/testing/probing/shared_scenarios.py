"""The scenarios that both probes run: which call is undone when, and which state must follow.

`mcp probe` runs them on a server with real data, so whatever you add here is sent there too. A scenario that only a
test backend can bear belongs in `scenarios`.

The caller words each `Mismatch`, because a Python tool is corrected in its decorator, and an MCP tool in its config.
"""

from collections.abc import Reversible
from contextlib import suppress
from typing import Any

from epochfence.calls.tools import PersonNeeded
from epochfence.testing.probing.recorder import CheckFailedError
from epochfence.testing.probing.target import Call, Mismatch, ProbeTarget


async def check_undo_restores(target: ProbeTarget[Call], call: Call, mismatch: Mismatch, when: str = "") -> None:
    """Undo a successful call with its answer. The start state must return."""
    await target.undo(call, with_result=True, when=when)
    await target.expect_restored(target.start_state, *mismatch)


async def check_second_call(
    target: ProbeTarget[Call],
    call: Call,
    state: Any,
    *,
    false_refusal: Mismatch,
    harm: Mismatch,
    description: str = "is sent",
) -> None:
    """Send a call beside the effect of an older one, and undo it unless it is refused. `state` must remain."""
    await target.send(call, description)
    if call.declares_no_effect:
        await target.expect_restored(state, *false_refusal)
        return
    await target.wait_out_lag()
    await undo_unless_escalated(target, call)
    await target.undo_again_if_deferred(call, state)
    await target.expect_restored(state, *harm)


async def undo_unless_escalated(target: ProbeTarget[Call], call: Call) -> None:
    """An undo that meets another call's record may raise PersonNeeded, and leave the decision to an operator."""
    try:
        await target.undo(call, with_result=call.has_succeeded)
    except CheckFailedError as failure:
        if not isinstance(failure.__cause__, PersonNeeded):
            raise


async def check_reported_outcome(
    target: ProbeTarget[Call], call: Call, *, false_refusal: Mismatch, false_success: Mismatch
) -> None:
    """After a network fault, a refusal must have no effect, and a success must have one. A call in doubt passes."""
    if call.declares_no_effect:
        await target.expect_restored(target.start_state, *false_refusal)
    elif call.has_succeeded and await target.wait_for_change() == target.start_state:
        raise target.build_failure(false_success)


async def undo_leftovers(target: ProbeTarget[Call], calls: Reversible[Call]) -> None:
    """Undo the calls, newest first, for as long as the state differs from the start. An undo may fail."""
    for call in reversed(calls):
        if await target.observe() != target.start_state:
            await target.wait_out_lag()
            with suppress(CheckFailedError):
                await target.undo(call, with_result=call.has_succeeded, when="to clean up")

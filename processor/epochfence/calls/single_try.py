"""Runs the tool of a call that is undone when it is in doubt. The tool gets one try, and the time until its deadline.

If the tool raises, or its process may have died, its `lookup` is asked for the answer until that deadline.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from epochfence.calls.before_start import Entering
from epochfence.calls.call_log import known, ref_of
from epochfence.calls.inner_calls import take_back_inner_calls
from epochfence.calls.request import Outcome, Request, Services
from epochfence.calls.resources import Free
from epochfence.calls.runs import Happened, Run, RunningCall, effect_of
from epochfence.calls.tools import Effect, Tool
from epochfence.clients import spans
from epochfence.clients.handlers import NoEffect, ToolRun
from epochfence.clients.outcomes import Permit
from epochfence.clients.round_trip import end_tasks, pauses_s
from epochfence.errors import EpochfenceError
from epochfence.logger import Log
from epochfence.protocol.conventions import ledgers
from epochfence.system.asyncio_compat import timeout_at

log = Log()

_LONGEST_PAUSE_S = 1.0


class SecondStartRefusedError(EpochfenceError):
    """The second start of an idempotent tool has had no effect. The first start may have one, so the doubt stays."""


async def run_tool(
    services: Services, request: Request, entering: Entering, run: Run, free: list[Free], given: ToolRun
) -> bytes:
    """The function that the planner runs for an open call: write the call's entries and claims, and run its tool.

    Returns the answer for the log, and raises NoEffect if the tool did nothing. If the caller has cancelled the call,
    this ends only after the log has the cancellation, so that the answer comes too late.
    """
    run.task = asyncio.current_task()
    assert run.task is not None
    run.task.add_done_callback(lambda _: services.unfinished.forget_if_over(run.call_id) if run.is_given_up else None)
    try:
        before = await entering.enter(run, free)
        answer = await _execute(services, request, RunningCall.of(given, run), before)
        if run.is_late:
            with spans.span("late answer", run.tool.name, call_id=run.call_id):
                return answer
        return answer
    except NoEffect as refusal:
        if run.is_second_start:
            raise SecondStartRefusedError from refusal
        raise
    finally:
        if run.cancelling is not None:
            await asyncio.shield(run.cancelling)


async def _execute(services: Services, request: Request, call: RunningCall, before: bytes | None) -> bytes:
    """Run the tool, and note in its run how it has ended. A tool without an effect takes its inner calls back first."""
    try:
        answer = await _answer_of_tool_or_lookup(request, call, before)
    except NoEffect as refusal:
        if call.run.is_second_start:
            call.run.meets(Happened.RAISED)
            raise
        await take_back_inner_calls(services, call.run, refusal)
        call.run.meets(Happened.REFUSED)
        raise
    except BaseException:
        call.run.meets(Happened.RAISED)
        raise
    call.run.meets(Happened.RETURNED)
    return answer


async def _answer_of_tool_or_lookup(request: Request, call: RunningCall, before: bytes | None) -> bytes:
    """The tool's answer. If the tool raises, `lookup` may still find the answer before the deadline."""
    run = call.run
    try:
        return await request.execute(call)
    except Exception as error:
        if request.tool.lookup is None or isinstance(error, NoEffect):
            raise
        run.meets(Happened.LOST)
        effect = effect_of(call, before, request.labels)
        answer = await _look_up(request.tool, effect, run.deadline_s, lambda: run.is_late)
        if answer is None:
            raise
        return answer


async def _look_up(tool: Tool, effect: Effect, deadline_s: float, is_late: Callable[[], bool]) -> bytes | None:
    """Ask the tool's `lookup` for a lost answer, until the deadline or until no request can land any more.

    Returns None if it finds nothing. Raises NoEffect if the lookup says that the call was refused.
    """
    assert tool.lookup is not None
    loop = asyncio.get_running_loop()
    pauses = pauses_s()
    settled_s = loop.time() + tool.settle_ms / 1000
    with suppress(TimeoutError):
        async with timeout_at(deadline_s):
            while not is_late():
                is_last = loop.time() >= settled_s
                try:
                    answer = await tool.lookup(effect)
                    if answer is not None or is_last:
                        return answer
                except NoEffect:
                    raise
                except Exception as error:  # noqa: BLE001 - the user's function
                    log.warning("a lookup has failed", call_id=effect.call_id, error=type(error).__name__)
                await asyncio.sleep(min(next(pauses), _LONGEST_PAUSE_S, tool.timeout_ms / 10_000))
    return None


async def follow_other_request(services: Services, request: Request, permit: Permit) -> Outcome:
    """Wait for a call whose tool another request has started. Its process may have died, so its answer is looked up."""
    looking = []
    if request.tool.lookup is not None and permit.call_id not in services.unfinished.runs:
        looking.append(asyncio.create_task(_answer_by_lookup(services, request, permit)))
    try:
        outcome = known(await services.calls.planner.wait(permit))
    finally:
        await end_tasks(looking)
    assert not isinstance(outcome, Permit)
    return outcome


async def _answer_by_lookup(services: Services, request: Request, permit: Permit) -> None:
    """Answer another process's open call with what `lookup` finds before its deadline.

    An error of the log is ignored.
    """
    calls = services.calls
    with suppress(EpochfenceError):
        opening = await calls.tool_call(permit.call_id, permit.incarnation)
        start = await calls.ledger(ledgers.start(ref_of(permit))).read_newest()
        left_ms = opening.occurred_at_ms + request.tool.timeout_ms - calls.now_ms()
        deadline_s = asyncio.get_running_loop().time() + left_ms / 1000
        key = permit.idempotency_key
        given = ToolRun(opening.call_id, opening.tool, opening.arguments, permit.token, key, "", deadline_s, 1)
        effect = effect_of(given, None if start is None else start.before, request.labels)
        try:
            answer = await _look_up(request.tool, effect, deadline_s, lambda: left_ms <= 0)
        except NoEffect as refusal:
            await calls.planner.fail(permit, refusal.payload)
            return
        if answer is not None:
            await calls.planner.complete(permit, answer)

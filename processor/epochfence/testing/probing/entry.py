"""The entry points `probe` and `probe_blocking`, which test a tool's undo and lookup against a test backend.

They run each scenario that applies (a lost request, a late result and so on), and restore the backend in between.
"""

import asyncio
import math
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from datetime import timedelta
from types import SimpleNamespace
from typing import Any, cast

from epochfence.agents.durations import to_seconds
from epochfence.agents.runtime_tools import build_runtime_tools
from epochfence.agents.tenants import require_valid_tenant
from epochfence.agents.tool_collection import collect_tools
from epochfence.agents.tool_options import FencedTool
from epochfence.calls.tenancy.tenants import Tenants
from epochfence.clients.bodies import NoBodyError
from epochfence.errors import MisplacedError, UsageError
from epochfence.logger import Logger
from epochfence.system.event_loops import find_running_loop
from epochfence.testing.probing.invoking import ToolInvoker
from epochfence.testing.probing.network import check_network_faults
from epochfence.testing.probing.recorder import CheckFailedError, ProbeStoppedError
from epochfence.testing.probing.report import ProbeCheck, ProbeReport
from epochfence.testing.probing.scenarios import SCENARIOS
from epochfence.testing.probing.session import CannotRepeatError, ProbeSession
from epochfence.testing.probing.states import format_difference
from epochfence.testing.probing.workers import run_in_new_loop
from epochfence.testing.virtual_time import VirtualTimeLoop

log = Logger()

_MIN_HANG_TIMEOUT_S = 5.0
_PURPOSE_BY_OPTION = {
    "observe": "returns the backend's current records",
    "reset": "restores the backend",
    "arguments": "the backend accepts",
    "refused": "the backend rejects",
    "other": "make another key or resource",
}


class _PassedDespiteFailure(list[ProbeCheck]):
    """The checks that a failed probe passed. With a plain list, `assert report.passed` would hide the failure."""

    def __bool__(self) -> bool:
        if len(self) == 0:
            return False
        log.warning(  # `warnings.warn` would stop a program that runs with `-W error`
            "the probe did not succeed, but report.passed is true because it lists the checks that did",
            what_to_do="write `assert report.ok, report`, or len(report.passed) to count them",
        )
        return True


async def probe(
    tool: Any,
    arguments: Mapping[str, Any],
    *,
    observe: Callable[[], Any],
    reset: Callable[[], Any] | None = None,
    refused: Mapping[str, Any] | None = None,
    other: Mapping[str, Any] | None = None,
    context: Any = None,
    limit: float | timedelta | None = None,
    network: bool = True,
    tenant: str | None = None,
    other_tenant: str | None = None,
) -> ProbeReport:
    """Check a tool's `undo`, `lookup`, `idempotent` and `settle`. **This makes real writes: use a test backend.**

    - `tool`: a fenced function, method or tool object. `arguments`: keyword arguments for a successful call.
    - `observe`: returns the backend's active effects as a value comparable with `==`. May be sync or async.
    - `reset`: restores the backend, before each scenario and at the end. Without it, the tool's undo cleans up.
    - `refused`: overrides for `arguments` that make the backend reject the call.
    - `other`: for a tool with `key` or `resource`, overrides for `arguments` that produce different ones.
    - `context`: for a tool object: LangChain's config, OpenAI's context, Pydantic AI's deps, or ADK's session state.
    - `limit`: seconds until a function counts as hanging. Default: `(max_timeout or timeout) + settle`, at least 5.
    - `network`: whether to fail each network exchange of the tool, its undo and its lookup in turn. That takes up to
      sixteen calls for each.
    - `tenant`: the value of `this_call().tenant` and `undo.tenant`. An undo gets no context variables.
    - `other_tenant`: a second one, for which the same call is made. `observe` must then show the data of both.

    It uses the real clock, and needs no fence. Raises UsageError if the tool is not fenced.

    Example:

        import asyncio
        from epochfence.agents import fenced, this_call
        from epochfence.testing import probe

        seats = {}

        @fenced(undo=lambda undo: seats.pop(undo.uuid, None))
        def book(seat: int) -> None:
            seats[this_call().uuid] = seat

        report = asyncio.run(probe(book, {"seat": 12}, observe=lambda: seats))
        assert report.ok, report
    """
    invoker = ToolInvoker(tool, context)
    _require_function("observe", observe)
    if reset is not None:
        _require_function("reset", reset)
    require_valid_tenant("tenant=", tenant)
    require_valid_tenant("other_tenant=", other_tenant)
    if other_tenant is not None and tenant in (None, other_tenant):
        raise UsageError('other_tenant= needs a different tenant=, as in tenant="acme", other_tenant="birch"')
    session = ProbeSession(
        invoker,
        _require_mapping("arguments", arguments),
        observe=observe,
        reset=reset,
        refused_overrides=None if refused is None else _require_mapping("refused", refused),
        other_overrides=None if other is None else _require_mapping("other", other),
        hang_timeout_s=_resolve_hang_timeout_s(invoker, limit),
        tenant=tenant,
        other_tenant=other_tenant,
    )
    if not network:
        session.results.add_skip(ProbeCheck.NETWORK_FAULTS, "network=False")
    loop = asyncio.get_running_loop()
    with loop.at_real_speed() if isinstance(loop, VirtualTimeLoop) else nullcontext():
        await _run_probe(session)
    report = ProbeReport(session.results)
    if not report.ok:
        report.passed = _PassedDespiteFailure(report.passed)
    return report


def probe_blocking(
    tool: Any,
    arguments: Mapping[str, Any],
    *,
    observe: Callable[[], Any],
    reset: Callable[[], Any] | None = None,
    refused: Mapping[str, Any] | None = None,
    other: Mapping[str, Any] | None = None,
    context: Any = None,
    limit: float | timedelta | None = None,
    network: bool = True,
    tenant: str | None = None,
    other_tenant: str | None = None,
) -> ProbeReport:
    """Run `probe` from synchronous code. Also accepts async tools. **This makes real writes.**"""
    if find_running_loop() is not None:
        raise MisplacedError("probe_blocking would block this event loop: write `await probe(…)`")
    coroutine = probe(
        tool,
        arguments,
        observe=observe,
        reset=reset,
        refused=refused,
        other=other,
        context=context,
        limit=limit,
        network=network,
        tenant=tenant,
        other_tenant=other_tenant,
    )
    return run_in_new_loop(coroutine)


def _require_function(option: str, function: object) -> None:
    if not callable(function):
        raise UsageError(
            f"{option} is a {type(function).__name__}: it must be a function that {_PURPOSE_BY_OPTION[option]}. "
            f"Write {option}=FUNCTION without parentheses, or {option}=lambda: …"
        )


def _require_mapping(option: str, arguments: object) -> dict[str, Any]:
    if not isinstance(arguments, Mapping):
        raise UsageError(
            f'{option} is a {type(arguments).__name__}: give the arguments by name, as {{"seat": 12}}, '
            f"with values that {_PURPOSE_BY_OPTION[option]}"
        )
    return dict(arguments)


def _resolve_hang_timeout_s(invoker: ToolInvoker, limit: float | timedelta | None) -> float:
    if limit is None:
        tool = invoker.tool
        return max(((tool.max_timeout_ms or tool.timeout_ms) + tool.settle_ms) / 1000, _MIN_HANG_TIMEOUT_S)
    limit = to_seconds("limit", limit)
    if not 0 < limit < math.inf:
        raise UsageError(f"limit is {limit}: it must be a number of seconds above 0")
    return limit


def _find_skip_reason(session: ProbeSession, check: ProbeCheck) -> str | None:
    tool = session.tool
    if check.startswith("undo-") and tool.undo is None:
        return "the tool has no undo"
    if check.startswith("lookup-") and tool.lookup is None:
        return "the tool has no lookup"
    if check is ProbeCheck.TENANTS_STAY_APART and tool.shared:
        return "the tool is shared"
    if check is ProbeCheck.TENANTS_STAY_APART and session.other_tenant is None:
        return "give other_tenant=, with the name of a second tenant"
    if check is ProbeCheck.ONE_EFFECT_PER_KEY and not tool.idempotent:
        return "the tool is not declared idempotent"
    if check is ProbeCheck.REFUSAL and session.refused_overrides is None:
        return "give refused=, with arguments that the backend refuses"
    if check is ProbeCheck.LOOKUP_IGNORES_EQUAL_CALL and tool.undo is None and not session.can_make_sibling:
        return "equal calls of a tool with a key are one call: give other=, with arguments for another key"
    return None


async def _run_probe(session: ProbeSession) -> None:
    results = session.results
    for check in ProbeCheck:
        if (reason := _find_skip_reason(session, check)) is not None:
            results.add_skip(check, reason)
    with session.recorder.run_check(ProbeCheck.FENCE_OPENS):
        _require_fence_opens(session.tool)
    try:
        with session.recorder.run_check(ProbeCheck.EFFECT, record_pass=False):
            await session.reset_and_observe()
        initial_state = session.start_state
        skip_reason = await _run_scenarios(session)
        results.left_behind = _describe_leftovers(session, initial_state)
    except ProbeStoppedError:
        skip_reason = "the probe had to stop"
    session.recorder.skip_remaining(skip_reason)
    if session.tenant is None:
        del results.skipped[ProbeCheck.TENANTS_STAY_APART]  # a program with one customer misses nothing


def _require_fence_opens(tool: FencedTool) -> None:
    """Validate the tool as `Fence.open` would."""
    try:
        collect_tools([cast(Any, SimpleNamespace(__fenced__=tool))])
        build_runtime_tools(tool, agent_prefix="", tenants=Tenants())
    except (UsageError, NoBodyError) as error:
        raise CheckFailedError(f"Fence.open would refuse the tool: {error}") from error


async def _run_scenarios(session: ProbeSession) -> str:
    """Run the applicable scenarios, and return the skip reason for any check left without a result."""
    for check, run_scenario, prerequisites in SCENARIOS:
        is_blocked = session.recorder.has_failed(ProbeCheck.FENCE_OPENS, ProbeCheck.EFFECT, check, *prerequisites)
        if is_blocked or check in session.results.skipped:
            continue
        stop_reason = ""
        try:
            with session.recorder.run_check(check):
                await run_scenario(session)
        except CannotRepeatError as error:
            stop_reason = f"{error}. Give a reset= that lets the backend accept it"
            log.warning("the probe is incomplete, and report.incomplete says why", tool=session.tool.name)
        with session.recorder.run_check(check, record_pass=False):
            if not await session.clean_up():
                stop_reason = stop_reason or "the undo could not restore the backend: give reset="
            await session.reset_and_observe()
        if stop_reason:
            if not session.results.findings:
                session.results.incomplete = stop_reason
            return stop_reason
    if ProbeCheck.EFFECT in session.results.passed and ProbeCheck.NETWORK_FAULTS not in session.results.skipped:
        await check_network_faults(session)
    return "correct the failed checks first"


def _describe_leftovers(session: ProbeSession, initial_state: Any) -> str:
    if session.start_state != initial_state:
        before, after = format_difference(initial_state, session.start_state)
        return f"observe now shows {after}, and before the probe it showed {before}"
    if session.recorder.has_failed(ProbeCheck.EFFECT) and session.results.calls:
        return "perhaps the effect of one call, which observe does not show"
    return "nothing that observe shows"

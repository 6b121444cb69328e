"""The steps that probe scenarios are built from: send a call, undo it, look it up, and observe the backend.

Each step runs user code under a timeout, and a failed check reports the steps that led to it. The *state* is whatever
the user's `observe` function returns. The tool's *settle* time is how long after its timeout a request can still land.
Backends may be eventually consistent, so waits scale with the lag measured so far. An expected change is polled for. A
state that should not change is read after twice the lag of `observe`, so a backend without lag causes no wait.
"""

import asyncio
import inspect
import time
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from epochfence.agents.scope import call_sites
from epochfence.errors import PortableError
from epochfence.stories.probe_report import ProbeCheck, ProbeFinding, ProbeResults
from epochfence.system.backoff import backoff_delays
from epochfence.testing.probing import advice
from epochfence.testing.probing.calls import ProbedCall, reach_function
from epochfence.testing.probing.exchanges import Traffic
from epochfence.testing.probing.invoking import Arguments, Invoker
from epochfence.testing.probing.sockets import watching
from epochfence.testing.probing.states import contrasted, shortened, snapshot
from epochfence.testing.probing.workers import call_detached
from epochfence.text.secret_masking import without_credentials

Value = TypeVar("Value")

_PATIENCE_S = 2.0
"""How long an undo gets to become visible or to stop raising, if no lag has been measured."""
_OVERTIME_S = 3.0
_RECONNECTING_S = 20.0
"""Extra time for an attempt with a network fault, to allow for its client's backoff."""
_FIRST_POLL_S = 0.02
_POLLS_IN_A_WAIT = 20


@dataclass(eq=False)
class CheckFailedError(PortableError):
    """The current check failed. If `fix` is empty, the report shows the check's default fix followed by `hint`."""

    problem: str
    expected: str = ""
    observed: str = ""
    fix: str = ""
    hint: str = ""
    steps: tuple[str, ...] = ()
    """The steps to report, if different from those of the current scenario."""


class ProbeStoppedError(PortableError):
    """User code hung, or `observe` or `reset` raised. The probe stops because later checks would be unreliable."""

    def __init__(self, problem: str, fix: str) -> None:
        super().__init__(problem)
        self.fix = fix


class ProbeSession:
    """One probe run: the tool, access to its backend, and the results so far."""

    def __init__(
        self,
        invoker: Invoker,
        arguments: Arguments,
        *,
        observe: Callable[[], Any],
        reset: Callable[[], Any] | None,
        refused: Arguments | None,
        other: Arguments | None,
        limit_s: float,
    ) -> None:
        self.tool = invoker.tool
        self.settle_s = self.tool.settle_ms / 1000
        self.longest_lag_s = self.settle_s + min(self.tool.timeout_ms / 1000, _OVERTIME_S)
        self.results = ProbeResults(self.tool.name, self.settle_s)
        self.refused = refused
        self.other = None if self.tool.key is None else other
        self.has_neighbour = self.tool.key is None or other is not None
        """Whether an independent second call is possible. With `key=`, equal calls would be deduplicated."""
        self.neighbour_has = "equal arguments" if self.other is None else "another key"
        self.has_reset = reset is not None
        self.has_seen_exchange = False
        self.start: Any = None
        """The backend state at the start of the current scenario."""
        self.sent: list[ProbedCall] = []
        """The calls of the current scenario whose tool has run."""
        self._invoker = invoker
        self._arguments = arguments
        self._observe = observe
        self._reset = reset
        self._limit_s = limit_s
        self._steps: list[str] = []
        self._calls: dict[ProbedCall, Arguments] = {}
        self._keyed: dict[str, ProbedCall] = {}
        self._seen: list[Any] = []
        self._masks: list[Callable[[str], str]] = [without_credentials]
        self._one_at_a_time = asyncio.Lock()
        self._hang: ProbeStoppedError | None = None

    # ---- Reporting ---------------------------------------------------------------------------------------------------

    @contextmanager
    def checking(self, check: ProbeCheck, *, is_complete: bool = True) -> Iterator[None]:
        """Record the block's outcome under `check`. CheckFailedError becomes a finding and is suppressed.

        Use `record_pass=False` if the block covers only part of the check.
        """
        try:
            yield
        except CheckFailedError as failure:
            fix = failure.fix or f"{advice.FIXES[check]} {failure.hint}".strip()
            steps = failure.steps or self.steps
            self.results.add_finding(
                ProbeFinding(check, failure.problem, steps, failure.expected, failure.observed, fix)
            )
        except ProbeStoppedError as stop:
            if str(stop) not in (finding.problem for finding in self.results.findings):
                self.results.add_finding(ProbeFinding(check, str(stop), self.steps, fix=stop.fix))
            raise
        else:
            if is_complete:
                self.results.add_pass(check)

    @property
    def steps(self) -> tuple[str, ...]:
        return tuple(self._steps)

    def has_failed(self, *checks: ProbeCheck) -> bool:
        """Return whether any of the checks has failed."""
        return any(check in self.results.failed for check in checks)

    def record(self, step: str) -> None:
        """Add a step to the scenario's trace, collapsing consecutive duplicates from polling."""
        if step not in self._steps[-1:]:
            self._steps.append(step)

    def name_of(self, call: ProbedCall) -> str:
        """Return `call A`, `call B` and so on, in order of creation."""
        return f"call {chr(ord('A') + list(self._calls).index(call))}"

    def outcome_of(self, call: ProbedCall) -> str:
        if call.error is not None:
            return f"raises {self._described(call.error)}"
        return f"returns {self._masked(repr(call.returned))}"

    def _described(self, error: BaseException) -> str:
        """Format an error with the file and line of its outermost frame in user code."""
        text = self._masked(f"{type(error).__name__}: {error}")
        for frame, line in traceback.walk_tb(error.__traceback__):
            if not frame.f_globals.get("__name__", "").startswith(("epochfence.", "asyncio.", "contextlib")):
                return f"{text} ({Path(frame.f_code.co_filename).name}:{line})"
        return text

    def _masked(self, text: str) -> str:
        for mask in reversed(self._masks):
            text = mask(text)
        return shortened(text)

    # ---- Timeouts and polling ----------------------------------------------------------------------------------------

    async def _limited(self, who: str, work: Callable[[], Awaitable[Value]], extra_s: float = 0) -> Value:
        """Run user code outside any enclosing `fence.step`. An exception fails the check; a hang stops the probe."""

        async def outside() -> Value:
            call_sites.CURRENT_SITE.set(None)
            try:
                return await work()
            except (Exception, SystemExit, asyncio.CancelledError) as error:
                if task.cancelling():
                    raise asyncio.CancelledError from None
                raise CheckFailedError(f"{who} raised {self._described(error)}") from error

        async with self._one_at_a_time:
            if self._hang is None:
                task = asyncio.create_task(outside())
                try:
                    await asyncio.wait([task], timeout=self._limit_s + extra_s)
                finally:
                    task.cancel()
                if task.done():
                    return task.result()
                problem = f"{who} hangs: it has not returned within {self._limit_s:g} s"
                self._hang = ProbeStoppedError(problem, advice.HANG)
            raise self._hang

    async def polls(self, longest_s: float) -> AsyncIterator[float]:
        """Yield the elapsed seconds at each poll: at 0, then with backoff, and finally at `timeout_s`.

        One poll falls on the settle time, so that callers can tell whether a lag exceeds it.
        """
        began_s = time.monotonic()
        delays_s = backoff_delays(_FIRST_POLL_S, max(longest_s / _POLLS_IN_A_WAIT, _FIRST_POLL_S))
        elapsed_s = 0.0
        yield elapsed_s
        while elapsed_s < longest_s:
            mark_s = self.settle_s if elapsed_s < self.settle_s < longest_s else longest_s
            await asyncio.sleep(min(next(delays_s), began_s + mark_s - time.monotonic()))
            elapsed_s = time.monotonic() - began_s
            yield elapsed_s

    def record_lag(self, reader: str, lag_s: float) -> None:
        """Track the maximum lag per reader: "observe", "lookup" or "undo"."""
        self.results.lags_s[reader] = max(lag_s, self.results.lags_s.get(reader, 0))

    async def wait_for_searches(self) -> None:
        """Sleep long enough for all writes so far to become visible to the lookup and the undo."""
        await asyncio.sleep(1.5 * max(self.results.lags_s.values(), default=0))

    @property
    def patience_s(self) -> float:
        """How long to wait for an expected change, given the lag measured so far."""
        return max(min(self.settle_s, _PATIENCE_S), 2 * max(self.results.lags_s.values(), default=0))

    # ---- Backend state -----------------------------------------------------------------------------------------------

    async def _run_helper(self, who: str, work: Callable[[], Awaitable[Value]]) -> Value:
        """Run `observe` or `reset`. An exception stops the whole probe."""
        try:
            return await self._limited(who, work)
        except CheckFailedError as failure:
            raise ProbeStoppedError(failure.problem, advice.HELPER) from failure

    async def _read(self) -> Any:
        def copy_in_its_thread() -> Any:
            state = self._observe()
            return state if inspect.isawaitable(state) else snapshot(state)

        async def read() -> Any:
            state = await call_detached(copy_in_its_thread)
            copied = snapshot(state)
            bool(copied == state)  # raises for an array or a data frame, which cannot be compared
            return copied

        return await self._run_helper("observe", read)

    async def observe(self) -> Any:
        """Wait for earlier writes to become visible, and return a copy of the state."""
        await asyncio.sleep(2 * self.results.lags_s.get("observe", 0))
        return await self._read()

    async def begin_scenario(self) -> None:
        """Clear the previous scenario, call `reset` if there is one, and record the start state."""
        for of_last_scenario in (self._steps, self._calls, self._keyed, self.sent):
            of_last_scenario.clear()
        if self._reset is not None:
            await self._run_helper("reset", partial(call_detached, self._reset))
        self.start = await self.observe()
        self._seen = [self.start]

    async def clean_up(self) -> bool:
        """Undo the scenario's remaining effects, unless `reset` will. Return False if the undos fail to do so."""
        if self.tool.undo is None or self.has_reset:
            return True
        for call in reversed(dict.fromkeys(self.sent)):
            if await self.observe() != self.start:
                await self.wait_for_searches()
                with suppress(CheckFailedError):
                    await self.undo(call, with_answer=call.has_succeeded, when="to clean up")
        return bool(await self.observe() == self.start)

    async def wait_for_effect(self, fix: str = "") -> Any:
        """Poll until the state differs from the start state, and return it. Fail the check on timeout."""
        async for elapsed_s in self.polls(self.longest_lag_s):
            if await self._read() != self.start:
                self.record_lag("observe", elapsed_s)
                self._seen.append(await self.observe())
                return self._seen[-1]
        problem = f"the call succeeded, and observe showed no change within {self.longest_lag_s:g} s"
        raise CheckFailedError(problem, "any other state", shortened(repr(self.start)), fix)

    async def expect_still(self, expected: Any, problem: str, fix: str = "") -> None:
        observed = await self.observe()
        if observed != expected:
            raise CheckFailedError(problem, *contrasted(expected, observed), fix)

    async def expect_restored(self, expected: Any, problem: str, fix: str = "") -> None:
        """Poll until the state equals `expected`. Fail the check on timeout."""
        observed = None
        async for elapsed_s in self.polls(self.patience_s):
            observed = await self.observe()
            if observed != expected:
                continue
            if elapsed_s:
                self.results.add_note(advice.EARLY_RETURN)
            return
        # A state seen neither before nor after the call suggests that the undo left a record, such as a refund.
        is_new_state = len(self._seen) > 1 and observed not in self._seen
        raise CheckFailedError(
            problem, *contrasted(expected, observed), fix, hint=advice.RECORDS if is_new_state else ""
        )

    # ---- Calls -------------------------------------------------------------------------------------------------------

    async def open_call(self, changes: Arguments | None = None) -> ProbedCall:
        """Create a call and capture its arguments and `before` state, without running the tool."""
        arguments = self._arguments | (changes or {})

        async def open_it() -> ProbedCall:
            given = await reach_function(self._invoker, arguments, None)
            self._masks.append(given.redact)
            call = ProbedCall(given, self._keyed)
            await call.open()
            return call

        call = await self._limited("preparing the call (its arguments, key, resource, labels and before)", open_it)
        self._calls[call] = arguments
        return call

    async def send(self, call: ProbedCall, how: str = "is sent", *, traffic: Traffic | None = None) -> None:
        """Run one attempt of the tool. Store its outcome in `call` and its network exchanges in `traffic`."""
        self.results.calls += 1
        self.sent.append(call)
        index = len(self._steps)
        self._steps.append(f"{self.name_of(call)} {how}")
        began_s = time.monotonic()
        call.traffic = traffic
        has_fault = traffic is not None and traffic.fault is not None
        attempt = partial(reach_function, self._invoker, self._calls[call], call)
        with nullcontext() if traffic is None else self._watching(traffic):
            await self._limited("the tool", attempt, _RECONNECTING_S if has_fault else 0)
        if traffic is not None and traffic.played:
            self.record(f"the tool {self.outcome_of(call)}")
        else:
            self._steps[index] += f", and {self.outcome_of(call)}"
        if not has_fault and time.monotonic() - began_s > (self.tool.max_timeout_ms or self.tool.timeout_ms) / 1000:
            self.results.add_note("a call took longer than the tool's timeout, so the fence would have found it late")
        if call.is_refused and call.answer is None:
            await self._limited("the undo of an inner call", partial(call.undo_inner_calls, with_answer=True))

    @contextmanager
    def _watching(self, traffic: Traffic) -> Iterator[None]:
        """Watch the tool's sockets, and record any injected fault as a step even if the tool then hangs."""
        try:
            with watching(traffic):
                yield
        finally:
            self.has_seen_exchange |= any(exchange.is_answered for exchange in traffic.exchanges)
            if traffic.played:
                traffic.played = self._masked(traffic.played)
                self.record(traffic.played)

    async def undo(self, call: ProbedCall, *, with_answer: bool, when: str = "") -> None:
        """Run the undo, with up to two retries if it raises. `when` only describes the step in the report."""
        answer = "with the answer" if with_answer else "without an answer"
        self.record(f"the undo of {self.name_of(call)} runs {answer}{when and ', '}{when}")
        failures: list[CheckFailedError] = []
        for delay_s in (0, self.patience_s / 4, self.patience_s * 3 / 4):
            await asyncio.sleep(delay_s)
            self.results.undos += 1
            try:
                await self._limited("the undo", partial(call.undo, with_answer=with_answer))
            except CheckFailedError as failure:
                failures.append(failure)
                continue
            if failures:
                self.results.add_note(f"{failures[0].problem}, and succeeded when it was retried")
            return
        raise failures[0]

    async def look_up(self, call: ProbedCall, when: str) -> bytes | None:
        """Run the tool's lookup. Return the serialized result, or None if it finds no effect."""
        step = f"lookup is asked for {self.name_of(call)}, {when}"
        if step not in self._steps:
            self.record(step)
        return await self._limited("lookup", call.look_up)

"""What a probe supplies to the shared scenarios (a tool, an undo and `observe`), and how states are compared.

The tool's *settle* time is how long after its timeout a request can still land. Backends may be eventually consistent,
so waits scale with the lag measured so far. An expected change is polled for. A state that should not change is read
after twice the lag of `observe`. With no settle time and no lag, as in `mcp probe`, each comparison reads once.
"""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

from epochfence.system.backoff import backoff_delays
from epochfence.testing.probing import advice
from epochfence.testing.probing.recorder import CheckFailedError, ProbeRecorder

_BASE_WAIT_S = 2.0  # how long an undo gets to become visible or to stop raising, if no lag has been measured
_FIRST_POLL_S = 0.02
_POLLS_PER_WAIT = 20


class CallOutcome(Protocol):
    """A sent call with neither outcome is in doubt."""

    declares_no_effect: bool

    @property
    def has_succeeded(self) -> bool: ...


Call = TypeVar("Call", bound=CallOutcome)


class Mismatch(NamedTuple):
    """What to tell the user if the state is not as expected."""

    problem: str
    fix: str = ""


class ProbeTarget(ABC, Generic[Call]):
    def __init__(self, recorder: ProbeRecorder) -> None:
        self.recorder = recorder
        self.results = recorder.results
        self.settle_s = recorder.results.settle_s
        self.start_state: Any = None  # of the backend, when the current scenario began

    # ---- What a probe supplies ---------------------------------------------------------------------------------------

    @abstractmethod
    async def send(self, call: Call, description: str = "is sent") -> None:
        """Run the tool once, and store its outcome in `call`. `description` may label the step in the report."""

    @abstractmethod
    async def undo(self, call: Call, *, with_result: bool, when: str = "") -> None:
        """Run the undo. Raises CheckFailedError if it fails. `when` may label the step in the report."""

    async def undo_again_if_deferred(self, call: Call, expected: Any) -> None:
        """Override this if the probe waits for effects that follow their answer."""

    @abstractmethod
    async def _read_state(self) -> Any:
        """Return a value that `==` can compare, and that later writes do not change."""

    @abstractmethod
    def build_failure(self, mismatch: Mismatch, states: tuple[Any, Any] | None = None) -> CheckFailedError:
        """`states` are the expected and the observed one, if they differ."""

    def _get_restore_hint(self, observed: Any) -> str:
        return ""

    # ---- Lag ---------------------------------------------------------------------------------------------------------

    async def poll(self, timeout_s: float) -> AsyncIterator[float]:
        """Yield the elapsed seconds at each poll: at 0, then with backoff, and finally at `timeout_s`.

        One poll falls on the settle time, so that callers can tell whether a lag exceeds it.
        """
        started_s = time.monotonic()
        delays_s = backoff_delays(_FIRST_POLL_S, max(timeout_s / _POLLS_PER_WAIT, _FIRST_POLL_S))
        elapsed_s = 0.0
        yield elapsed_s
        while elapsed_s < timeout_s:
            boundary_s = self.settle_s if elapsed_s < self.settle_s < timeout_s else timeout_s
            await asyncio.sleep(min(next(delays_s), started_s + boundary_s - time.monotonic()))
            elapsed_s = time.monotonic() - started_s
            yield elapsed_s

    def record_lag(self, reader: str, lag_s: float) -> None:
        """Track the maximum lag per reader: "observe", "lookup" or "undo"."""
        self.results.lags_s[reader] = max(lag_s, self.results.lags_s.get(reader, 0))

    @property
    def observe_lag_s(self) -> float:
        """The longest time so far from a tool's return until `observe` showed its effect."""
        return self.results.lags_s.get("observe", 0)

    async def wait_out_lag(self) -> None:
        """Sleep long enough for all writes so far to become visible to the lookup and the undo."""
        await asyncio.sleep(1.5 * max(self.results.lags_s.values(), default=0))

    @property
    def wait_timeout_s(self) -> float:
        """How long to wait for an expected change, given the lag measured so far."""
        return max(min(self.settle_s, _BASE_WAIT_S), 2 * max(self.results.lags_s.values(), default=0))

    # ---- Comparing states --------------------------------------------------------------------------------------------

    async def observe(self) -> Any:
        """Wait for earlier writes to become visible, and return a copy of the state."""
        await asyncio.sleep(2 * self.observe_lag_s)
        return await self._read_state()

    async def wait_for_change(self) -> Any:
        """Poll for as long as the measured lag suggests, and return the new state, or the start state on timeout."""
        async for _ in self.poll(self.wait_timeout_s):
            state = await self.observe()
            if state != self.start_state:
                return state
        return self.start_state

    async def expect_unchanged(self, expected: Any, problem: str, fix: str = "") -> None:
        observed = await self.observe()
        if observed != expected:
            raise self.build_failure(Mismatch(problem, fix), (expected, observed))

    async def expect_restored(self, expected: Any, problem: str, fix: str = "") -> None:
        """Poll until the state equals `expected`. Fail the check on timeout."""
        observed = None
        async for elapsed_s in self.poll(self.wait_timeout_s):
            observed = await self.observe()
            if observed != expected:
                continue
            if elapsed_s:
                self.results.add_note(advice.EARLY_RETURN_NOTE)
            return
        failure = self.build_failure(Mismatch(problem, fix), (expected, observed))
        failure.hint = self._get_restore_hint(observed)
        raise failure

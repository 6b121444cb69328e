"""The way from a caller's thread or event loop to the core, which runs in the event loop of its fence."""

from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, TypeVar

from epochfence.agents.history.model_messages import FenceAwayError
from epochfence.agents.history.step_outcomes import StepOutcomes
from epochfence.agents.scope import call_sites
from epochfence.calls import Calls
from epochfence.calls.exclusive_runs import SupersededError
from epochfence.clients.connections.interface import ConnectionClosedError, Home
from epochfence.errors import ClusterError, MisplacedError
from epochfence.system.event_loops import running_loop, wait_for_coroutine

Value = TypeVar("Value")


@dataclass(frozen=True)
class CoreHandle:
    """The core of a fence, for callers in any thread and event loop of its process."""

    calls: Calls
    home: Home
    calls_outside: dict[object, Counter[str]] = field(default_factory=dict)
    """For each open transaction: how often each tool was called outside of any site since its start."""
    callers_of_keys: Counter[str] = field(default_factory=Counter)
    """The number of callers that wait for each key."""
    steps: StepOutcomes = field(default_factory=StepOutcomes)
    show_errors: bool = True

    def soon(self, function: Callable[[], object]) -> None:
        """Call a function in the fence's event loop, before any work that is handed over later."""
        if running_loop() is self.home.loop:
            function()
            return
        with suppress(RuntimeError):  # the loop is closed
            self.home.loop.call_soon_threadsafe(function)

    def require_this_process(self) -> None:
        """Raise MisplacedError in a forked child."""
        if not self.home.is_this_process:
            raise MisplacedError(
                "this fence was opened before the process was forked, and its event loop is not here: open a fence in "
                "each process, after the fork"
            )

    async def do(self, work: Callable[[], Coroutine[Any, Any, Value]], name: str) -> Value:
        """Await work in the fence's event loop. Raises FenceAwayError with this name if the log does not answer."""
        self.require_this_process()
        try:
            return await self.home.do(work())
        except (ClusterError, ConnectionClosedError) as error:
            raise _report_away(name, error) from error
        except SupersededError as error:
            call_sites.note_fatal(error)
            raise

    def wait_for(self, work: Callable[[], Coroutine[Any, Any, Value]], name: str) -> Value:
        """Block until work in the fence's event loop has ended. Raises MisplacedError in that loop itself."""
        self.require_this_process()
        if running_loop() is self.home.loop:
            raise MisplacedError(
                f"{name} is a plain function, and was called in the event loop of its fence, which would wait for "
                "itself: make it `async def`, or call it in a thread"
            )
        coroutine = work()
        try:
            return wait_for_coroutine(coroutine, self.home.loop, closed_error=ConnectionClosedError)
        except (ClusterError, ConnectionClosedError) as error:
            raise _report_away(name, error) from error
        except SupersededError as error:
            call_sites.note_fatal(error)
            raise


def _report_away(name: str, error: ClusterError | ConnectionClosedError) -> FenceAwayError:
    """Make the error for the caller, and note it for the model's calls around."""
    away = FenceAwayError(f"{name}: {'the fence is closed' if isinstance(error, ConnectionClosedError) else error}")
    call_sites.note_fatal(away)
    return away

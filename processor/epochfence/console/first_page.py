"""The data behind the console's dashboard, kept current in the background so that requests never wait for the log.

One thread tracks the escalated calls, which are waiting for an operator. Another counts the recent calls by outcome. An
`Archive` is a reader of the log, and a `Story` is a call's summary.
"""

import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from epochfence.audit.archive import Archive
from epochfence.audit.escalated_calls import DecisionTailer, EscalatedCalls
from epochfence.audit.outcome_counts import CallIndex, Group
from epochfence.audit.time_ranges import fetch_offset_for_time
from epochfence.console.charts import interval_ms
from epochfence.console.groups import EscalatedGroup, group_escalated, merge_other_problems
from epochfence.errors import EpochfenceError
from epochfence.logger import Log
from epochfence.stories import State, Story
from epochfence.system.clock import wall_clock_ms

log = Log()

_LOOK_EVERY_S = 1.0
_COST_FACTOR = 10
"""To limit CPU use, each recount is followed by a delay of this many times its duration."""
_FORGET_EVERY_S = 60.0
_STALE_S = 30.0
_END_S = 2.0
_MAX_BUCKETS = 3_000
"""Far more than a chart has bars, to leave resolution for zooming in."""


class Counts(NamedTuple):
    """Call counts within the dashboard's time window. `over_time` has buckets of `width_ms`."""

    by_tool: dict[str, Counter[State]]
    over_time: dict[int, Counter[State]]
    width_ms: int
    groups: list[Group]


class FirstPage(NamedTuple):
    waiting: list[Story]
    """The escalated calls."""
    counts: Counts | None
    """None until the time window has been read."""
    trouble: str
    """Why the data may be stale, or ""."""
    groups: list[EscalatedGroup]


class LogFollower:
    """A context manager that tails the log. Each of its threads opens its own reader.

    Entering blocks until the escalated calls are loaded, and re-raises any error from loading them.
    """

    def __init__(self, open_archive: Callable[[], Archive], window_ms: int) -> None:
        self.window_ms = window_ms
        self._open_archive = open_archive
        self._waiting: tuple[list[Story], list[EscalatedGroup]] = [], []
        self._counts: Counts | None = None
        self._errors: dict[str, Exception] = {}
        self._read_at_s = time.monotonic()
        self._has_looked = threading.Event()
        self._over = threading.Event()
        self._threads = [
            threading.Thread(target=self._run_until_closed, args=(work,), daemon=True)
            for work in (self._follow_waiting, self._follow_counts)
        ]

    def __enter__(self) -> "LogFollower":
        self._threads[0].start()
        self._has_looked.wait()
        for error in list(self._errors.values()):
            self._over.set()
            raise error
        return self

    def begin_counting(self) -> None:
        """Start the counting thread. Call once, after the server is up: counting would greatly slow its startup."""
        self._threads[1].start()

    def __exit__(self, *_: object) -> None:
        self._over.set()
        for thread in filter(threading.Thread.is_alive, self._threads):
            thread.join(_END_S)

    def view(self) -> FirstPage:
        errors = [str(error) or type(error).__name__ for error in list(self._errors.values())]
        if time.monotonic() - self._read_at_s > _STALE_S:
            errors.append(f"it has not answered for more than {_STALE_S:.0f} s")
        stories, groups = self._waiting
        return FirstPage(stories, self._counts, f"The log cannot be read: {errors[0]}" if errors else "", groups)

    def _run_until_closed(self, work: Callable[[], None]) -> None:
        """Restart `work` after any error. The error is stored under its function name until `work` clears it."""
        while not self._over.is_set():
            try:
                work()
            except Exception as error:
                if not isinstance(error, EpochfenceError):
                    log.exception("the console has found a bug in itself")
                self._errors[work.__name__] = error
                self._has_looked.set()
                self._over.wait(5 * _LOOK_EVERY_S)

    def _follow_waiting(self) -> None:
        """Poll the escalated calls until the follower is closed."""
        waiting = EscalatedCalls(self._open_archive())
        while True:
            waiting.refresh()
            stories = waiting.summaries
            if stories != self._waiting[0]:
                self._waiting = stories, group_escalated(stories)
            self._read_at_s = time.monotonic()
            self._errors.pop("_follow_waiting", None)
            self._has_looked.set()
            if self._over.wait(_LOOK_EVERY_S):
                return

    def _follow_counts(self) -> None:
        """Recount the window's calls whenever decisions arrive, and periodically to evict old calls."""
        archive = self._open_archive()
        since_ms = max(0, wall_clock_ms() - self.window_ms)
        topic = archive.facts.decisions_topic
        new = DecisionTailer(
            archive, {n: fetch_offset_for_time(archive.partition(n), topic, since_ms) for n in archive.partitions}
        )
        counted_at_s = float("-inf")
        pause_s = 0.0
        with CallIndex() as overview:
            while not self._over.wait(pause_s):
                has_changed = time.monotonic() - counted_at_s > _FORGET_EVERY_S
                for decision in new.read():
                    overview.add(decision)
                    has_changed = True
                    if self._over.is_set():
                        return
                began_s = time.monotonic()
                if has_changed:
                    overview.evict(wall_clock_ms() - self.window_ms)
                    self._counts = _counts_of(overview)
                    counted_at_s = began_s
                self._errors.pop("_follow_counts", None)
                pause_s = max(_LOOK_EVERY_S, _COST_FACTOR * (time.monotonic() - began_s))


def _counts_of(overview: CallIndex) -> Counts:
    width_ms = interval_ms(overview.span_ms(), _MAX_BUCKETS)
    return Counts(
        overview.count_by_tool(),
        overview.count_over_time(width_ms),
        width_ms,
        merge_other_problems(overview.count_by_reason()),
    )

"""`epochfence backup --every`: repeats the run, and serves its probes and metrics.

An error in the first run ends the command, because it is most likely a wrong setting. A later one is logged, and the
next run tries again: the age of the recovery point then grows until it raises the alert.
"""

import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from epochfence.audit.backups.stores import Store
from epochfence.errors import EpochfenceError
from epochfence.log.kafka.reader import Stopped
from epochfence.logger import Logger
from epochfence.operations.backing_up.damage import read_newest_point
from epochfence.operations.backing_up.live_logs import LiveLog
from epochfence.operations.backing_up.run import BackupResult, OvertakenError, back_up
from epochfence.operations.status_endpoint import LoopStatus
from epochfence.system.clock import wall_clock_ms

log = Logger()

DEFAULT_ADDRESS = "127.0.0.1:9462"  # below the publisher's port
_STUCK_AFTER_S = 900.0
_LATE_AFTER_S = 60.0  # beyond two intervals
_STOP_POLL_S = 0.1


class BackupStatus(LoopStatus):
    def __init__(self, interval_s: float) -> None:
        super().__init__(_STUCK_AFTER_S)
        self.interval_s = interval_s
        self.current_at_ms = wall_clock_ms()  # in a location without a point, the age counts from the start
        self.failure: str | None = "its first run has not ended yet"
        self.failure_count = 0

    @property
    def age_s(self) -> float:
        return (wall_clock_ms() - self.current_at_ms) / 1000

    def record_failure(self, reason: str) -> None:
        """The backup is not ready until a run succeeds."""
        self.failure = reason
        self.failure_count += 1

    def list_problems(self) -> list[str]:
        reasons = [self.failure] if self.failure else []
        if self.age_s > 2 * self.interval_s + _LATE_AFTER_S:
            reasons.append(f"no run has succeeded for {self.age_s:.0f} s")
        return reasons

    def collect(self) -> Iterable[Metric]:
        help_text = "Time since the newest recovery point last had the whole log: what losing the log now would cost."
        yield GaugeMetricFamily("epochfence_backup_age_seconds", help_text, self.age_s)
        yield GaugeMetricFamily("epochfence_backup_interval_seconds", "The value of --every.", self.interval_s)
        yield CounterMetricFamily("epochfence_backup_failures", "Runs that failed or found damage.", self.failure_count)


def back_up_continuously(
    open_log: Callable[[Callable[[], bool]], LiveLog],
    store: Store,
    status: BackupStatus,
    should_stop: Callable[[], bool],
    *,
    prune: bool,
) -> None:
    """Run until `should_stop`. The log is opened for each run, since another may have taken its name."""
    should_stop = status.with_heartbeat(should_stop)

    def stop_if_asked(message: str) -> None:
        if should_stop():
            raise Stopped

    if (newest := read_newest_point(store).point) is not None:
        status.current_at_ms = newest.time_ms  # or each restart would reset the age
    last: BackupResult | None = None
    idle_runs = 0
    with suppress(Stopped):
        while not should_stop():
            next_run_s = time.monotonic() + status.interval_s
            try:
                with closing(open_log(should_stop)) as source:
                    last = back_up(
                        source,
                        store,
                        prune=prune,
                        known_point=0 if last is None else last.point.number,
                        idle_runs=idle_runs,
                        progress=stop_if_asked,
                        on_damage=status.record_failure,
                    )
            except OvertakenError as error:
                log.warning("another backup writes to this location", why=str(error))
                continue  # at once, to learn how current the other's point is
            except EpochfenceError as error:
                if last is None:
                    raise
                status.record_failure(str(error))
                log.error("the backup has failed, and tries again", why=str(error))
            else:
                status.current_at_ms, status.failure = last.current_at_ms, None
                idle_runs += not last.is_new
                if last.is_new or last.deleted_count:
                    log.info("backed up", point=last.point.number, deleted_objects=last.deleted_count)
            while time.monotonic() < next_run_s and not should_stop():
                time.sleep(_STOP_POLL_S)

"""Processors that are killed, suspended, doubled, restarted, or have a clock that jumps."""

import time
from pathlib import Path
from typing import Any

from tests.chaos.preloaded import compiled
from tests.chaos.stage import RESTART_LIMIT_S, Stage
from tests.support.processes.processor_process import RunningProcessor
from tests.support.programs.held_processor import POINTS
from tests.support.servers.cluster import Cluster

HOUR_S = 3_600
SUSPENDED_S = 17.0
"""Longer than the session timeout, and than the transaction timeout with the pause in which a broker looks for it."""
TWINS_S = 25.0
ENDS_MAX = 12
"""Two runs of two workers each, which wait 5 s after the first exit code 5, and longer each time."""


def kill_at_each_step(stage: Stage) -> str:
    """kill -9 at every step of the loop, and a restart at once."""
    told = []
    with stage.pouring_late():
        for point in POINTS:
            victim = stage.held(point)
            stage.decided_more(60)
            victim.hold()
            stage.until(victim.is_held, f"it stands at {point}")
            victim.kill()
            stage.strike(limit_s=RESTART_LIMIT_S)
            victim.release()
            victim.start()
            stage.recovered()
            told.append(f"{point} {stage.watch.recovery(stage.strikes[-1])[0]:.1f} s")
            assert victim.stop() == 0
        last = stage.processor()
        stage.decided_more(60)
    del last
    return f"restarted: {', '.join(told)}"


def kill_without_warning(stage: Stage) -> str:
    """kill -9 at a moment that is not chosen, and a restart at once."""
    victim = stage.processor()
    with stage.pouring():
        for _ in range(6):
            stage.decided_more(80)
            victim.kill()
            stage.strike(limit_s=RESTART_LIMIT_S)
            victim.start()
            stage.recovered()
    return "6 times"


def suspended_before_the_offsets(stage: Stage) -> str:
    """SIGSTOP past both timeouts just before send_offsets, then SIGCONT."""
    return _suspended(stage, "offsets")


def suspended_after_the_offsets(stage: Stage) -> str:
    """SIGSTOP past both timeouts just after send_offsets, then SIGCONT."""
    return _suspended(stage, "commit")


def _suspended(stage: Stage, point: str) -> str:
    sleeper = stage.held(point, slot="sleeper")
    keeper = stage.keep(sleeper)
    heir = stage.keep(stage.processor(slot="heir"))
    with stage.pouring():
        sleeper.hold()
        stage.until(sleeper.is_held, f"it stands at {point}")
        sleeper.suspend()
        stage.strike()
        time.sleep(SUSPENDED_S)
        sleeper.release()
        sleeper.resume()
        stage.recovered()
        before = len(sleeper.readies())
        stage.until(lambda: bool(keeper.ends) or len(sleeper.readies()) > before, "it has noticed")
        stage.decided_more(100)
    return f"measured from SIGSTOP; the stopped processor: {keeper.told()}; the second one: {heir.told()}"


def rolling_restart_of_workers(stage: Stage) -> str:
    """Three slots, each stopped and started again, one after another."""
    slots = [stage.processor(slot=name) for name in ("a", "b", "c")]
    with stage.pouring():
        for slot in slots:
            stage.strike()
            assert slot.stop() == 0, slot.excerpt()
            slot.start()
            slot.wait_ready()
            stage.recovered()
    return "three slots"


def workers_that_come_and_go(stage: Stage) -> str:
    """A slot stays; another joins and leaves every few seconds, in turn by SIGTERM and by kill -9."""
    steady = stage.keep(stage.processor(slot="steady"))
    guest = stage.sandbox.processor(slot="guest")
    with stage.pouring():
        for number in range(6):
            guest.start()
            guest.wait_ready()
            stage.decided_more(60)
            stage.strike()
            if number % 2:
                guest.kill()
            else:
                assert guest.stop() == 0, guest.excerpt()
            stage.recovered()
    return f"6 times; the other worker: {steady.told()}"


def two_runs_with_one_slot(stage: Stage) -> str:
    """Two supervised runs of two workers each with the same slots: they fence each other, and do not storm."""
    with stage.pouring_late():
        one, two = (stage.sandbox.processor("--workers", "2", slot="same") for _ in range(2))
        one.start()
        one.wait_ready(times=2)
        stage.decided_more(60)
        stage.strike()
        two.start()
        stage.until(lambda: _count_fenced(one) + _count_fenced(two) > 0, "a worker is fenced")
        time.sleep(TWINS_S)
        ends = [_count_fenced(one), _count_fenced(two)]
        assert sum(ends) <= ENDS_MAX, f"{ends} workers were fenced in {TWINS_S:.0f} s"
        assert two.stop() == 0, two.excerpt()
        stage.recovered()
    return f"{sum(ends)} workers ended with exit code 5 in {TWINS_S:.0f} s; each restart came later"


def _count_fenced(run: RunningProcessor) -> int:
    return run.stderr.read_text("utf-8").count('"exit_code": 5')


def a_clock_that_jumps(stage: Stage) -> str:
    """The clock of the processor's machine jumps an hour ahead, and back, and an hour behind."""
    where = stage.sandbox.directory / "clocked"
    where.mkdir()
    processor = _Clocked(stage.sandbox.cluster, stage.sandbox.prefix, where, cwd=stage.sandbox.directory)
    stage.sandbox.see_to(processor)
    keeper = stage.keep(_started(processor))
    with stage.pouring():
        for shift_s in (HOUR_S, 0, -HOUR_S, 0):
            stage.strike(by_arrival=True)
            processor.set_clock(shift_s)
            stage.recovered()
            stage.decided_more(100)
    dated = stage.dated_off(HOUR_S // 2)
    assert dated, "no decision was dated by the clock that had jumped"
    return f"{dated} decisions have a wrong decided_at_ms; {keeper.told()}"


def _started(processor: RunningProcessor) -> RunningProcessor:
    processor.start()
    processor.wait_ready()
    return processor


class _Clocked(RunningProcessor):
    """One whose wall clock can be set."""

    def __init__(self, cluster: Cluster, prefix: str, directory: Path, **options: Any) -> None:
        super().__init__(cluster, prefix, directory, **options)
        self._clock, self._library = directory / "clock", compiled("shifted_clock", directory)
        self.set_clock(0)

    def set_clock(self, shift_s: int) -> None:
        """From now on its clock is the machine's and so many seconds more."""
        new = self._clock.with_suffix(".new")
        new.write_text(str(shift_s))
        new.replace(self._clock)

    def environment(self) -> dict[str, str]:
        """With the library that shifts the clock."""
        return {**super().environment(), "LD_PRELOAD": str(self._library), "SHIFTED_CLOCK": str(self._clock)}

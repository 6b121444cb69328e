"""Runs the demo's two scenarios on one cluster, and collects their results. story.py defines their calls."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from epochfence.audit.archive import read_decisions
from epochfence.audit.live_sources import ClusterSource
from epochfence.audit.verification.verifier import prove
from epochfence.demo import naive
from epochfence.demo.checks import DemoEvidence
from epochfence.demo.fenced import run_fenced_calls
from epochfence.demo.journal import ScenarioJournal, ScenarioStep
from epochfence.demo.naive import Participant, ScenarioContext
from epochfence.demo.signals import run_interruptibly
from epochfence.demo.story import LATE_CALL, ON_TIME_CALL, SCENARIO_TIMEOUT_S, make_step_condition
from epochfence.demo.world import SeatMap, SeatSnapshot
from epochfence.engine.process.temporary_processor import TemporaryProcessor
from epochfence.log.topics import load_topic_specs
from epochfence.settings import Settings

_PARTITIONS = load_topic_specs()["decisions"].partitions

StepCallback = Callable[[ScenarioStep], None]


@dataclass(frozen=True)
class FencedScenarioResult:
    on_time: SeatSnapshot
    late: SeatSnapshot


def run_naive_scenario(settings: Settings, bootstrap: str, on_step: StepCallback) -> SeatSnapshot:
    """Run the late call without epochs or a processor, so that the last message wins."""
    context = _create_context(settings, bootstrap, on_step, check_health=lambda: None)
    planner = naive.NaivePlanner(context)
    responders = naive.NaiveTool(context), naive.NaiveCompensator(context), naive.NaiveApplication(context)
    with _run_participants(planner, *responders):
        planner.request_seat(LATE_CALL)
        has_written_twice = make_step_condition(context.journal, LATE_CALL.call_id, min_steps=2)
        context.journal.wait_until(has_written_twice, "the application to write twice", SCENARIO_TIMEOUT_S)
    return context.seat_map.get_snapshot(LATE_CALL.call_id)


def run_fenced_scenario(
    settings: Settings, bootstrap: str, processor: TemporaryProcessor, on_step: StepCallback
) -> FencedScenarioResult:
    """Run the on-time call, then the late call, with clients that act only on committed decisions."""
    context = _create_context(settings, bootstrap, on_step, processor.raise_if_exited)
    run_interruptibly(run_fenced_calls(context))
    seats = context.seat_map
    return FencedScenarioResult(seats.get_snapshot(ON_TIME_CALL.call_id), seats.get_snapshot(LATE_CALL.call_id))


def collect_evidence(
    settings: Settings, bootstrap: str, unfenced: SeatSnapshot, fenced: FencedScenarioResult
) -> DemoEvidence:
    """Read back and verify the fenced scenario's log."""
    log = ClusterSource(settings, bootstrap)
    partitions = range(log.facts.partition_count)
    decisions = [record.decision for partition in partitions for record in read_decisions(log, partition)]
    return DemoEvidence(unfenced, fenced.on_time, fenced.late, decisions, prove(log))


def _create_context(
    settings: Settings, bootstrap: str, on_step: StepCallback, check_health: Callable[[], None]
) -> ScenarioContext:
    seat_map = SeatMap()
    return ScenarioContext(settings, bootstrap, _PARTITIONS, seat_map, ScenarioJournal(seat_map, on_step, check_health))


@contextmanager
def _run_participants(*participants: Participant) -> Iterator[None]:
    try:
        for participant in participants:
            participant.start()
        yield
    finally:
        for participant in participants:
            participant.request_stop()
        for participant in participants:
            participant.join()

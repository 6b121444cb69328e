"""Runs the demo's two scenarios on one cluster, and collects their results.

In both, call 7 reserves a seat, and its result arrives after the seat was freed again. The naive scenario accepts that
late result. The fenced scenario rejects it, and also runs call 6, which finishes on time.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from epochfence.audit.archive import ClusterSource, read_decisions
from epochfence.audit.verify import prove
from epochfence.demo.fenced import act_fenced
from epochfence.demo.journal import SceneJournal, SceneStep
from epochfence.demo.naive import NaiveApplication, NaiveCompensator, NaivePlanner, NaiveTool, Participant, Scene
from epochfence.demo.stage import act
from epochfence.demo.story import IN_TIME, LATE, writes
from epochfence.demo.verdict import Evidence
from epochfence.demo.world import Sight, World
from epochfence.engine.process.temporary_processor import Processor
from epochfence.log.topics import load_topic_specs
from epochfence.protocol.decisions import Decision
from epochfence.settings import Settings

_SCENE_TIMEOUT_S = 45.0
_PARTITIONS = load_topic_specs()["decisions"].partitions

Show = Callable[[SceneStep], None]


@dataclass(frozen=True)
class FencedHalf:
    """The final seat state of both calls."""

    in_time: Sight
    late: Sight


def naive_half(settings: Settings, bootstrap: str, show: Show) -> Sight:
    """Run the late call without epochs or a processor, so that the last message wins."""
    scene = _scene(settings, bootstrap, show, lambda: None)
    planner = NaivePlanner(scene)
    with _on_stage(planner, NaiveTool(scene), NaiveCompensator(scene), NaiveApplication(scene)):
        planner.ask(LATE)
        written = writes(scene.journal, LATE.call_id, 2)
        scene.journal.wait_until(written, "the application to write twice", _SCENE_TIMEOUT_S)
    return scene.world.seen_by(LATE.call_id)


def fenced_half(settings: Settings, bootstrap: str, processor: Processor, show: Show) -> FencedHalf:
    """Run the on-time call, then the late call, with clients that act only on committed decisions."""
    scene = _scene(settings, bootstrap, show, processor.raise_if_gone)
    act(act_fenced(scene))
    return FencedHalf(scene.world.seen_by(IN_TIME.call_id), scene.world.seen_by(LATE.call_id))


def gather(settings: Settings, bootstrap: str, naive: Sight, fenced: FencedHalf) -> Evidence:
    """Read back and verify the fenced scenario's log."""
    archive = ClusterSource(settings, bootstrap)
    decisions = [
        decision for number in range(archive.facts.partition_count) for decision in _decisions(archive, number)
    ]
    return Evidence(naive, fenced.in_time, fenced.late, decisions, prove(archive))


def _decisions(archive: ClusterSource, number: int) -> Iterator[Decision]:
    return (decided.decision for decided in read_decisions(archive, number))


def _scene(settings: Settings, bootstrap: str, show: Show, check: Callable[[], None]) -> Scene:
    world = World()
    return Scene(settings, bootstrap, _PARTITIONS, world, SceneJournal(world, show, check))


@contextmanager
def _on_stage(*participants: Participant) -> Iterator[None]:
    try:
        for participant in participants:
            participant.start()
        yield
    finally:
        _leave(participants)


def _leave(participants: Sequence[Participant]) -> None:
    for participant in participants:
        participant.ask_to_leave()
    for participant in participants:
        participant.wait_until_left()

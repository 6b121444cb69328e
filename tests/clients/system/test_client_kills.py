"""Gateways and compensators that are killed before any of their lines, with a tool that is not idempotent.

One life after another on one journal and one log: each is killed before another line, and finds what the one before it
has left. The last of a generation is not killed, and then: no token was acted on twice, every call came to its end, the
log proves itself, and the world is as the log says.
"""

import json
import os
import signal
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

from epochfence.protocol.vocabulary import CommittedBy, Reason, Status
from epochfence.testing import run
from tests.support.logs.kept_cluster import KeptCluster
from tests.support.processes.fork_server import ForkServer
from tests.support.programs.doomed_clients import MODULES

GENERATION = 25
EVERY = int(os.environ.get("EPOCHFENCE_KILL_EVERY", "30"))
"""Of so many points one is tried; 1 tries each of them, which takes minutes."""
OF_JOURNAL = frozenset({"file.py", "statements.py"})


@pytest.fixture
def lives(tmp_path: Path) -> Iterator[ForkServer]:
    with ForkServer(tmp_path) as lives:
        yield lives


def test_killed_before_any_line_nothing_acts_twice_on_a_token(lives: ForkServer) -> None:
    by_module = defaultdict(list)  # sampled separately, so that a short module is never skipped
    for after, line in points_of(lives):
        by_module[line.split(":")[0]].append((after, line))
    points = [point for of_module in by_module.values() for point in of_module[::EVERY]]
    assert {line.split(":")[0] for _, line in points} == set(MODULES.values())
    killed = 0
    for generation in range(0, len(points), GENERATION):
        name = f"generation-{generation}"
        for after, line in points[generation : generation + GENERATION]:
            status = lives.live({"name": name, "kill": line, "after": after})
            assert status in (-signal.SIGKILL, 0), lives.said
            killed += status == -signal.SIGKILL
        assert lives.live({"name": name}) == 0, lives.said
        check(lives, name)
    # A point in the recovery of what an earlier life has left is not in every life.
    assert killed > 0.9 * len(points)


def points_of(lives: ForkServer) -> list[tuple[str | None, str]]:
    """Where lives can be killed: each line of the clients; those of a journal in the middle of what it is for."""
    name = "first"
    # What follows a kill has lines of its own.
    assert lives.live({"name": name, "kill": None}) == 0, lives.said
    seen = {tuple(point) for point in json.loads(lives.path(f"{name}.lines").read_text())}
    recovered = "recovered"
    begins = next(
        line for after, line in sorted(seen, key=str) if after == "_claim_start" and line.startswith("statements")
    )
    assert lives.live({"name": recovered, "kill": begins, "after": "_report_outcome"}) == -signal.SIGKILL
    assert lives.live({"name": recovered, "kill": None}) == 0, lives.said
    seen |= {tuple(point) for point in json.loads(lives.path(f"{recovered}.lines").read_text())}
    return sorted((point for point in seen if is_chosen(*point)), key=str)


def is_chosen(after: str | None, line: str) -> bool:
    return (after is not None) if line.split(":")[0] in OF_JOURNAL else after is None


def check(lives: ForkServer, name: str) -> None:
    """The world and the log at the end of a generation."""

    async def scene() -> None:
        cluster = KeptCluster(lives.path(f"{name}.log"))
        proof = cluster.prove()
        assert proof.holds, proof.findings
        assert cluster.at_rest()
        decisions = [found.decision for found in cluster.decisions()]
        assert Reason.DOUBLE_COMPENSATION not in {decision.reason for decision in decisions}
        world = [line.split() for line in lives.path(f"{name}.world").read_text().splitlines()]
        runs = Counter((call_id, epoch) for what, call_id, epoch in world if what == "reserve")
        assert max(runs.values()) == 1, "a tool was run twice under one token"
        there = Counter(call_id for what, call_id, _ in world if what == "reserve")
        there.subtract(call_id for what, call_id, _ in world if what == "release")
        for decision in {decision.call_id: decision for decision in decisions if decision.status}.values():
            assert decision.status is Status.COMMITTED
            assert there[decision.call_id] == (decision.committed_by is CommittedBy.RESULT), decision

    run(scene())

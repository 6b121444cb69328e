"""A running system goes from an earlier release to this version, slot by slot, while agents call tools."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

from epochfence.agents import Fence
from epochfence.settings import load_settings
from tests.releases import earlier_version, upgrade_replica
from tests.releases.earlier_version import (
    VERSION_0_10_0,
    environment_of,
    unpack_commit,
)
from tests.releases.publishers import Publishers
from tests.releases.replicas import Fleet
from tests.releases.rolling_upgrade import SOME_CALLS, agent, restart, rules_of, slot
from tests.support.processes.verbs import environment, run_verb
from tests.support.servers.cluster import Cluster
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = pytest.mark.rotating(files="other versions and languages")

SLOTS = ("red", "green", "blue")
PARTITIONS = 3
STEPS = [(program, index) for program in ("processor", "publisher", "replica") for index in range(2)]
"""The changelog's order for a fleet, with two of each program."""


@pytest.fixture(scope="module")
def earlier(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The package of 0.1.0."""
    return earlier_version.unpack(tmp_path_factory.mktemp("earlier"))


def test_an_upgrade_loses_and_doubles_no_call(cluster: Cluster, prefix: str, earlier: Path, tmp_path: Path) -> None:
    where = ("--bootstrap-servers", cluster.bootstrap_servers, "--prefix", prefix)
    with Sandbox(cluster, prefix, tmp_path, partitions=PARTITIONS) as sandbox, ExitStack() as stack:
        made = subprocess.run(
            [sys.executable, "-m", "epochfence", "topics", "apply", "--partitions", str(PARTITIONS), *where],
            env=environment_of(earlier),
            capture_output=True,
            check=False,
        )
        assert made.returncode == 0, made.stderr
        slots = [slot(name, sandbox) for name in SLOTS]
        for processor in slots:
            restart(processor, earlier)
        agents = [stack.enter_context(agent("old", tmp_path, sandbox.bootstrap, prefix, environment_of(earlier)))]
        agents[0].wait_for(SOME_CALLS)

        applied = run_verb("topics", "apply", *where)  # the new schemas, so that the old slots can read the new clients
        assert applied.returncode == 0, applied.stderr
        agents.append(stack.enter_context(agent("new", tmp_path, sandbox.bootstrap, prefix, environment())))
        agents[1].wait_for(SOME_CALLS)
        for rules_version in (1, None):
            for processor in slots:
                restart(processor, None, rules_version)
                for one in agents:
                    one.wait_for(SOME_CALLS)
            assert rules_of(sandbox) == ({1} if rules_version == 1 else {4})

        ends = [one.stop() for one in agents]
        for ended in ends:
            assert set(ended.values()) == {"Committed", "Compensated"}
            kinds = Counter("late" if int(call_id.rpartition("-")[2]) % 3 == 0 else "soon" for call_id in ended)
            assert Counter(ended.values())["Compensated"] >= kinds["late"] > 0
        for processor in slots:
            assert processor.stop() == 0
        verified = run_verb("audit", "verify", *where)
        assert verified.returncode == 0, verified.stderr
        sandbox.check()

        old = slot("late", sandbox)
        old.package = earlier
        old.start()
        assert old.wait_exit() == 4
        assert "rules 4" in old.excerpt()


def list_orders():
    return sorted(row.name.partition(".")[0] for row in upgrade_replica.ROWS.iterdir())


async def check_backend(sandbox, outcomes):
    settings = load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=sandbox.prefix)
    confirmed = sorted(order for order, outcome in outcomes.items() if outcome == "done")
    async with Fence.open(upgrade_replica.TOOLS, connection=settings, name=None, tenant=None) as fence:
        await asyncio.to_thread(until, lambda: set(list_orders()) <= set(confirmed), "the last undos")
        with fence.step("old0-timely-0", step=1, tool_call_id="a"):
            assert await upgrade_replica.timely("old0-timely-0") == "booked"
        assert list_orders() == confirmed
        for order in ("old0-timely-0", "old1-lost-0"):
            await fence.rollback(order)
            confirmed.remove(order)
    assert list_orders() == confirmed


def leave_an_undo_waiting(fleet, released):
    old = fleet.start(released)
    assert old.ask("in_step('late', queued, 'ghost')").startswith("NotDone")
    until(lambda: fleet.has_landed("ghost"), "the late effect")
    old.kill()
    assert fleet.items() == ["ghost"]


@pytest.mark.timeout(600)
def test_a_rolling_upgrade_leaves_exactly_the_confirmed_orders(cluster, prefix, tmp_path, monkeypatch):
    """An old replica also dies while its last undo is waiting."""
    monkeypatch.chdir(tmp_path)
    released = unpack_commit(VERSION_0_10_0, tmp_path / "released")
    where = ("--bootstrap-servers", cluster.bootstrap_servers, "--prefix", prefix)
    outcomes = {}

    def start_replica(name, variables):
        return stack.enter_context(agent(name, tmp_path, sandbox.bootstrap, prefix, variables, "upgrade_replica.py"))

    def wait_for_calls():
        for replica in replicas:
            replica.wait_for(SOME_CALLS)

    with Sandbox(cluster, prefix, tmp_path, partitions=2) as sandbox, ExitStack() as stack:
        apply = [sys.executable, "-m", "epochfence", "topics", "apply", "--partitions", "2", *where]
        subprocess.run(apply, env=environment_of(released), check=True)
        slots = [slot(name, sandbox) for name in SLOTS[:2]]
        for processor in slots:
            restart(processor, released)
        replicas = [start_replica(f"old{index}", environment_of(released)) for index in range(2)]
        wait_for_calls()
        publishers = stack.enter_context(Publishers(sandbox))
        fleet = stack.enter_context(Fleet(tmp_path, **publishers.where))
        for index in range(2):
            publishers.restart(index, environment_of(released))
        leave_an_undo_waiting(fleet, released)

        for program, index in STEPS:
            if program == "replica":
                outcomes |= replicas[index].stop()
                replicas[index] = start_replica(f"new{index}", environment())
            elif program == "processor":
                restart(slots[index], None, rules_version=3)
            else:
                publishers.restart(index, environment())
            wait_for_calls()
        for processor in slots:
            restart(processor, None)
            wait_for_calls()
        outcomes |= replicas[0].stop() | replicas[1].stop()

        assert {order.split("-")[1] for order, outcome in outcomes.items() if outcome == "not_done"} == {"late"}
        asyncio.run(check_backend(sandbox, outcomes))
        fleet.start()
        until(lambda: fleet.items() == [], "the undo that was waiting", 120)
        publishers.wait_until_equal_to_the_log()
        assert [processor.stop() for processor in slots] == [0, 0]
        verified = run_verb("audit", "verify", *where)
        assert verified.returncode == 0, verified.stdout + verified.stderr
        sandbox.check()

"""A running system goes from 0.1.0 to this version, slot by slot, while agents of both versions call tools."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.processes.verbs import environment, run_verb
from tests.support.releases import earlier_version
from tests.support.releases.earlier_version import environment_of
from tests.support.releases.rolling_upgrade import SOME_CALLS, agent, restart, rules_of, slot
from tests.support.servers.cluster import Cluster
from tests.support.servers.sandbox import Sandbox

pytestmark = pytest.mark.rotating(one_in=4, files="other versions and languages")

SLOTS = ("red", "green", "blue")
PARTITIONS = 3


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
            assert rules_of(sandbox) == ({1} if rules_version == 1 else {3})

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
        assert "rules 3" in old.excerpt()

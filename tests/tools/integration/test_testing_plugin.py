"""The pytest plugin as a user has it: a project of its own, a pytest of its own, on the face that this suite shows."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient

from tests.support import markdown
from tests.support.processes.verbs import environment
from tests.support.servers.cluster import Cluster

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="programs")]

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs/clients/README.md"

CONFTEST = 'pytest_plugins = ["epochfence.testing.plugin"]\n'
CONTRACT = """
import asyncio

import pytest

from epochfence.testing import MemoryCluster, RealCluster, run
from tests.support.contract import planner

SCENARIOS = [
    planner.a_call_is_opened_and_completed,
    planner.a_late_success_is_rejected,
    planner.a_tool_that_outlives_its_deadline_is_fenced_and_its_late_answer_is_on_record,
]


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_in_memory(memory_cluster: MemoryCluster, scenario) -> None:
    async def scene() -> None:
        async with memory_cluster.connect() as connection:
            await scenario(connection)

    assert memory_cluster.decisions() == []
    run(scene())
    assert memory_cluster.prove().holds


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_on_a_broker(epochfence_cluster: RealCluster, scenario) -> None:
    async def scene() -> None:
        async with epochfence_cluster.connect() as connection:
            assert connection.prefix == epochfence_cluster.prefix
            await scenario(connection)

    asyncio.run(scene())
    proof = epochfence_cluster.prove()
    assert proof.holds
    assert proof.refolded > 0
"""
USES_A_BROKER = """
from pathlib import Path


def test_on_a_broker(epochfence_cluster) -> None:
    Path("prefix").write_text(epochfence_cluster.prefix)
"""
PROCESSOR_HAS_LEFT = """
import asyncio


def test_on_a_broker(epochfence_cluster) -> None:
    async def scene() -> None:
        async with epochfence_cluster.connect():
            pass

    process = epochfence_cluster._processor._process
    process.kill()
    process.wait()
    asyncio.run(scene())
"""


def pytest_of_a_user(folder: Path, **variables: str) -> "subprocess.CompletedProcess[str]":
    """Run pytest over a user's project."""
    env = environment()
    env["PYTHONPATH"] = os.pathsep.join([env["PYTHONPATH"], str(ROOT)])
    # The conftest names the plugin that matters. The others that are installed here take a second to start.
    env["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    command = [sys.executable, "-m", "pytest", "-q", "-rs", "-p", "no:cacheprovider", "--rootdir", str(folder)]
    command += ["--basetemp", str(folder / "temporary"), str(folder)]
    return subprocess.run(
        command, cwd=folder, env={**env, **variables}, capture_output=True, text=True, timeout=240, check=False
    )


def face_of(cluster: Cluster) -> dict[str, str]:
    """The variables with which a user asks for the face that this suite shows."""
    kept = {name: value for name, value in os.environ.items() if name == "EPOCHFENCE_KAFKA_IMAGE"}
    if cluster.kind == "given":
        kept["EPOCHFENCE_BOOTSTRAP_SERVERS"] = cluster.bootstrap_servers
    return {**kept, "EPOCHFENCE_TEST_CLUSTER": cluster.kind}


def given(cluster: Cluster) -> dict[str, str]:
    """The variables with which a user gives this suite's cluster."""
    return {"EPOCHFENCE_TEST_CLUSTER": "given", "EPOCHFENCE_BOOTSTRAP_SERVERS": cluster.bootstrap_servers}


def write(folder: Path, test: str) -> None:
    (folder / "conftest.py").write_text(CONFTEST)
    (folder / "test_mine.py").write_text(test)


def test_both_fixtures_run_a_planners_contract(cluster: Cluster, tmp_path: Path) -> None:
    write(tmp_path, CONTRACT)
    ran = pytest_of_a_user(tmp_path, **face_of(cluster))
    assert "6 passed" in ran.stdout, ran.stdout + ran.stderr


def test_the_quickstarts_test_runs_in_memory_as_the_page_says(tmp_path: Path) -> None:
    assert markdown.blocks(PAGE.read_text("utf-8"), "python") == [CONFTEST]
    quickstart = (ROOT / "docs/guides/kafka-quickstart.md").read_text("utf-8")
    test = markdown.named_programs(quickstart)["test_booking.py"]
    test = test.replace("epochfence_cluster", "memory_cluster").replace("asyncio.run(", "run(")
    write(tmp_path, f"from epochfence.testing import run\n{test}")
    ran = pytest_of_a_user(tmp_path)
    assert "1 passed" in ran.stdout, ran.stdout + ran.stderr


def test_nothing_is_left_on_a_given_cluster(cluster: Cluster, tmp_path: Path) -> None:
    write(tmp_path, USES_A_BROKER)
    ran = pytest_of_a_user(tmp_path, **given(cluster))
    assert "1 passed" in ran.stdout, ran.stdout + ran.stderr
    prefix = (tmp_path / "prefix").read_text()  # others use the cluster too, and make and delete topics of theirs
    topics = AdminClient({"bootstrap.servers": cluster.bootstrap_servers}).list_topics(timeout=60).topics
    assert prefix
    assert [topic for topic in topics if topic.startswith(prefix)] == []


def test_where_the_processor_has_left_the_next_connection_says_so(cluster: Cluster, tmp_path: Path) -> None:
    write(tmp_path, PROCESSOR_HAS_LEFT)
    ran = pytest_of_a_user(tmp_path, **given(cluster))
    assert "the processor stopped with exit code -9" in ran.stdout, ran.stdout + ran.stderr


def test_without_a_container_engine_the_test_is_skipped_and_says_what_else_there_is(tmp_path: Path) -> None:
    write(tmp_path, USES_A_BROKER)
    no_engine = {"DOCKER_HOST": f"unix://{tmp_path}/no-engine.sock"}
    ran = pytest_of_a_user(tmp_path, **no_engine)
    assert "1 skipped" in ran.stdout, ran.stdout + ran.stderr
    assert "EPOCHFENCE_TEST_CLUSTER=local" in ran.stdout
    for variable in ("EPOCHFENCE_TEST_NO_SKIPS", "EPOCHFENCE_REQUIRE_ALL_RINGS"):  # the second is its earlier name
        assert "1 error" in pytest_of_a_user(tmp_path, **no_engine, **{variable: "1"}).stdout

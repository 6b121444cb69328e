"""A pytest plugin with the fixtures that the tests of several parts share.

Integration tests get one broker and one database for the session, and a sandbox of each for each test.
"""

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from xdist.scheduler import LoadFileScheduling

from tests.support.logs.file_log import end_processors
from tests.support.processes.verbs import HELD_SETTINGS
from tests.support.servers.cluster import Cluster, forget, provide, unique_prefix
from tests.support.servers.fenced import Fenced, fence

LONG_MATRIX = "test_a_damaged_topic_ends_right"


class FileScheduling(LoadFileScheduling):
    """The cells of the longest matrix share nothing, and would keep one worker busy long after the others are done."""

    def _split_scope(self, nodeid):
        return nodeid if LONG_MATRIX in nodeid else super()._split_scope(nodeid)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    return FileScheduling(config, log) if config.getoption("dist") == "loadfile" else None


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A real broker for the whole session; see tests/support/servers/cluster.py for the faces it has."""
    with provide(tmp_path_factory.mktemp("broker")) as cluster:
        yield cluster


@pytest.fixture
def prefix(request: pytest.FixtureRequest) -> Iterator[str]:
    """A topic prefix that no other test has."""
    prefix = unique_prefix()
    yield prefix
    if "cluster" in request.fixturenames:
        forget(request.getfixturevalue("cluster"), prefix)


@pytest.fixture(scope="module")
def fenced(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fenced]:
    """Topics and a processor for a module's tests of clients: each uses calls of its own."""
    with fence(cluster, tmp_path_factory.mktemp("fenced")) as fenced:
        yield fenced


@pytest.fixture(scope="session")
def postgres():
    """A real PostgreSQL for the whole session."""
    from tests.support.servers import postgres as postgres_server  # `make test` installs no driver

    with postgres_server.provide() as server:
        yield server


@pytest.fixture
def database(postgres) -> str:
    """The URL of a database whose tables no other test has."""
    return postgres.schema()


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    """For a log in a file. Its processor ends with the test."""
    yield tmp_path
    end_processors(tmp_path / "agent.epochfence")


@pytest.fixture
def held_rules(monkeypatch):
    """The first step of an upgrade, without which 0.10.0 and earlier cannot continue a log that this version wrote."""
    monkeypatch.setitem(HELD_SETTINGS, "EPOCHFENCE_RULES_VERSION", "3")
    monkeypatch.setenv("EPOCHFENCE_RULES_VERSION", "3")


@pytest.fixture
def reruns_of_0_9_0(monkeypatch):
    """Earlier releases ran a forgotten call again, so their logs have two calls with one id."""
    monkeypatch.setattr(
        "epochfence.calls.conversation.forgotten_calls.ForgottenCalls.find_repeated", AsyncMock(return_value=None)
    )

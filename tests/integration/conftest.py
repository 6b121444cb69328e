"""The broker and the database that this suite runs on, and a sandbox of each for each test."""

from collections.abc import Iterator

import pytest
from xdist.scheduler import LoadFileScheduling

from tests.support.servers import postgres as postgres_server
from tests.support.servers.cluster import Cluster, forget, provide, unique_prefix
from tests.support.servers.fenced import Fenced, fence
from tests.support.servers.postgres import Postgres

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
def postgres() -> Iterator[Postgres]:
    """A real PostgreSQL for the whole session."""
    with postgres_server.provide() as server:
        yield server


@pytest.fixture
def database(postgres: Postgres) -> str:
    """The URL of a database whose tables no other test has."""
    return postgres.schema()

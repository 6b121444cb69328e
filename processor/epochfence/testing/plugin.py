"""Pytest fixtures. Enable them with `pytest_plugins = ["epochfence.testing.plugin"]` in your conftest.py.

Only `epochfence_cluster` has external requirements, which depend on `EPOCHFENCE_TEST_CLUSTER`:
- `container` (default): a container engine and `epochfence[testing]`.
- `local`: Java 17 and Maven.
- `given`: an existing cluster at `EPOCHFENCE_BOOTSTRAP_SERVERS`.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from epochfence.settings import load_settings, without_keyring
from epochfence.testing.brokers import provide_test_cluster, unique_prefix
from epochfence.testing.direct_calls import unfenced
from epochfence.testing.memory import MemoryCluster
from epochfence.testing.memory_fence import MemoryFence
from epochfence.testing.real_cluster import RealCluster, run_real_cluster


@pytest.fixture
def memory_cluster() -> MemoryCluster:
    """A fresh in-memory cluster with a processor. Use it with `epochfence.testing.run`."""
    return MemoryCluster()


@pytest.fixture
def memory_fence() -> Iterator[Callable[..., MemoryFence]]:
    """A factory with the arguments of `MemoryFence.start`. Its fences are closed at teardown."""
    with ExitStack() as stack:

        def start(tools: Iterable[object], **options: Any) -> MemoryFence:
            return stack.enter_context(MemoryFence.start(tools, **options))

        yield start


@pytest.fixture
def unfenced_tools() -> Iterator[None]:
    """The test runs within `unfenced()`, so it can call fenced tools like ordinary functions."""
    with unfenced():
        yield


@pytest.fixture(scope="session")
def epochfence_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCluster]:
    """A real broker, topics and processor shared by the whole session. Tests must use distinct call ids."""
    with provide_test_cluster(tmp_path_factory.mktemp("epochfence-broker")) as cluster:
        settings = without_keyring(
            load_settings(bootstrap_servers=cluster.bootstrap_servers, topic_prefix=unique_prefix())
        )
        with run_real_cluster(settings, cluster.bootstrap_servers) as running_cluster:
            yield running_cluster

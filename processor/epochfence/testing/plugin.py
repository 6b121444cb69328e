"""Fixtures for pytest: `pytest_plugins = ["epochfence.testing.plugin"]` in your conftest.py.

Only `epochfence_cluster` needs another program: a container engine, and `epochfence[testing]`. With
`EPOCHFENCE_TEST_CLUSTER=local` it needs Java 17 and Maven instead, and with `given` a cluster at
`EPOCHFENCE_BOOTSTRAP_SERVERS`.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from epochfence.settings import load_settings
from epochfence.testing.brokers import provide, unique_prefix
from epochfence.testing.direct_calls import unfenced
from epochfence.testing.memory import MemoryCluster
from epochfence.testing.memory_fence import MemoryFence
from epochfence.testing.real_cluster import RealCluster, real_cluster


@pytest.fixture
def memory_cluster() -> MemoryCluster:
    """A cluster in memory with a processor, new for each test. Use it with `epochfence.testing.run`."""
    return MemoryCluster()


@pytest.fixture
def memory_fence() -> Iterator[Callable[..., MemoryFence]]:
    """`MemoryFence.start`. A fence that the test leaves open is closed after it."""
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
    """A real broker with topics and a real processor for the whole session. Each test needs call_ids of its own."""
    with provide(tmp_path_factory.mktemp("epochfence-broker")) as cluster:
        settings = load_settings(bootstrap_servers=cluster.bootstrap_servers, topic_prefix=unique_prefix())
        with real_cluster(settings, cluster.bootstrap_servers) as real:
            yield real

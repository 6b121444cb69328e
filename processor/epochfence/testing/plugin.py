"""Pytest fixtures. Enable them with `pytest_plugins = ["epochfence.testing.plugin"]` in your conftest.py.

Only `epochfence_cluster` has external requirements, which depend on `EPOCHFENCE_TEST_CLUSTER`:
- `container` (default): a container engine and `epochfence[testing]`.
- `local`: Java 17 and Maven.
- `given`: an existing cluster at `EPOCHFENCE_BOOTSTRAP_SERVERS`.
"""

import linecache
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from types import CoroutineType, FunctionType
from typing import Any

import pytest

from epochfence.agents.fence import Fence
from epochfence.settings import load_settings
from epochfence.stories.probe_report import ProbeReport
from epochfence.testing.brokers import provide_test_cluster, unique_prefix
from epochfence.testing.direct_calls import unfenced
from epochfence.testing.memory import MemoryCluster
from epochfence.testing.memory_fence import MemoryFence
from epochfence.testing.real_cluster import RealCluster, run_real_cluster

_FACTORY_USAGE = "memory_fence is a factory: write `with memory_fence([tool]) as fence:`, and use that fence"
_USAGE_BY_MISUSE = {
    r"with memory_fence( as |:)|\bmemory_fence\(\)": _FACTORY_USAGE,
    r"(async with|await) memory_fence\(": "in async code, write `async with MemoryFence.open([tool]) as fence:`",
    r"with memory_cluster( as |:)|\bmemory_cluster\(": "write `async with memory_cluster.connect() as connection:`",
    r"with unfenced_tools\b|\bunfenced_tools\(": "unfenced_tools applies to the whole test: just call the tool",
    r"with unfenced:": "write `with unfenced():`",
}
_MEMORY_FENCE_ATTRIBUTES = ("delay_next", "lose_next_request", "lose_next_answer", "alerts", "cluster")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(call: "pytest.CallInfo[None]") -> None:
    """Add the fix to the failure of a test that misused a fixture, or forgot to await `probe`."""
    if call.excinfo is None:
        return
    error = call.excinfo.value
    if type(error) is TypeError:
        frame = call.excinfo.traceback[-1]
        statement = linecache.getline(str(frame.path), frame.lineno + 1)
        for pattern, usage in _USAGE_BY_MISUSE.items():
            if re.search(pattern, statement):
                error.add_note(usage)
    if type(error) is not AttributeError:
        return
    target = error.obj
    if type(target) is FunctionType and target.__module__ == __name__:
        error.add_note(_FACTORY_USAGE)
    elif type(target) in (Fence, MemoryCluster) and error.name in _MEMORY_FENCE_ATTRIBUTES:
        error.add_note(f"only a MemoryFence has {error.name}: write `with MemoryFence.start([tool]) as fence:`")
    elif type(target) is MemoryFence:
        error.add_note(f"a MemoryFence is a Fence that also has {', '.join(_MEMORY_FENCE_ATTRIBUTES)}")
    elif type(target) is ProbeReport:
        error.add_note("write `assert report.ok, report`. The details are in report.findings")
    elif type(target) is FunctionType and hasattr(target, "__fenced__") and error.name in ("undo", "lookup"):
        error.add_note(f'to test the {error.name}, write probe_blocking(tool, {{"NAME": VALUE}}, observe=FUNCTION)')
    elif (
        type(target) is CoroutineType and target.__qualname__ == "probe" and "epochfence" in target.cr_code.co_filename
    ):
        error.add_note("probe is async: write `await probe(…)`, or probe_blocking(…) in a plain test")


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
        settings = load_settings(bootstrap_servers=cluster.bootstrap_servers, topic_prefix=unique_prefix())
        with run_real_cluster(settings, cluster.bootstrap_servers) as running_cluster:
            yield running_cluster

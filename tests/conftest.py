"""The hooks and fixtures of all suites."""

import gc
import logging
import signal
import subprocess
import sys
from collections.abc import Generator
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from epochfence.logger import CONNECTION_FAILURE_THROTTLE
from tests.support.runner import warm_start

pytest_plugins = ["tests.support.fixtures", "tests.support.runner.rotation", "tests.support.runner.timing"]

gc.disable()

# A shell that runs the tests in the background has them ignore Ctrl-C, and so would every process that they start.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Each run tries the same examples, and a busy machine fails none. `--hypothesis-profile=default` tries new ones.
settings.register_profile("seeded", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("seeded")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, Any, Any]:
    """The garbage collector skips the imported modules and collected tests. That saves a fifth of the time."""
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture(autouse=True, scope="module")
def cheap_garbage_collection(request: pytest.FixtureRequest) -> None:
    """Skip what earlier test files have imported and cached. A collection of all that takes a second."""
    # This also closes forgotten Kafka clients. If their broker is gone, each one connects twenty times a second.
    gc.collect()
    # A frozen client would never be closed.
    if request.path.parent.name != "integration":
        gc.freeze()
        gc.set_threshold(20_000)


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.path.parent.name == "integration":
        item.add_marker(pytest.mark.integration)


@pytest.fixture(autouse=True)
def logs_as_in_a_new_process() -> None:
    """A verb that runs inside a test configures the logs of the process. A later test would then miss its lines."""
    if structlog := sys.modules.get("structlog"):
        structlog.reset_defaults()
    logging.getLogger("epochfence.librdkafka").setLevel(logging.NOTSET)
    CONNECTION_FAILURE_THROTTLE.reset()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Choose how the test and its fixtures start processes. See tests/support/runner/warm_start.py."""
    is_warm = warm_start.IS_WANTED and not item.get_closest_marker("cold_start")
    subprocess.Popen = warm_start.WarmPopen if is_warm else warm_start.ColdPopen

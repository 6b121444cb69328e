"""The hooks and fixtures of all rings."""

import gc
import logging
import sys
from collections.abc import Generator
from typing import Any

import pytest

gc.disable()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, Any, Any]:
    """The garbage collector skips the imported modules and collected tests. That saves a fifth of the time."""
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture(autouse=True)
def logs_as_in_a_new_process() -> None:
    """A verb that runs inside a test configures the logs of the process. A later test would then miss its lines."""
    if structlog := sys.modules.get("structlog"):
        structlog.reset_defaults()
    logging.getLogger("epochfence.librdkafka").setLevel(logging.NOTSET)

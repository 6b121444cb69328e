"""The fixtures of the tests with real processes and no broker."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.logs.file_log import end_processors


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    """For a log in a file. Its processor ends with the test."""
    yield tmp_path
    end_processors(tmp_path / "agent.epochfence")

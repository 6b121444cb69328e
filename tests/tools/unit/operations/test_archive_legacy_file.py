"""Archiving queries `time_ms` and the pack tables, which a format 1 file (release 0.2.0) does not have."""

from contextlib import closing
from pathlib import Path

import pytest

from epochfence.errors import UsageError
from epochfence.log.file.database import LogFile
from epochfence.operations.archiving.file import FileArchiver
from epochfence.system.clock import wall_clock_ms

YEAR_MS = 365 * 86_400_000


def test_a_format_1_file_is_rejected_until_it_is_upgraded(tmp_path: Path) -> None:
    path = tmp_path / "trips.db"
    LogFile(path, writable=True, format=1).close()
    with pytest.raises(UsageError, match="epochfence compact"):
        FileArchiver(path, "", tmp_path / "archive", YEAR_MS)

    with LogFile(path, writable=True) as log, log.transaction():
        log.upgrade()
    with closing(FileArchiver(path, "", tmp_path / "archive", YEAR_MS)) as archiver:
        assert archiver.plan(wall_clock_ms()).unexpired_count == 0

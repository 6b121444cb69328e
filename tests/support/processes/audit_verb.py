"""`epochfence audit …` in this process, on an archive in memory instead of a cluster."""

import sys
from typing import NamedTuple

import pytest

from epochfence.cli import _log_options
from epochfence.cli.main import main
from tests.support.logs.memory_archive import MemoryArchive

OPEN_ARCHIVE = _log_options.open_log


class Said(NamedTuple):
    """What the verb left behind."""

    code: int
    out: str
    err: str


def run_audit(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], archive: MemoryArchive | None, *arguments: str
) -> Said:
    """Run it with these arguments, as a person would, to its end. Without an archive it opens one itself."""
    opened = OPEN_ARCHIVE if archive is None else lambda servers, prefix, from_dir: archive
    monkeypatch.setattr(_log_options, "open_log", opened)
    monkeypatch.setattr(sys, "argv", ["epochfence", "audit", *arguments])
    with pytest.raises(SystemExit) as left:
        main()
    code = left.value.code
    assert isinstance(code, int)
    return Said(code, *capfd.readouterr())

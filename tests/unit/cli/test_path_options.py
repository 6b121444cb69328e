"""Paths on the command line: mistyped ones, and ones that the shell has not expanded."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from epochfence.cli.main import app
from epochfence.errors import UsageError


def test_undo_creates_no_log_at_a_mistyped_path(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="there is no log at"):
        CliRunner().invoke(app, ["undo", "7", f"--log=file:{tmp_path}/typo"], catch_exceptions=False)
    assert not (tmp_path / "typo").exists()


def test_a_tilde_is_expanded_in_a_repeatable_option(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    options = ["--older-than=90d", "--without-bodies", "--journal=~/journal", f"--log=file:{tmp_path}/log"]
    result = CliRunner().invoke(app, ["archive", "~/old", *options])
    assert str(result.exception) == f"there is no journal at {tmp_path}/journal"

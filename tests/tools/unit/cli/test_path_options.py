"""Paths on the command line that the shell has not expanded."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from epochfence.cli.main import app


def test_a_tilde_is_expanded_in_a_repeatable_option(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    options = ["--older-than=90d", "--without-bodies", "--journal=~/journal", f"--log=file:{tmp_path}/log"]
    result = CliRunner().invoke(app, ["archive", "~/old", *options])
    assert str(result.exception) == f"invalid --journal: {tmp_path}/journal is not an existing file"

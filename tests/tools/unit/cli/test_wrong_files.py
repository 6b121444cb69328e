"""A file or word in the wrong place gets its fix, and no output option overwrites a log."""

import os
from pathlib import Path

import pytest
from typer.testing import CliRunner

from epochfence.cli.main import app
from epochfence.log.file.database import LogFile

LOG = "--log file:a.epochfence"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("EPOCHFENCE_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    LogFile(tmp_path / "a.epochfence", writable=True, prefix="epochfence.").close()
    Path("export").mkdir()


def run(command):
    result = CliRunner().invoke(app, command.split())
    return f"{result.output}{result.exception or ''}"


@pytest.mark.parametrize(
    ("command", "fix"),
    [
        ("table", "EPOCHFENCE_BOOTSTRAP_SERVERS"),
        (f"table --prefix b. {LOG}", "(from --log)"),
        ("table --unsettled true", "take no value"),
        (f"decisions {LOG}", "epochfence doctor"),
        (f"audit report --until 2h {LOG}", "--since 2h"),
        (f"audit report --html export {LOG}", "name a file"),
        (f"audit report {LOG} --html --calls", "as its file name"),
    ],
)
def test_the_fix_is_named(command, fix):
    assert fix in run(command)


@pytest.mark.parametrize(
    "command", [f"audit report {LOG} --html", f"audit timeline 7 {LOG} --html", "explore --trace", "explore --diagram"]
)
def test_output_never_overwrites_a_log(command):
    before = Path("a.epochfence").read_bytes()
    assert "would overwrite" in run(f"{command} a.epochfence")
    assert Path("a.epochfence").read_bytes() == before


def test_a_page_is_replaced_without_a_warning():
    Path("page.html").write_text("old")
    [line] = run(f"audit report {LOG} --html page.html").splitlines()
    assert "wrote page.html" in line


def test_empty_json_output_gets_no_advice():
    assert run(f"decisions --json {LOG}") == ""
    assert "--since 2h" not in run(f"audit report --until 2h --json {LOG}")

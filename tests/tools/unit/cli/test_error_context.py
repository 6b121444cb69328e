"""Errors say which setting was in effect, where it came from, and what to type instead."""

import os
import pickle
import subprocess
import sys
from pathlib import Path
from typing import get_args

import pytest
from typer.testing import CliRunner

from epochfence.agents.tool_errors.stored_errors import serialize_error
from epochfence.cli._line_printer import fix_plurals
from epochfence.cli._missing_log import explain_location
from epochfence.cli.main import app
from epochfence.errors import Missing, UsageError, get_missing, tag_not_found
from epochfence.log.kafka.admin_requests import no_response_error
from epochfence.stories.states import State, parse_state

MCP_CONFIG = '[server]\nname = "notes"\ncommand = ["A=1", "server"]\n[tools.add]\nin_doubt = "finish"'


@pytest.fixture(autouse=True)
def no_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("EPOCHFENCE_")]:
        monkeypatch.delenv(name)


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("table", "(from log in epochfence.toml)"),
        ("table --log file:a", "'file:a' (from --log)"),
        ("table --since", "Example: `epochfence table"),
        ("audit find --since 2026-01-02 10:00", "2026-01-02T10:00Z"),
    ],
)
def test_a_mistake_gets_its_fix(line: str, hint: str) -> None:
    Path("epochfence.toml").write_text('log = "file:${DATA}/a"')
    result = CliRunner().invoke(app, line.split())
    assert hint in f"{result.output}{result.exception}"


def test_a_password_in_an_address_is_not_repeated() -> None:
    missing = get_missing(no_response_error("connect", "timeout"))
    assert "secret" not in explain_location(missing, {"bootstrap_servers": "http://me:secret@a:1"})
    assert "'a:1'" in explain_location(missing, {"bootstrap_servers": "a:1"})


def test_a_variable_that_overrides_the_file_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("epochfence.toml").write_text('topic_prefix = "new."')
    monkeypatch.setenv("EPOCHFENCE_TOPIC_PREFIX", "old.")
    text = explain_location("topic", {"bootstrap_servers": None})
    assert "EPOCHFENCE_TOPIC_PREFIX, which overrides epochfence.toml" in text


@pytest.mark.parametrize("missing", get_args(Missing))
def test_whatever_is_missing_names_a_setting(missing: Missing) -> None:
    places = ({"bootstrap_servers": "a:1"}, {"bootstrap_servers": None, "log": "file:a"})
    assert any("(from --" in explain_location(missing, arguments) for arguments in places)


def test_what_is_missing_is_pickled_but_not_logged() -> None:
    error = tag_not_found("topic", UsageError("no topic"))
    assert get_missing(pickle.loads(pickle.dumps(error))) == "topic"
    assert serialize_error(error, ()) == serialize_error(UsageError("no topic"), ())


def test_the_text_of_an_error_does_not_choose_a_hint() -> None:
    result = CliRunner().invoke(app, ["audit", "find", "--log", "file:a", "--since", "there is no topic"])
    text = f"{result.output}{result.exception}"
    assert "there is no topic" in text
    assert "setting is" not in text


def test_escalated_is_an_outcome() -> None:
    assert parse_state("Escalated") is State.NEEDS_A_PERSON


def test_one_call_is_singular_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert fix_plurals("21 inputs, 1 calls") == "21 inputs, 1 call"


@pytest.mark.parametrize(
    ("file", "text", "line", "hint"),
    [
        ("a", "", "resolve --ids step/a/0 --no-effect --log file:b", "--ids takes a file"),
        ("a", "", "table --config .", "EPOCHFENCE_CONFIG must name a settings file"),
        ("m.toml", MCP_CONFIG, "mcp probe m.toml notes/add {}", "write 'add'"),
        ("m.toml", MCP_CONFIG, "mcp probe m.toml a.b {}", 'Add [tools."a.b"]'),
    ],
)
def test_a_mistake_with_a_file_gets_its_fix(file: str, text: str, line: str, hint: str) -> None:
    Path(file).write_text(text)
    result = CliRunner().invoke(app, line.split())
    assert hint in f"{result.output}{result.exception}"


def test_a_variable_before_the_server_command_belongs_in_env() -> None:
    Path("m.toml").write_text(MCP_CONFIG)
    command = [sys.executable, "-m", "epochfence", "mcp", "check", "m.toml"]
    assert b"Set variables with env" in subprocess.run(command, capture_output=True, check=False, timeout=60).stderr


@pytest.mark.parametrize("program", ["TOKEN=s3cr3t", "no-server --token s3cr3t", "no-server postgres://a:s3cr3t@db"])
def test_a_command_line_in_place_of_the_program_is_not_printed(program: str) -> None:
    Path("m.toml").write_text(f'[server]\nname = "notes"\ncommand = ["{program}", "x"]\n')
    command = [sys.executable, "-m", "epochfence", "mcp", "check", "m.toml"]
    stderr = subprocess.run(command, capture_output=True, check=False, timeout=60).stderr
    assert b"cannot be started" in stderr
    assert b"s3cr3t" not in stderr

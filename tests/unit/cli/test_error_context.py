"""Errors say which setting was in effect, where it came from, and what to type instead."""

import os
from pathlib import Path

import pytest
from typer.testing import CliRunner

from epochfence.cli._line_printer import fix_plurals
from epochfence.cli._location_hints import explain_location
from epochfence.cli.main import app
from epochfence.errors import UsageError
from epochfence.log.kafka.admin_requests import no_response_error
from epochfence.log.kafka.config_hints import add_config_hint
from epochfence.settings import load_settings
from epochfence.stories.states import State, parse_state


@pytest.fixture(autouse=True)
def no_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("EPOCHFENCE_")]:
        monkeypatch.delenv(name)


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("table", "(from log in epochfence.toml). It contains an unexpanded variable"),
        ("table --log file:a", "'file:a' (from --log). A relative path"),
        ("table --since", "Example: `epochfence table"),
        ("table --status", "Example: `epochfence table"),
        ("audit find --limit x", "Example: `epochfence audit find"),
        ("console --port 1", "--listen HOST:PORT"),
        ("audit report --since 2026-01-02 10:00", "Join the date and time"),
        ("audit find --since 2026-01-02 10:00", "2026-01-02T10:00Z"),
        ("audit report --since 2 hours ago", "2h"),
    ],
)
def test_a_mistake_gets_its_fix(line: str, hint: str) -> None:
    Path("epochfence.toml").write_text('log = "file:${DATA}/a"')
    result = CliRunner().invoke(app, line.split())
    assert hint in f"{result.output}{result.exception}"


@pytest.mark.parametrize(
    ("address", "hint"),
    [("http://me:secret@a:1", "without a scheme"), ("a:1,b", "no port"), ("a:1;b:1", "commas"), ("file:a", "--log")],
)
def test_a_malformed_address_is_pointed_out(address: str, hint: str) -> None:
    text = explain_location(str(no_response_error("connect", "timeout")), {"bootstrap_servers": address})
    assert hint in text
    assert "secret" not in text


def test_a_variable_that_overrides_the_file_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("epochfence.toml").write_text('topic_prefix = "new."')
    monkeypatch.setenv("EPOCHFENCE_TOPIC_PREFIX", "old.")
    text = explain_location("there is no topic a", {"bootstrap_servers": None})
    assert "EPOCHFENCE_TOPIC_PREFIX, which overrides epochfence.toml" in text


def test_misplaced_settings() -> None:
    assert "above" in add_config_hint('No such configuration property: "topic_prefix"')
    Path("epochfence.toml").write_text("[server]\na = 1\n[tools.b]\nc = 1")
    with pytest.raises(UsageError) as raised:
        load_settings()
    assert str(raised.value).count("MCP config") == 1


def test_escalated_is_an_outcome() -> None:
    assert parse_state("Escalated") is State.NEEDS_A_PERSON


def test_one_call_is_singular_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert fix_plurals("21 inputs, 1 calls") == "21 inputs, 1 call"

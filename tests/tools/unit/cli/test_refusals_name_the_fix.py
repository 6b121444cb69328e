"""A refused setting, duration or file comes with what to write instead."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from epochfence.audit.search import require_known_tool
from epochfence.cli.main import app
from epochfence.errors import UsageError
from epochfence.operations.archiving.segments import validate_age
from epochfence.settings import load_settings


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("text", "fix"),
    [
        ("store_directory = true", "directory's path in quotes"),
        ("schema_registry_url = true", "one URL"),
        ("topic_prefix = false", '"billing."'),
        ("rules_version = '0.7.0'", "from 1 to 4"),
        ("retention_ms = -1", "no limit"),
    ],
)
def test_settings_file(text, fix):
    Path("epochfence.toml").write_text(text)
    with pytest.raises(UsageError, match=fix):
        load_settings()


def test_broker_in_the_variable_for_client_properties(monkeypatch):
    monkeypatch.setenv("EPOCHFENCE_KAFKA", "kafka:9092")
    with pytest.raises(UsageError, match="EPOCHFENCE_BOOTSTRAP_SERVERS"):
        load_settings()


def test_refused_age_says_how_it_was_read():
    with pytest.raises(UsageError, match=r"read as 3 min.*90d"):
        validate_age(180_000)


def test_list_of_tools():
    with pytest.raises(UsageError, match="Name one tool"):
        require_known_tool("book,charge", ["book", "charge"])


@pytest.mark.parametrize(
    ("line", "fix"),
    [
        ("mcp status no.toml", "epochfence mcp check"),
        ("mcp probe no.toml set", "epochfence mcp check"),
        ("decisions --after 5", "--json --follow"),
    ],
)
def test_command_line(line, fix):
    result = CliRunner().invoke(app, line.split())
    assert fix in f"{result.output}{result.exception}"


def test_dry_run_of_a_probe_names_both_undos():
    Path("kv.toml").write_text(
        '[server]\nname = "kv"\ncommand = ["true"]\n'
        '[tools.set]\nbefore = "get"\nbefore_absent = "not found"\nundo = "set"\nundo_new = "delete"\n'
    )
    output = CliRunner().invoke(app, ["mcp", "probe", "kv.toml", "set"]).output
    assert output.splitlines()[0].endswith("undone by set, or by delete if the object is new")

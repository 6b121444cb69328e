"""Hints that come from the command tree, and from config values that are valid but probably unintended."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from epochfence.cli._location_hints import explain_location
from epochfence.cli.main import app
from epochfence.mcp_proxy.authoring import drafts, suspect_arguments
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.transport.tool_hints import ListedTool


@pytest.mark.parametrize(
    ("line", "fix"),
    [
        ("table --tool book", "`epochfence audit find`"),
        ("audit report --html", "--html FILE: "),
        ("audit report --html", "`epochfence audit report --help`"),
        ("undo --wait 30s", "--wait SECONDS: "),
        ("decisions --limit 10m", "--since accepts"),
        ("decisions --after 10m", "--since"),
        ("audit export out --from 2h", "Did you mean '--since'"),
        ("audit export out --to 2h", "Did you mean '--until'"),
        ("topics acls --role planner,gateway", "repeat the option"),
        ("resolve a b --done", "Usage: `epochfence resolve [CALL_ID] [OPTIONS]`"),
        ("resolve a b --done", "--ids FILE"),
        ("mcp probe a.toml", "Usage: `epochfence mcp probe FILE TOOL [ARGUMENTS] [OPTIONS]`"),
        ("mcp probe a.toml {}", "name is missing"),
    ],
)
def test_command_line(line, fix):
    result = CliRunner().invoke(app, line.split(), prog_name="epochfence")
    assert fix in f"{result.output}{result.exception}"


def test_dotenv_is_named_until_it_is_exported(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("EPOCHFENCE_LOG", raising=False)
    Path(".env").write_text("EPOCHFENCE_LOG=file:a\n")
    assert ".env" in explain_location("log_file", {"bootstrap_servers": None})
    monkeypatch.setenv("EPOCHFENCE_LOG", "file:a")
    assert ".env" not in explain_location("log_file", {"bootstrap_servers": None})


@pytest.mark.parametrize(("path", "count"), [("$.before", 1), ("$.result", 1), ("$.before.text", 0)])
def test_whole_result_as_an_argument(path, count):
    table = ToolConfig(before="get", undo="set", undo_arguments={"value": path})
    assert len(list(suspect_arguments.find_suspect_names(table, ListedTool("set")))) == count


def test_only_the_drafted_finish_line_counts_as_left_over():
    text = f'[tools.a]\n{drafts.FINISH_LINE}\n[tools.b]\nin_doubt = "finish"\n'
    assert drafts.has_finish_line(text, "a")
    assert not drafts.has_finish_line(text, "b")

"""Hints about settings and config values that are valid but probably unintended."""

from pathlib import Path

import pytest

from epochfence.cli._location_hints import explain_location
from epochfence.mcp_proxy.authoring import drafts, suspect_arguments
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.transport.tool_hints import ListedTool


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

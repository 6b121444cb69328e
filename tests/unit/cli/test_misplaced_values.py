"""A valid value in the wrong place gets its fix, and the right place gets no warning."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from epochfence.errors import UsageError
from epochfence.mcp_proxy.authoring import config_mistakes, suspect_arguments, suspect_values
from epochfence.mcp_proxy.config import ToolConfig, parse_config
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.text.input import read_file

SERVER = '[server]\nname = "kv"\ncommand = ["kv"]\n'
KEY = {"key": "$.arguments.key"}
TOOLS = {
    "get": ListedTool("get", {"properties": {"key": {}}}, is_read_only=True),
    "set": ListedTool("set", {"properties": {"key": {}, "value": {}}}),
    "delete": ListedTool("delete", {"properties": {"key": {}}}),
    "execute_sql": ListedTool("execute_sql", is_read_only=False),
}
WRITE_BACK = {
    "before": "get",
    "before_arguments": KEY,
    "before_absent": "not found",
    "undo": "set",
    "undo_arguments": KEY | {"value": "$.before.text"},
    "undo_new": "delete",
    "undo_new_arguments": KEY,
}


@pytest.mark.parametrize(
    ("change", "fix"),
    [
        ({"before": "delete"}, "must only read"),
        ({"lookup": "delete", "lookup_arguments": KEY}, "must only read"),
        ({"undo_new": "get"}, "reverses"),
        ({"undo": "delete", "undo_new": "set"}, 'undo = "set" and undo_new = "delete"'),
        ({"undo_arguments": KEY | {"value": "$.arguments.value"}}, "$.before.text"),
        ({"before": "execute_sql"}, None),
        ({}, None),
    ],
)
def test_a_tool_in_the_wrong_role(change, fix):
    warnings = suspect_arguments.find_suspect_helper_tools("set", ToolConfig(**WRITE_BACK | change), TOOLS)
    assert [fix in warning for warning in warnings] == ([True] if fix else [])


def test_a_wildcard_as_a_tool():
    assert "other_tools" in next(config_mistakes.find_server_mismatches("*", ToolConfig(), TOOLS))


def test_a_url_as_on_attention():
    config = parse_config(f'{SERVER}on_attention = "http://127.0.0.1/secret"', Path("kv.toml"))
    [warning] = suspect_values.find_suspect_values(config)
    assert "curl" in warning
    assert "secret" not in warning


def test_a_log_as_a_text_file(tmp_path):
    with closing(sqlite3.connect(tmp_path / "log")) as database:
        database.execute("create table a (b)")
    with pytest.raises(UsageError, match="--log file:PATH"):
        read_file(tmp_path / "log")

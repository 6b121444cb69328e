"""A setting that cannot do what it seems to gets its fix, and its correct neighbour gets no warning."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from epochfence.cli.main import app
from epochfence.errors import UsageError
from epochfence.mcp_proxy.authoring import check, probe_inputs, suspect_arguments, suspect_values
from epochfence.mcp_proxy.config import ToolConfig, parse_config
from epochfence.mcp_proxy.fence.undo_plan import ToolRequest
from epochfence.mcp_proxy.transport.tool_hints import ListedTool

SERVER = '[server]\nname = "kv"\ncommand = ["kv"]\n'
TABLE = '[tools.book]\nundo = "cancel"\n'
TYPES = {"seat": "string", "count": "integer", "force": "boolean", "tags": "array"}
BOOK = ListedTool(
    "book", {"properties": {name: {"type": kind} for name, kind in TYPES.items()}, "required": ["seat", "force"]}
)


def assert_fix(warnings, fix):
    assert [bool(fix) and fix in warning for warning in warnings] == ([True] if fix else [])


@pytest.mark.parametrize("name", ["update_history", "set_members"])
@pytest.mark.parametrize("hint", [None, False, True])
def test_a_reader_is_not_judged_by_its_name(name, hint):
    tools = {name: ListedTool(name, is_read_only=hint)}
    assert_fix(suspect_arguments.find_suspect_helper_tools("book", ToolConfig(before=name, lookup=name), tools), None)


@pytest.mark.parametrize(("action", "fix"), [("read", None), ("drop", "must only read")])
def test_one_tool_reads_and_undoes_only_with_different_arguments(action, fix):
    table = ToolConfig(before="run", before_arguments={"do": action}, undo="run", undo_arguments={"do": "drop"})
    assert_fix(suspect_arguments.find_suspect_helper_tools("book", table, {"run": ListedTool("run")}), fix)


@pytest.mark.parametrize(
    ("command", "fix"),
    [
        ("./missing.sh", "config's directory"),
        ("~/missing now", "config's directory"),
        ("python3 missing.py", "config's directory"),
        ("./plain.py", "chmod +x"),
        ("alert.sh", "./"),
        ("alerts:notify", "not a Python function"),
        ("./alert.sh now", None),
        ("~/alert.sh", None),
        ("python3 plain.py", None),
        ("python3 -m alerts", None),
        ("cd elsewhere && ./missing.sh", None),
        ("./optional.sh || true", None),
        ("$HOME/alert.sh", None),
        ("exit 1", None),
    ],
)
def test_an_alert_script_is_found_beside_the_config(tmp_path, monkeypatch, command, fix):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "alert.sh").touch(0o700)
    (tmp_path / "plain.py").touch()
    config = parse_config(f'{SERVER}on_attention = "{command}"', Path("kv.toml"))
    assert_fix(suspect_values.find_suspect_values(config, tmp_path), fix)


@pytest.mark.parametrize(
    ("lines", "fix"),
    [
        *((f'{key} = ""', "matches any text") for key in ("harmless", "doubtful", "absent", "refused")),
        ('refused = ".*"', "every successful call"),
        ('harmless = "busy"\ndoubtful = "busy"', "takes precedence"),
        ('resource = ""', "one at a time"),
        ("undo_covers = []", "Add 'seat'"),
        ('undo_only_if = { count = "1" }', "without quotes"),
        ('undo_only_if = { seat = ["a", "b"] }', "one value"),
        ('lookup = "find"\nlookup_arguments = { seat = "12" }', "$.arguments.seat"),
        ('harmless = ".*"\ndoubtful = "busy"\nneeds_answer = ""\nbefore = "get"\nbefore_absent = ""', None),
        ('undo_covers = ["seat"]\nundo_only_if = { count = 1, tags = ["a"] }\nresource = "all"', None),
        ('lookup = "find"\nlookup_arguments = { seat = "any", query = "$.arguments.seat" }', None),
    ],
)
def test_a_setting_that_always_or_never_applies(lines, fix):
    config = parse_config(SERVER + TABLE + lines, Path("kv.toml"))
    names = suspect_arguments.find_suspect_names(config.tools["book"], BOOK)
    assert_fix([*suspect_values.find_suspect_values(config), *names], fix)


@pytest.mark.parametrize(
    ("lines", "fix"),
    [
        (TABLE + "needs_answer = true", "any successful answer"),
        (TABLE + 'key = ["$.arguments.a", "$.arguments.b"]', "all arguments"),
        (TABLE + 'key = "$.arguments.a-$.arguments.b"', "cannot be joined"),
        (TABLE + "retries = 3", "remove it"),
        ('env_file = ".env"', "did you mean `env`"),
        ('[server.kv]\ncommand = ["kv"]', "one server"),
    ],
)
def test_an_invalid_value_gets_its_fix(lines, fix):
    with pytest.raises(UsageError, match=fix):
        parse_config(SERVER + lines, Path("kv.toml"))


@pytest.mark.parametrize(
    ("words", "fix"),
    [
        ("init", "mcp check FILE --apply"),
        ("kv.toml check", "epochfence mcp check kv.toml"),
        ("check .", "fence.toml"),
        ("check kv.toml -- kv --apply", "before --"),
        ("check missing/kv.toml --apply -- kv", "directory exists"),
    ],
)
def test_a_misplaced_word_gets_its_fix(tmp_path, monkeypatch, words, fix):
    async def assess_no_tools(*_):
        return []

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(check, "assess_tools", assess_no_tools)
    result = CliRunner().invoke(app, ["mcp", *words.split()])
    assert fix in f"{result.output} {result.exception}"


@pytest.mark.parametrize(
    ("name", "hint", "arguments"),
    [("run_sql", False, {}), ("set_members", False, {}), ("purge_log", True, {}), ("purge", False, {"dryRun": True})],
)
def test_a_call_that_may_only_read_is_accepted_as_a_read(name, hint, arguments):
    probe_inputs.reject_deleting_read(ToolRequest(name, arguments), ListedTool(name, is_read_only=hint))


@pytest.mark.parametrize(("words", "fix"), [('"epochfence", "mcp", "--", "kv"', "twice"), ('"kv", "mcp"', None)])
def test_a_command_that_starts_the_proxy_is_noticed(words, fix):
    config = parse_config(SERVER.replace('["kv"]', f"[{words}]"), Path("kv.toml"))
    assert_fix(suspect_values.find_suspect_values(config), fix)

"""Rules that hold for every key of the proxy's config, and the hints of `mcp check`."""

import json
import shlex
import tomllib
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from typer.testing import CliRunner

from epochfence.cli.main import app
from epochfence.errors import UsageError
from epochfence.mcp_proxy.authoring import check
from epochfence.mcp_proxy.authoring.suspect_values import find_suspect_values
from epochfence.mcp_proxy.config import OAuth, ServerConfig, ToolConfig, parse_config
from epochfence.mcp_proxy.config_keys import KEYS_BY_TABLE, format_example
from epochfence.mcp_proxy.transport.tool_hints import ListedTool

MODELS = {"server": ServerConfig, "server.oauth": OAuth, "tools.NAME": ToolConfig}
NAME = '[server]\nname = "kv"\n'
SERVER = NAME + 'command = ["kv"]\n'
REMOTE = NAME + 'url = "http://127.0.0.1/mcp"\n'
UNDO = SERVER + '[tools.add]\nundo = "drop"\n'
SCHEMA = {"properties": {"id": {"type": "integer"}, "ids": {"type": "array"}, "mode": {"enum": ["soft"]}}}


def get_errors(text):
    with pytest.raises(UsageError) as raised:
        parse_config(text, Path("kv.toml"))
    return str(raised.value)


@pytest.mark.parametrize(("table", "key"), [(table, key) for table in MODELS for key in MODELS[table].model_fields])
def test_a_wrong_type_spelling_or_place_ends_with_the_example_of_the_key(table, key):
    for line in (f"{key} = 2020-01-01", f"{key} = [[1]]", f"{key.upper()} = 1", f"{key}x = 1"):
        assert get_errors(f"[{table}]\n{line}").endswith(format_example(table, key))
    assert f"Example: {key} = " in get_errors(f"{key} = 1")


@pytest.mark.parametrize("table", MODELS)
@pytest.mark.parametrize("omitted", [("command", "env"), ("url", "headers", "oauth")])
def test_the_examples_are_valid(table, omitted):
    lines = [f"{key} = {entry.example}" for key, entry in KEYS_BY_TABLE[table].items() if key not in omitted]
    MODELS[table].model_validate(tomllib.loads("\n".join(lines)))


@pytest.mark.parametrize(
    ("wrong", "right"),
    [("undo_tool", "undo"), ("beforeArgs", "before_arguments"), ("undo_args", "undo_arguments")],
)
def test_a_misnamed_key_is_found_by_its_words(wrong, right):
    assert f"did you mean `{right}`" in get_errors(f"{UNDO}{wrong} = 1")


@pytest.mark.parametrize(
    ("command", "count"),
    [
        *((f"kv {words}", 1) for words in ("2> log", "2>&1", "| tee", "&& b", "$HOME/a", "a/${B}", "db=~/a")),
        *((f"kv {words}", 0) for words in ("~/a", "--db=~/a", "--delimiter |", "--header A:${B}", "pa$SWORD", ">2")),
        *((f"kv {words}", 1) for words in ("${env:TOKEN}", "${input:key}", "${workspaceFolder}/a", "{{HOME}}/a")),
        ("kv --template {{name}} --format ${title}", 0),
        ("ssh host kv $HOME 2> log", 0),
        ("docker run image /bin/sh -ec $START", 0),
    ],
)
def test_shell_syntax_needs_a_shell(command, count):
    config = parse_config(f"{NAME}command = {json.dumps(shlex.split(command))}", Path("kv.toml"))
    assert ["without a shell" in hint for hint in find_suspect_values(config)] == [True] * count


@pytest.fixture
def run_check(tmp_path, monkeypatch):
    tools = {name: ListedTool(name, SCHEMA) for name in ("add", "drop")}
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(check, "open_session", nullcontext)
    monkeypatch.setattr(check, "fetch_tools", AsyncMock(return_value=tools))

    def run(text):
        (tmp_path / "kv.toml").write_text(text)
        result = CliRunner().invoke(app, ["mcp", "check", str(tmp_path / "kv.toml")])
        assert result.stdout.startswith("TOOL")
        return result

    return run


@pytest.mark.parametrize(
    ("start", "hinted", "quiet", "hint"),
    [
        (SERVER + "other_tools = ", '"finish"', '"pass"', "FENCED marks"),
        (NAME + "command = ", '["http://127.0.0.1"]', '["bridge", "http://127.0.0.1"]', "use `url`"),
        (SERVER + "env.", 'other_tools = "finish"', 'name = "a"', "below [server]"),
        (SERVER + "env.PATH = ", '"/a:$PATH"', '"/a:${PATH}"', "with braces"),
        (SERVER + '[tools.add]\nneeds_answer = "ok"\n', "", 'undo = "drop"', "guards an undo"),
        (REMOTE + "oauth.scopes = ", '["${SCOPE}"]', '["read"]', "not expanded"),
        (REMOTE + 'oauth.account = "a"\nheaders.', 'Authorization = "a"', 'Region = "a"', "instead of"),
        (UNDO + "harmless = ", '"400, 404"', '"400|404"', "commas"),
        (UNDO + "resource.", '"$.arguments.id" = "a"', 'a = "$.arguments.id"', "right of ="),
        (UNDO + "undo_only_if.mode = ", '"hard"', '"soft"', 'one of "soft"'),
        (UNDO + "undo_arguments.id = ", '"1"', "1", "without quotes"),
        (UNDO + "undo_arguments.ids = ", '"$.arguments.id"', '["$.arguments.id"]', "a list"),
        (UNDO + 'undo_arguments.ids = { "$each" = "$.result.json", ', '"$map" = 1 }', '"$make" = 1 }', "ignored"),
    ],
)
def test_a_hint_spares_the_neighbouring_value(run_check, start, hinted, quiet, hint):
    assert hint in run_check(start + hinted).stderr
    assert run_check(start + quiet).stderr == ""


def test_a_malformed_path_gets_only_its_correction(run_check):
    result = run_check(UNDO + 'undo_arguments.ids = ["${arguments.id}"]')
    [warning] = [line for line in result.output.splitlines() if "[tools.add]:" in line]
    assert warning.endswith('"$.arguments.id"')
    assert result.exit_code == 1


@pytest.mark.parametrize("line", ['undo_covers = ["id"]', 'undo_arguments = { id = "$.arguments.id" }'])
def test_a_table_that_only_undoes_new_objects_is_not_told_to_add_an_undo(line):
    table = '[tools.add]\nbefore = "get"\nbefore_absent = "none"\nundo_new = "drop"\n'
    errors = get_errors(f'{NAME}command = ["kv"]\n{table}{line}')
    assert "does not apply to `undo_new`" in errors
    assert "Add `undo`" not in errors

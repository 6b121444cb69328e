"""Rules that hold for every key of the proxy's config."""

import tomllib
from pathlib import Path

import pytest

from epochfence.errors import UsageError
from epochfence.mcp_proxy.config import OAuth, ServerConfig, ToolConfig, parse_config
from epochfence.mcp_proxy.config_keys import KEYS_BY_TABLE, format_example

MODELS = {"server": ServerConfig, "server.oauth": OAuth, "tools.NAME": ToolConfig}
NAME = '[server]\nname = "kv"\n'
SERVER = NAME + 'command = ["kv"]\n'
UNDO = SERVER + '[tools.add]\nundo = "drop"\n'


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


@pytest.mark.parametrize("line", ['undo_covers = ["id"]', 'undo_arguments = { id = "$.arguments.id" }'])
def test_a_table_that_only_undoes_new_objects_is_not_told_to_add_an_undo(line):
    table = '[tools.add]\nbefore = "get"\nbefore_absent = "none"\nundo_new = "drop"\n'
    errors = get_errors(f'{NAME}command = ["kv"]\n{table}{line}')
    assert "does not apply to `undo_new`" in errors
    assert "Add `undo`" not in errors

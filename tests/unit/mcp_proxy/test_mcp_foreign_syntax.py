"""A config in the syntax of another tool gets its fix, and a correct one gets no warning."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from epochfence.cli.main import app
from epochfence.errors import UsageError
from epochfence.mcp_proxy.authoring import config_mistakes, suspect_arguments, suspect_values
from epochfence.mcp_proxy.config import parse_config
from epochfence.mcp_proxy.transport.tool_hints import ListedTool

SET = ListedTool("set", {"properties": {"key": {}, "force": {"type": "boolean"}}, "required": ["key"]})


def check(tool: str = "", server: str = "") -> str:
    text = f'[server]\nname = "kv"\ncommand = ["kv"]\n{server}\n[tools.set]\nundo = "drop"\n{tool}'
    try:
        config = parse_config(text, Path("kv.toml"))
    except UsageError as error:
        return str(error)
    table = config.tools["set"]
    mismatches = config_mistakes.find_server_mismatches("set", table, {"set": SET, "drop": ListedTool("drop")})
    return "\n".join(
        [*suspect_values.find_suspect_values(config), *suspect_arguments.find_suspect_names(table, SET), *mismatches]
    )


@pytest.mark.parametrize("value", ["{{key}}", "{{ .key }}", "${key}", "a/{key}", "$key", "<key>", "%(key)s", "key"])
def test_a_placeholder_gets_its_path(value: str) -> None:
    assert '"$.arguments.key"' in check(f'undo_arguments = {{ key = "{value}" }}')


@pytest.mark.parametrize(
    ("line", "fix"),
    [
        *((f'absent = "{text}"', "rite .*") for text in ("*gone*", "gone: *", "no * here", "%gone%", "no {key}")),
        ('absent = "/gone/i"', "(?i)"),
        ('absent = "a|(?i)b"', "only once"),
        ('absent = "gone|"', "extra |"),
        ('absent = "\\bgone"', "single quotes"),
        ('absent = "[Errno 2]"', "brackets"),
        ('absent = ["a", "b"]', "not found|already deleted"),
        ('before = { tool = "get" }', "`before_arguments`"),
        ('resource = "key"', "$.arguments.key"),
        ('key = "$.arguments.kye"', "Did you mean 'key'"),
        ('undo_covers = ["$.arguments.key"]', "Valid names: key"),
        ('undo_only_if = { force = "false" }', "without quotes"),
        ('undo_arguments = { id = "{{response.id}}" }', "$.result.json.id"),
    ],
)
def test_a_mistake_in_a_tool_gets_its_fix(line: str, fix: str) -> None:
    assert fix in check(line)


@pytest.mark.parametrize("line", ["all_clear = true", 'account = ["${A}"]', 'env.A = "{{TOKEN}}"', 'doubtful = "a|"'])
def test_a_mistake_in_the_server_is_reported_once(line: str) -> None:
    assert check(server=line).count("]: ") == 1


def test_correct_values_get_no_warning() -> None:
    for pattern in ("gone: .*", r"id: *\d{2}", r"\bgone\s*", r"\[Errno 2\]", "/api/", r"a\|", r"\{key\}", "^a$|^b$"):
        assert check(f"absent = '{pattern}'") == ""
    for value in ("{}", "$5", "<br>", '{"key": 1}', "mutation {drop {key}}", "Dear {{customer}}", "$.arguments.key"):
        assert check(f"undo_arguments = {{ key = '{value}' }}", 'env.A = "Bearer ${TOKEN}"') == ""


def test_the_proxy_config_is_not_an_option(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("EPOCHFENCE_CONFIG", "")  # so that it is restored
    assert "epochfence mcp FILE" in str(CliRunner().invoke(app, ["mcp", "--config", "kv.toml"]).exception)


def test_a_template_for_the_server_does_not_fail_the_check() -> None:
    text = '[server]\nname = "kv"\ncommand = ["kv"]\n[tools.set]\nundo = "drop"\nundo_arguments.route = "/kv/{key}"'
    table = parse_config(text, Path("kv.toml")).tools["set"]
    assert not list(config_mistakes.find_server_mismatches("set", table, {"set": SET, "drop": ListedTool("drop")}))


def test_a_path_in_unlogged() -> None:
    assert "takes an argument's name, not a path" in check('unlogged = ["$.arguments.value"]')
    assert "not a path" not in check('unlogged = ["values"]')

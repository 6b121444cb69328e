"""The config of `epochfence mcp`: what it refuses, and where its paths lead."""

from pathlib import Path
from typing import Any

import pytest

from epochfence.errors import UsageError
from epochfence.mcp_proxy.authoring.config_mistakes import find_mistakes
from epochfence.mcp_proxy.config import ToolConfig, parse_config
from epochfence.mcp_proxy.fence.undo_plan import NeedsPersonError, build_undo_request
from epochfence.mcp_proxy.json_paths import MISSING, fill_template
from epochfence.mcp_proxy.transport.tool_hints import ListedTool

SERVER = '[server]\nname = "seats"\ncommand = ["seats"]\n'


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "[server] is missing"),
        ('[server]\ncommand = ["a"]', "[server] has no `name`, the name of its tools in the log"),
        ('[server]\nname = "a"', "[server] needs either `command`"),
        (f'{SERVER}url = "https://a"', "[server] needs either `command`"),
        (f"{SERVER}[tool.book]", "the file has an unknown key `tool`: did you mean `tools`?"),
        (
            f'{SERVER}[tools.book]\nundo_argument = "x"',
            "[tools.book] has an unknown key `undo_argument`: did you mean",
        ),
        (
            f'{SERVER}[tools.book]\nundo = "x"\nundo_arguments = {{a = "$.resul.b"}}',
            "must begin with one of $.arguments",
        ),
        (
            f'{SERVER}[tools.book]\nundo_arguments = {{a = "$.result.json.b"}}',
            "`undo_arguments` needs `undo`",
        ),
        (f'{SERVER}[tools.book]\nkey = "order"', "[tools.book] `key`: must be a path"),
        (f'{SERVER}[tools.book]\nkey = "$.result.json.order"', "`key` is needed before the call"),
        (f'{SERVER}[tools.book]\nharmless = "("', "[tools.book] `harmless`: is not a regular expression"),
        (f"{SERVER}[tools.book]\ntimeout_s = 0", "[tools.book] `timeout_s`: must be more than 0 seconds"),
        (f'{SERVER}[tools.book]\nundo = "x"\nundo_arguments = {{a = "$.before.text"}}', "`before` names no tool"),
        ('{"mcpServers": {}}', "fence.toml: it looks like JSON, not TOML. Write a config"),
        (f'{SERVER}args = ["-y"]', "`args`: add the arguments to the `command` list"),
        (f"{SERVER}timeout_s = 5", "`timeout_s`: move it to [tools.NAME]"),
        (f'{SERVER}linger_s = "5s"', "fence.toml: [server] `linger_s`: must be a number of seconds"),
        (f'{SERVER}doubtful = "\\d"', "invalid TOML for `doubtful`"),
        (f"{SERVER}[[tools]]", "Write [tools.NAME]"),
        ('[server]\nname = "a"\ncommand = "npx a"', "`command`: must be a list of the program and its arguments"),
        (f"{SERVER}linger_s =\xa05", "at line 4, column 11"),
        (f"{SERVER}[tools.notes.add]", 'write [tools."notes.add"]'),
        (f'{SERVER}[tools.book]\nunlogged = ["$.arguments.card"]', "takes the names of arguments, not paths"),
        (f'{SERVER}[tools.book]\nabsent = "*gone*"', "write .* instead of *"),
        (f'{SERVER}[tools.book]\nabsent = "a|(?i)b"', "only once"),
        (f'{SERVER}[tools.book]\nkey = "$.arguments.a-$.arguments.b"', "cannot be joined"),
        (f"{SERVER}[tools.book]\nretries = 3", "remove it"),
        (f'{SERVER}[server.kv]\ncommand = ["kv"]', "one server"),
        ("[server", "cannot read fence.toml"),
    ],
)
def test_a_wrong_value_in_the_config_is_named(text: str, why: str) -> None:
    with pytest.raises(UsageError) as raised:
        parse_config(text, Path("fence.toml"))
    assert why in str(raised.value)


def test_a_value_of_the_config_is_not_repeated_in_an_error() -> None:
    text = '[server]\nname = "a"\nurl = "https://a"\nheaders = {Authorization = ["secret"]}'
    with pytest.raises(UsageError) as raised:
        parse_config(text, Path("fence.toml"))
    assert "secret" not in str(raised.value)


WORLD: dict[str, Any] = {
    "arguments": {"seat": 12, "odd name": "x"},
    "result": {"content": [{"type": "text", "text": "Booked:"}, {"type": "text", "text": '{"id": [7, 8]}'}]},
}


@pytest.mark.parametrize(
    ("template", "filled"),
    [
        ({"seat": "$.arguments.seat", "why": "late"}, {"seat": 12, "why": "late"}),
        ({"a": ["$.arguments['odd name']"]}, {"a": ["x"]}),
        ("$.result.json.id[1]", 8),
        ("$.result.json.id[2]", MISSING),
        ("$.result.text", 'Booked:\n{"id": [7, 8]}'),
        ("$.result.content[*].type", ["text", "text"]),
        ({"a": {"b": "$.arguments.none"}}, MISSING),
        (
            {"$each": "$.result.json.id", "$make": {"id": "$.item", "seat": "$.arguments.seat"}},
            [{"id": 7, "seat": 12}, {"id": 8, "seat": 12}],
        ),
        ({"$each": "$.arguments.seat", "$make": "$.item"}, MISSING),
        ({"$each": "$.result.content", "$make": "$.item.none"}, MISSING),
    ],
)
def test_a_template_is_filled_with_what_is_known(template: Any, filled: Any) -> None:
    assert fill_template(template, WORLD) == filled


def test_an_optional_path_is_left_out_and_a_pattern_takes_a_part_of_a_text() -> None:
    template = {
        "seat": "$.arguments.seat?",
        "row": "$.arguments.row?",
        "id": {"$in": "$.result.text", "$match": r"(\d)"},
    }
    assert fill_template(template, WORLD) == {"seat": 12, "id": "7"}
    assert fill_template({"$in": "$.result.text", "$match": "(none)"}, WORLD) is MISSING


MISTYPED = ("$arguments.id", "arguments.id", "$result.id", "{{args.id}}", "a/$.arguments.id", "${id}", "$response.id")


@pytest.mark.parametrize(
    ("value", "why"),
    [
        *((text, "would be sent as literal text") for text in MISTYPED),
        ("$.result.id", "an MCP result has no 'id'"),
        ("$.result.text.id", "text has no fields"),
        ("$.result.content.text", "is a list"),
        ("$.item.id", r"\$.item has a value only in"),
        ("$.arguments.api_key", r"add unlogged = \[\]"),
    ],
)
def test_a_config_whose_undo_cannot_work_or_would_log_a_secret_is_refused(value: str, why: str) -> None:
    with pytest.raises(UsageError, match=rf"fence.toml: \[tools.book\] .*{why}"):
        parse_config(f'{SERVER}[tools.book]\nundo = "free"\nundo_arguments = {{ id = "{value}" }}', Path("fence.toml"))


@pytest.mark.parametrize(
    "value",
    [
        "{}",
        "$5",
        "<br>",
        '{"key": 1}',
        "mutation {drop {key}}",
        "Dear {{customer}}",
        "item.json",
        "see result.txt",
        "$.result['id']",
    ],
)
def test_text_that_only_resembles_a_path_is_accepted(value: str) -> None:
    ToolConfig(undo="free", undo_arguments={"id": value})


@pytest.mark.parametrize(
    ("value", "why"),
    [
        ("$.result.structuredContent.seats.id", "there is no 'id' in the tool's answer"),
        ("$.arguments.row", "a call may leave it out"),
    ],
)
def test_a_value_that_does_not_fit_the_schema_is_told(value: str, why: str) -> None:
    takes = {"properties": {"seat": {}, "row": {}}, "required": ["seat"]}
    tools = {
        "book": ListedTool("book", takes, {"properties": {"seats": {"type": "array"}}}),
        "free": ListedTool("free"),
    }

    def told(value: str) -> str:
        return "".join(find_mistakes("book", ToolConfig(undo="free", undo_arguments={"id": value}), tools))

    assert why in told(value)
    assert told("$.arguments.seat") == told("$.arguments.row?") == told("closed by the fence") == ""


def test_an_undo_is_not_sent_with_an_empty_list_of_things() -> None:
    tool = ToolConfig(undo="delete", undo_arguments={"ids": "$.result.structuredContent.made[*].id"})
    assert build_undo_request(tool, {"result": {"structuredContent": {"made": []}}}) is None
    assert build_undo_request(tool, {"result": {"structuredContent": {"made": [{"id": 1}]}}}) == (
        "delete",
        {"ids": [1]},
    )


@pytest.mark.parametrize("old", ["Key not found: k", "(nil)", "", "Error retrieving key k: WRONGTYPE", "PNG\ufffd"])
def test_a_notice_or_a_damaged_text_is_never_written_back(old: str) -> None:
    tool = ToolConfig(before="get", undo="set", undo_arguments={"value": "$.before.text"})
    assert build_undo_request(tool, {"before": {"content": [{"text": "old"}]}}) == ("set", {"value": "old"})
    with pytest.raises(NeedsPersonError):
        build_undo_request(tool, {"before": {"content": [{"text": old}]}})

"""Turns TOML and pydantic errors in a proxy config into messages that name the table, the key and the fix.

The messages never quote a value, which may be a secret.
"""

import re
from collections.abc import Collection, Mapping
from difflib import get_close_matches
from typing import Any

from epochfence.text.toml_text import explain_toml_error, format_toml_key

_REQUIREMENT_BY_ERROR_TYPE = {
    "bool_parsing": "must be true or false",
    "bool_type": "must be true or false",
    "dict_type": 'must be a table, such as {{ name = "value" }}',
    "float_parsing": "must be a number of seconds without a unit, such as 30",
    "float_type": "must be a number of seconds without a unit, such as 30",
    "greater_than": "must be more than {gt:g} seconds",
    "greater_than_equal": "must be at least {ge:g} seconds",
    "less_than_equal": "must be at most {le:g}. The unit is seconds",
    "list_type": 'must be a list of strings, such as ["a", "b"]',
    "literal_error": "must be {expected}",
    "string_too_short": "is empty. Fill it in, or remove the key",
    "string_type": "must be one string, in quotes",
}
_REQUIREMENT_BY_LOCATION: dict[tuple[str, ...], str] = {
    ("server", "command"): 'must be a list of the program and its arguments, such as ["npx", "-y", "some-server"]',
    ("server", "name"): 'must be a string of 1 to 64 letters, digits, "_", "." or "-", without spaces',
    ("server", "oauth", "account"): 'must be a string of up to 64 letters, digits, "_", "." or "-"',
    ("server", "on_attention"): 'must be a shell command in one string, such as "./notify.sh"',
    ("server", "url"): 'must be an http or https URL, such as "https://mcp.example.com/mcp"',
    ("tools",): "must be one table for each tool. Write [tools.NAME], with the tool's name",
}
_FIX_BY_UNKNOWN_KEY = {
    "log|bootstrap_servers|(topic_)?prefix|kafka|retention_ms|error_messages|max_body_bytes": (
        "it belongs in the settings file. Move it to an epochfence.toml beside this config"
    ),
    "type|transport": "remove it. `command` means stdio, and `url` means HTTP",
    "cwd|working_dir(ectory)?": "the server runs in the client's directory. Use absolute paths in `command`",
    "token|api_key|authorization|bearer_token.*": "put credentials in `env` of [server], or in `headers` with a `url`",
    "mcp_?servers": "a config has one server. Write [server], with `name` and either `command` or `url`",
    "rollback|revert|compensat(e|ion)|inverse": "write `undo` in [tools.NAME]",
    "env_?file|dotenv": 'set each variable in `env` of [server], as in env = { TOKEN = "${TOKEN}" }',
    "(max_)?(retry|retries|attempts)": "remove it. The proxy retries undos by itself, and leaves calls to the client",
    "idempotency_key": "write `key` in [tools.NAME]",
    "read_?only": "a tool that only reads needs no table. Remove its table, or else this key",
    "enabled|disabled|description": "remove it, or make it a # comment",
}


def format_syntax_error(message: str, text: str) -> str:
    """Add the likely fix to tomllib's message about `text`."""
    if text.lstrip().startswith("{"):
        return "it looks like JSON, not TOML. Draft a config with `epochfence mcp check fence.toml --apply -- COMMAND`"
    return explain_toml_error(message, text)


def format_validation_error(detail: Mapping[str, Any], keys_by_table: Mapping[str, Collection[str]]) -> str:
    """Describe one pydantic error. `keys_by_table` has the valid keys of "server", "tools.NAME" and so on."""
    location = tuple(format_toml_key(str(step)) for step in detail["loc"])
    if detail["type"] == "extra_forbidden":
        is_table = isinstance(detail["input"], dict)
        if is_table and location[:-1] == ("server",) and "command" in detail["input"]:
            return f"[{'.'.join(location)}]: a config has one server. Write [server], and a file for each other server"
        return _format_unknown_key(".".join(location[:-1]), location[-1], keys_by_table, is_table=is_table)
    depth = 2 if location[:2] == ("server", "oauth") or location[:1] == ("tools",) else 1
    table, key = f"[{'.'.join(location[:depth])}]", ".".join(location[depth:])
    if detail["type"] == "missing" and key:  # only [server] and its `name` are required
        return f'{table} has no `{key}`, the name of its tools in the log. Add {key} = "my-server"'
    if detail["type"] == "missing":
        return f"{table} is missing. Add it, with `name` and either `command` or `url`"
    if detail["type"] == "model_type":
        header = "[tools.NAME]" if location[0] == "tools" else table
        return f"{table} must be a table. Write the line {header}, and its keys below it"
    requirement = _REQUIREMENT_BY_LOCATION.get(location) or _REQUIREMENT_BY_ERROR_TYPE.get(detail["type"], "")
    message = requirement.format(**detail.get("ctx", {})) or detail["msg"].removeprefix("Value error, ")
    if detail["type"] == "string_type" and key in ("undo", "undo_new", "before", "lookup"):
        message += f". Name one tool here, and put its arguments in `{key}_arguments`"
    elif detail["type"] == "string_type" and key == "key":
        message += '. Write one path, such as "$.arguments.order", or "$.arguments" for all arguments'
    elif detail["type"] == "string_type" and re.fullmatch(
        r"\w*absent|doubtful|harmless|refused|needs_answer|undo_failed", key
    ):
        message += '. It is a regular expression, such as "first text|second text"'
        if key == "needs_answer":
            message += ', or ".*" for any successful answer'
    return f"{table} `{key}`: {message}" if key else f"{table} {message}"


def _format_unknown_key(table: str, key: str, keys_by_table: Mapping[str, Collection[str]], *, is_table: bool) -> str:
    valid_keys = keys_by_table["tools.NAME" if table.startswith("tools.") else table]
    if other_tables := [name for name, keys in keys_by_table.items() if name and key in keys]:
        fix = f"move it to [{other_tables[0]}]"
    elif (table, key) == ("server", "args"):  # copied from an MCP client's JSON
        fix = "add the arguments to the `command` list"
    elif fixes := [fix for pattern, fix in _FIX_BY_UNKNOWN_KEY.items() if re.fullmatch(pattern, key.lower())]:
        fix = fixes[0]
    elif matches := get_close_matches(key.lower(), valid_keys, n=1):
        fix = f"did you mean `{matches[0]}`{' (in seconds)' if matches[0].endswith('_s') else ''}?"
    else:
        fix = f"use one of {', '.join(valid_keys)}"
        if not table and is_table:
            fix += f". For a tool, write [tools.{format_toml_key(key)}]"
        if table.startswith("tools.") and is_table:
            fix = f'if the tool has a dot in its name, write [tools."{table.removeprefix("tools.")}.{key}"]. Or {fix}'
    return f"{f'[{table}]' if table else 'the file'} has an unknown key `{key}`: {fix}"

"""Turns TOML and pydantic errors in a proxy config into messages that name the table, the key and the fix.

An error about a key ends with that key's example. The messages never quote a value, which may be a secret.
"""

from collections.abc import Mapping
from difflib import get_close_matches
from typing import Any

from epochfence.mcp_proxy.config_keys import KEYS_BY_TABLE, find_similar_keys, format_example
from epochfence.text.toml_text import explain_toml_error, format_toml_key

_PROBLEM_BY_ERROR_TYPE = {
    "greater_than": "must be more than {gt:g} seconds",
    "greater_than_equal": "must be at least {ge:g} seconds",
    "less_than_equal": "must be at most {le:g}. The unit is seconds",
    "value_error": "{error}",
}
_FIX_BY_CLIENT_KEY = {
    "args": "add the arguments to the `command` list",
    "cwd": "the server runs in the client's directory. Use absolute paths in `command`",
}
"""For a [server] table that was copied from an MCP client's settings."""
_LAYOUT = "A config has one server. Write [tools.NAME] for each tool and [server] once, each above its keys"


def format_syntax_error(message: str, text: str) -> str:
    if text.lstrip().startswith("{"):
        return "it looks like JSON, not TOML. Write a config with `epochfence mcp check fence.toml --apply -- COMMAND`"
    return explain_toml_error(message, text)


def format_validation_error(detail: Mapping[str, Any]) -> str:
    location = [format_toml_key(step) for step in detail["loc"] if isinstance(step, str)]  # without list indexes
    if detail["type"] == "extra_forbidden":
        header, key = ".".join(location[:-1]), location[-1]
        fix = _explain_unknown_key(header, key, detail["input"])
        return f"{f'[{header}]' if header else 'the file'} has an unknown key `{key}`: {fix}"
    is_in_oauth = location[:2] == ["server", "oauth"] and detail["type"] != "model_type"
    depth = 2 if is_in_oauth or location[0] == "tools" else 1
    header, keys = ".".join(location[:depth]), location[depth:]
    problem = _PROBLEM_BY_ERROR_TYPE.get(detail["type"], "").format(**detail.get("ctx", {}))
    if not keys and detail["type"] == "missing":  # only [server] and its `name` are required
        return f"[{header}] is missing. Add it, with `name` and either `command` or `url`"
    if not keys:
        return f"[{header}] {problem or f'must be a table. {_LAYOUT}'}"
    table = _to_table_name(header)
    example = format_example(table, keys[0])
    if detail["type"] == "missing":
        return f"[{header}] has no `name`, the name of its tools in the log. {example}"
    if len(detail["loc"]) > depth + 1:  # inside a list or table of strings
        problem = "each value must be one string, in quotes"
    problem = problem or f"must be {KEYS_BY_TABLE[table][keys[0]].expected}"
    return f"[{header}] `{'.'.join(keys)}`: {problem}. {example}"


def _to_table_name(header: str) -> str:
    return "tools.NAME" if header.startswith("tools.") else header


def _explain_unknown_key(header: str, key: str, value: object) -> str:
    from epochfence.settings import Settings  # slow to import, and only needed after a mistake

    table = _to_table_name(header)
    if table == "server" and key in _FIX_BY_CLIENT_KEY:
        return _FIX_BY_CLIENT_KEY[key]
    if table == "tools.NAME" and key == "name":
        return "remove it. The tool's name goes in the header, as in [tools.create_issue]"
    if owners := [name for name, keys in KEYS_BY_TABLE.items() if key in keys]:
        return f"move it to [{owners[0]}]. {format_example(owners[0], key)}"
    if key in Settings.model_fields or key == "prefix":
        return "it belongs in the settings file. Move it to an epochfence.toml beside this config"
    if not table and (matches := get_close_matches(key.lower(), ["server", "tools"], n=1)):
        return f"did you mean `{matches[0]}`? {_LAYOUT}"
    is_table = isinstance(value, dict)
    is_server = isinstance(value, dict) and ("command" in value or "url" in value)
    if key == "tools" or (is_server and table in ("", "server")):
        return f"it does not belong here. {_LAYOUT}"
    if is_table and not table:
        return f"for a tool, write [tools.{key}]. Any other key goes in [server] or in a tool's table"
    for candidate in (table or "server", "server", "tools.NAME"):
        if similar := find_similar_keys(candidate, key):
            names = " or ".join(f"`{name}`{' (in seconds)' if name.endswith('_s') else ''}" for name in similar)
            place = "" if candidate == table else f" in [{candidate}]"
            return f"did you mean {names}{place}? {format_example(candidate, *similar)}"
    fix = f"remove it, or use one of {', '.join(KEYS_BY_TABLE.get(table, ['[server]', '[tools.NAME]']))}"
    if table == "tools.NAME" and is_table:
        return f'if the tool has a dot in its name, write [tools."{header.removeprefix("tools.")}.{key}"]. Or {fix}'
    return fix

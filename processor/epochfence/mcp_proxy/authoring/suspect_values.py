"""Hints for config values that are valid, but probably not read as their author meant. None fails `mcp check`."""

import os
import re
import shutil
from collections.abc import Iterator, Mapping
from itertools import combinations
from pathlib import Path

from epochfence.mcp_proxy import json_paths
from epochfence.mcp_proxy.authoring.config_mistakes import PATTERN_KEYS, find_placeholders
from epochfence.mcp_proxy.config import Config, ServerConfig, ToolConfig
from epochfence.mcp_proxy.json_paths import is_path
from epochfence.mcp_proxy.transport.tool_hints import CONTENT_PARAMETERS, ListedTool
from epochfence.system.usage_hints import suggest_name
from epochfence.text.alert_hints import suspect_address
from epochfence.text.time_units import suspect_milliseconds

_MALFORMED_VARIABLE = re.compile(
    r"(\w+ )?(\$[A-Z_][A-Z\d_]+|%[A-Z_]{3,}%|\$\{\w+[:.][^}]*\}"
    r"|\$?\{\{? *[\w.]*[A-Z_]{3} *\}\}|\{[A-Z_]{3,}\}|\$\(.+\))($|[/:])"
)
"""`$TOKEN`, `%TOKEN%`, `{{TOKEN}}`, `$(cmd)`, `${env:TOKEN}` or `${TOKEN:-default}`, also after "Bearer"."""
_FIX_BY_SUSPECT_PATTERN = {
    r"[A-Za-z]{3}:? ?\*$|\w \* \w|'\*'|^%\w.*%$": "is a regular expression, not a wildcard. Write .* for any text",
    r"^/.+/[gi]{1,2}$|^/.*[ |].*/$": "matches its slashes literally. Remove them, and start with (?i) to ignore case",
    r"\x08": r"contains a backspace. To write \b, put the pattern in single quotes",
    r"^\||[^\\]\|$|[\w ]\|\|[\w ]": "has an empty alternative, which can match any text. Remove the extra |",
    r"(?<!\\)\$\.\w|(?<!\\)(?<!\\N)\{ ?[a-z][\w.]* ?\}": "cannot use paths or placeholders. Write .* for any text",
    r"(?<!\\)\[[A-Za-z]{4,} \d+\]": r"has brackets, which match one character. Write \[ and \], in single quotes",
}
_CLASSIFYING_PATTERN_KEYS = ("absent", "doubtful", "harmless", "refused")
"""An empty one looks turned off, but matches everything. Other empty patterns, such as `needs_answer`, have a use."""


def find_suspect_values(config: Config, config_directory: Path = Path()) -> Iterator[str]:
    """Yield a warning, with its table, for each value that is probably not meant as it will be read."""
    yield from (f"[server]: {warning}" for warning in _find_unexpanded_variables(config.server))
    yield from (f"[server]: {warning}" for warning in _find_ineffective_settings(config.server))
    if warning := _check_alert_command(config.server.on_attention or "", config_directory):
        yield f"[server]: `on_attention` {warning}"
    for name, tool in config.tools.items():
        yield from (f"[tools.{name}]: {warning}" for warning in _find_overbroad_settings(tool))
    tool_tables = ((f"tools.{name}", table) for name, table in config.tools.items())
    for name, table in (("server", config.server), *tool_tables):
        for key, value in table:
            if key.endswith("_s") and value and (warning := suspect_milliseconds(key, value)):
                yield f"[{name}]: {warning}"
            is_inherited = name != "server" and key == "doubtful" and value == config.server.doubtful
            if key in PATTERN_KEYS and value and not is_inherited:
                fixes = (fix for sign, fix in _FIX_BY_SUSPECT_PATTERN.items() if re.search(sign, value))
                yield from (f"[{name}]: `{key}` {fix}" for fix in fixes)
            if key in _CLASSIFYING_PATTERN_KEYS and value == "":
                yield f"[{name}]: `{key}` is empty, so it matches any text. Remove the key, or write a pattern"


def _check_alert_command(command: str, directory: Path) -> str | None:
    """Return a warning if the daemon, which runs in `directory`, cannot start the command. Never quotes it."""
    if re.fullmatch(r"[\w.]+(:\w+|\(\))", command):
        return 'takes a shell command, not a Python function. Write a command such as "python3 alert.py"'
    match = re.match(r"((?:python[\d.]*|node|bash|sh) +)?([\w.~/][\w./-]*)( |$)", command)
    if match is None or "||" in command:  # shell syntax, or a script with a fallback
        return suspect_address(command)
    interpreter, script = match[1], match[2]
    has_suffix = script.endswith((".sh", ".py", ".js", ".rb"))
    if not has_suffix and (interpreter or "/" not in script):  # may be a builtin, or on the client's PATH
        return None
    if "/" not in script and shutil.which(script):
        return None
    path = directory / os.path.expanduser(script)  # noqa: PTH111 (Path.expanduser raises for an unknown user)
    if not os.access(path, os.F_OK):
        return "names a script that is not found. Write its absolute path, or its path from the config's directory"
    if not interpreter and "/" not in script:
        return "names a script that is not on PATH. Put ./ before its name"
    if not interpreter and not os.access(path, os.X_OK):
        return "names a script that is not executable. Run `chmod +x` on it"
    return None


def _find_overbroad_settings(table: ToolConfig) -> Iterator[str]:
    if table.refused in (".*", ".+"):
        yield '`refused` counts every successful call as having no effect. Write the refusal, such as "already exists"'
    if table.harmless and table.harmless == table.doubtful:
        yield "`harmless` never applies, because `doubtful` is the same and takes precedence. Remove one of them"
    if table.resource == [""]:
        yield '`resource` is an empty name, so calls run one at a time. Remove it, or write a path, as "$.arguments.id"'


def _find_ineffective_settings(server: ServerConfig) -> Iterator[str]:
    if server.all_clear and server.on_attention is None:
        yield "`all_clear` does nothing without `on_attention`. Set `on_attention` to a shell command"
    if any(re.search(r"[$=,@ ]", name) for name in server.account or ()):
        yield '`account` takes only names of variables, such as ["API_TOKEN", "REGION"]'


def find_suspect_names(table: ToolConfig, tool: ListedTool) -> Iterator[str]:
    """Yield a warning where names and paths of arguments seem confused. Each of these can be intended."""
    yield from find_placeholders(table, tool)
    for key in ("undo_covers", "undo_only_if"):
        for name in getattr(table, key) or ():
            if tool.parameters and name.removesuffix("?") not in tool.parameters:
                yield f"`{key}`: the tool has no argument {name!r}. {suggest_name(name, tool.parameters)}"
    yield from _find_impossible_conditions(table, tool)
    yield from _find_ignored_arguments(table, tool)
    literals = [("resource", value) for value in json_paths.iter_nodes(table.resource) if isinstance(value, str)]
    for key, (_, arguments) in table.calls.items():
        literals += [(f"{key}_arguments", name) for name, value in arguments.items() if name == value]
        for name, value in arguments.items():
            if value in ("$.before", "$.result"):
                yield f'`{key}_arguments.{name}` gets the whole MCP result object. For its text, write "{value}.text"'
    for key, name in literals:
        if name in tool.parameters:
            yield f'`{key}`: {name!r} is the same text for every call. For the argument, write "$.arguments.{name}"'
    if table.before == tool.name and not tool.is_read_only and table.before_arguments.keys() >= tool.parameters.keys():
        yield "`before` calls this tool a second time. Name a tool that reads the old value"


def _find_impossible_conditions(table: ToolConfig, tool: ListedTool) -> Iterator[str]:
    for name, value in table.undo_only_if.items():
        kind = tool.parameters.get(name.removesuffix("?"), {}).get("type")
        if is_path(value) or (kind == "boolean" and isinstance(value, str)):
            yield f"`undo_only_if.{name}` is compared as text. Write the value itself, and true or false without quotes"
        elif kind in ("integer", "number") and isinstance(value, str):
            yield f"`undo_only_if.{name}` is compared as text. Write the number without quotes"
        elif kind in ("boolean", "integer", "number", "string") and isinstance(value, list | dict):
            yield f"`undo_only_if.{name}` is compared for equality, so it never matches. Write one value"


def _find_ignored_arguments(table: ToolConfig, tool: ListedTool) -> Iterator[str]:
    """Yield a warning where the table overlooks an argument that every call has."""
    required = tool.required if tool.input_schema.get("required") else []
    # An argument that is false or null needs no cover.
    kinds = ("array", "integer", "number", "object", "string")
    always_set = [name for name in required if tool.parameters[name].get("type") in kinds]
    if table.undo_covers is not None and (missing := [name for name in always_set if name not in table.undo_covers]):
        names = ", ".join(map(repr, missing))
        yield f"`undo_covers` omits a required argument, so `undo` never runs. Add {names}, if the undo handles it"
    shared = [name for name in required if name in table.lookup_arguments]
    if shared and not any(json_paths.iter_paths(table.lookup_arguments)):
        yield f'`lookup_arguments` is the same for every call. Identify the call, as with "$.arguments.{shared[0]}"'


def find_suspect_roles(name: str, table: ToolConfig, tools: Mapping[str, ListedTool]) -> Iterator[str]:
    """Yield a warning for each tool that seems unfit for its role in the table, such as a `before` that deletes."""
    helpers = {key: tools[called] for key, (called, _) in table.calls.items() if called in tools}
    # Neither a name (`set_members`) nor `readOnlyHint: false` (`execute_sql`) shows that a particular call writes.
    undo_calls = [table.calls.get("undo"), table.calls.get("undo_new")]
    for key, helper in helpers.items():
        if key in ("before", "lookup") and table.calls[key] in undo_calls and not helper.is_read_only:
            fix = "Name one tool that reads the object, and another that reverses the effect"
            yield f"`{key}` must only read, but the same call of {helper.name!r} is also the undo. {fix}"
        if key in ("undo", "undo_new") and helper.is_read_only:
            yield f"`{key}`: the server says that {helper.name!r} only reads. Name a tool that reverses the effect"

    def accepts(tool: ListedTool, key: str) -> bool:
        return set(tool.required) <= table.calls[key][1].keys() <= tool.parameters.keys()

    for (key, tool), (other_key, other) in combinations(helpers.items(), 2):
        if accepts(tool, other_key) and accepts(other, key) and not (accepts(tool, key) or accepts(other, other_key)):
            yield f'two tools seem swapped. The arguments fit {key} = "{other.name}" and {other_key} = "{tool.name}"'
    repeats_call = table.undo == name and all(v == f"$.arguments.{k}" for k, v in table.undo_arguments.items())
    if repeats_call and table.before and CONTENT_PARAMETERS.intersection(table.undo_arguments):
        yield '`undo_arguments` writes the new value again. For the old value, use a path such as "$.before.text"'


def explain_failed_command(command: list[str]) -> str | None:
    """Return a likely reason why the server exited at once. Never quotes an argument, which may be a secret."""
    if {"docker", "podman", "ssh", "wsl", "--directory"} & {Path(command[0]).stem, *command}:
        return None  # it runs somewhere else
    for argument in command[1:]:
        if re.fullmatch(r"[\w.][\w./-]*\.(py|[cm]?js|ts|jar|sh|rb)", argument) and not os.path.exists(argument):  # noqa: PTH110
            return "Its script is not in the current directory, where relative paths start. Write an absolute path"
        if argument in ("&&", "|", ";", ">", "2>&1"):
            return 'The command runs without a shell. For shell syntax, write ["sh", "-c", "..."]'
        if re.match(r"(--?\w[\w-]*|run|\S+\.(py|js)) \S", argument):
            return 'Write each argument as its own string, as in ["npx", "-y", "some-server"]'
        if re.fullmatch(r"(--transport=)?(sse|http|streamable-?[hH]ttp)", argument):
            return "If it serves HTTP, start it yourself, and set `url` instead of `command`"
    return None


def _find_unexpanded_variables(server: ServerConfig) -> Iterator[str]:
    """Name only the key, because the value may be a secret."""
    oauth = {"client_secret": server.oauth.client_secret or ""}
    for name, table in (("env", server.env), ("headers", server.headers), ("oauth", oauth)):
        for key, value in table.items():
            if _MALFORMED_VARIABLE.match(value):
                yield f"`{name}.{key}` is sent as literal text. To use a variable, write exactly ${{NAME}}, with braces"
    if "${" in (server.url or ""):
        yield "variables are not expanded in `url`. Write the value, or use `headers`"
    program, *arguments = server.command or [""]
    # Other programs, such as sh and ssh, may expand their arguments themselves.
    is_runtime = re.fullmatch(r"(.*/)?(npx|node|uvx?|python[\d.]*)", program) and "-c" not in arguments
    if is_runtime and any(re.match(r"(--[\w-]+=)?\$\{?[A-Z_]", argument) for argument in arguments):
        yield "variables are not expanded in `command`. Write the value, or use `env`"

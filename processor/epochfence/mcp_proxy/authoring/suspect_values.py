"""Hints for config values that are valid, but probably not read as their author meant. None fails `mcp check`."""

import json
import os
import re
import shutil
from collections.abc import Iterator, Mapping
from itertools import combinations, pairwise
from pathlib import Path
from typing import Any

from epochfence.mcp_proxy import json_paths
from epochfence.mcp_proxy.authoring.config_mistakes import PATTERN_KEYS, find_placeholders
from epochfence.mcp_proxy.config import Config, OAuth, ServerConfig, ToolConfig
from epochfence.mcp_proxy.config_keys import KEYS_BY_TABLE, format_example
from epochfence.mcp_proxy.json_paths import EACH, IN, MAKE, MATCH, is_path, parse_path
from epochfence.mcp_proxy.transport.tool_hints import CONTENT_PARAMETERS, ListedTool, Schema
from epochfence.system.usage_hints import suggest_name
from epochfence.text.alert_hints import suspect_address, suspect_variable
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
    r"^\d{3}(, ?\d{3})+$": "matches its commas literally. Separate alternatives with |",
}
_FIX_BY_SHELL_SYNTAX = {
    r"^(&&?|\|\|?|;|<|[12&]?>>?(&\d|[a-z./~]\S*)?)$": 'the server gets >, | or && as text. Write ["sh", "-c", "..."]',
    r"^\S*\$\{[A-Z_]|^(\S*[=/:])?\$[A-Z_]{2,}\b": "variables are not expanded. Write the value, or use `env`",
    r"^\S*(\$\{(env:|input:|workspace|userHome)|\{\{[A-Z_]+\}\})": "a client's placeholder stays text. Write the value",
    r"^(\w+=|\w+:///?)~/": "~ is expanded only at the start of an argument. Write an absolute path",
    r"^(--[\w-]+=)?'.*'$": "the server gets the inner quotes too. Remove them",
}
_SHELL_WORD = re.compile(r"(.*/)?((ba|da|z|fi|s)?sh|wsl|cmd|pwsh|powershell|cross-env|dotenv)(\.exe)?|-c|-S")
"""After such a word in a command, another program may interpret the arguments."""
_JSON_TYPES = {bool: "boolean", int: "number", float: "number", str: "string", list: "array", dict: "object"}
_SYNTAX_BY_JSON_TYPE = {
    "boolean": "true or false without quotes",
    "number": "one number without quotes",
    "string": "one value, as a string",
    "array": "a list, in [ ]",
    "object": "a table, in { }",
}
_CLASSIFYING_PATTERN_KEYS = ("absent", "doubtful", "harmless", "refused")
"""An empty one looks turned off, but matches everything. Other empty patterns, such as `needs_answer`, have a use."""


def find_suspect_values(config: Config, config_directory: Path = Path()) -> Iterator[str]:
    """Yield a warning, with its table, for each value that is probably not meant as it will be read."""
    yield from (f"[server]: {warning}" for warning in _find_unexpanded_variables(config.server))
    yield from (f"[server]: {warning}" for warning in _find_ineffective_settings(config.server))
    for fix in dict.fromkeys(_find_shell_syntax(config.server.command or [])):
        yield f"[server]: `command` runs without a shell, so {fix}"
    alert = config.server.on_attention or ""
    if warning := _check_alert_command(alert, config_directory) or suspect_variable(alert, runs_here=False):
        yield f"[server]: `on_attention` {warning}"
    for name, tool in config.tools.items():
        yield from (f"[tools.{name}]: {warning}" for warning in _find_overbroad_settings(tool))
        yield from (f"[tools.{name}]: {warning}" for warning in _find_ignored_keys(tool))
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


def _find_shell_syntax(command: list[str]) -> Iterator[str]:
    for previous, argument in pairwise(command):
        if _SHELL_WORD.fullmatch(previous):
            return
        is_delimiter = previous.startswith("-") and argument in ("|", ";")
        if not is_delimiter and previous != "--header":  # mcp-remote expands the variables in its headers
            yield from (fix for syntax, fix in _FIX_BY_SHELL_SYNTAX.items() if re.search(syntax, argument))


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


def _find_ignored_keys(table: ToolConfig) -> Iterator[str]:
    if table.needs_answer and not table.has_undo:
        yield f"`needs_answer` guards an undo, and there is none. {format_example('tools.NAME', 'undo')}"
    if (word := table.needs_answer) in ("true", "false"):
        yield f'`needs_answer` is a pattern, not a switch. Write ".*" for any answer, or "({word})" to match this word'
    if isinstance(table.resource, dict) and any(map(is_path, table.resource)):
        yield f"`resource` reads paths only to the right of =. {format_example('tools.NAME', 'resource')}"
    for node in json_paths.iter_nodes(table.templates):
        for operator, companion in ((EACH, MAKE), (IN, MATCH)):
            if isinstance(node, dict) and operator in node:
                ignored = (key for key in node if key not in (operator, companion))
                yield from (
                    f"`{key}` is ignored beside `{operator}`. Write only `{companion}` there" for key in ignored
                )


def _find_ineffective_settings(server: ServerConfig) -> Iterator[str]:
    if server.all_clear and server.on_attention is None:
        yield "`all_clear` does nothing without `on_attention`. Set `on_attention` to a shell command"
    if any(re.search(r"[$=,@ ]", name) for name in server.account or ()):
        yield '`account` takes only names of variables, such as ["API_TOKEN", "REGION"]'
    if server.command and server.command[0].startswith(("http://", "https://")):
        yield f"`command` starts a program. For an address, use `url` instead. {format_example('server', 'url')}"
    if ("epochfence", "mcp") in pairwise(Path(word).stem for word in (server.command or [])[:4]):
        yield "`command` starts the proxy itself, so calls are fenced twice. Write only the server's own command"
    for table, names in (("env", server.env), ("headers", server.headers)):
        for name in names:
            if "_" in name and name in KEYS_BY_TABLE["server"]:  # `name` or `url` may be meant for the server
                yield f"`{table}.{name}` is only passed to the server. Move the line directly below [server]"
    if server.oauth != OAuth() and "authorization" in map(str.lower, server.headers):
        yield "the Authorization in `headers` is used instead of the `oauth` login. Remove one of them"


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
        if is_path(value):
            yield f"`undo_only_if.{name}` is compared as text. Write the value itself, not a path"
        elif expected := check_value(value, tool.parameters.get(name.removesuffix("?"), {})):
            yield f"`undo_only_if.{name}` is compared for equality, so it never matches. Write {expected}"


def _get_json_type(schema: Schema) -> str:
    return "number" if schema.get("type") == "integer" else str(schema.get("type"))


def check_value(value: Any, schema: Schema) -> str | None:
    """Return what to write instead, if a parameter's schema rules out this literal value."""
    choices = schema.get("enum")
    if isinstance(value, str) and isinstance(choices, list) and value not in choices:
        return f"one of {', '.join(map(json.dumps, choices))}"
    json_type = _get_json_type(schema)
    return None if _JSON_TYPES.get(type(value)) == json_type else _SYNTAX_BY_JSON_TYPE.get(json_type)


def _check_template(template: Any, schema: Schema, fenced_tool: ListedTool) -> str | None:
    """Like `check_value`, for a value that may be computed. Servers often convert scalars, but not lists."""
    if isinstance(template, dict) and (EACH in template or IN in template):
        syntax = check_value([], schema) if EACH in template else None
        return syntax and f"{syntax}: `{EACH}` gives a list"
    if not is_path(template):
        return check_value(template, schema)
    root, *segments = parse_path(template)
    if root != "arguments" or len(segments) > 1:
        return None
    actual = _get_json_type(fenced_tool.parameters.get(segments[0], {})) if segments else "object"
    expected = _get_json_type(schema)
    is_mismatch = actual in _SYNTAX_BY_JSON_TYPE and actual != expected and {actual, expected} & {"array", "object"}
    return _SYNTAX_BY_JSON_TYPE.get(expected) if is_mismatch else None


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
        for argument, template in table.calls[key][1].items() if name in tools else ():
            if expected := _check_template(template, helper.parameters.get(argument, {}), tools[name]):
                yield f"`{key}_arguments.{argument}` does not match the schema of {helper.name!r}. Pass {expected}"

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
            if _MALFORMED_VARIABLE.match(value) or f"${key}" in value.split(":"):  # as in PATH = "/opt/bin:$PATH"
                yield f"`{name}.{key}` is sent as literal text. To use a variable, write exactly ${{NAME}}, with braces"
    literals = {f"oauth.{key}": value for key, value in server.oauth if key != "client_secret"} | {"url": server.url}
    for key, literal in literals.items():
        if re.search(r"\$\{|(^|[/=])\$[A-Z_]{2,}\b", str(literal)):
            yield f"variables are not expanded in `{key}`, only in `headers` and `client_secret`. Write the value"

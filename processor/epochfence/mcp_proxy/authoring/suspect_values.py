"""Hints for config values that are valid, but probably not read as their author meant. None fails `mcp check`.

In `env = { TOKEN = "$TOKEN" }` nothing is expanded, and in the regex `absent = "no booking*"` the * is no wildcard.
"""

import re
from collections.abc import Iterator, Mapping
from itertools import pairwise
from pathlib import Path

from epochfence.clients.deferred_effects import describe_assumption
from epochfence.mcp_proxy import json_paths
from epochfence.mcp_proxy.authoring.config_mistakes import PATTERN_KEYS
from epochfence.mcp_proxy.authoring.suspect_commands import check_alert_command, find_shell_syntax
from epochfence.mcp_proxy.config import Config, OAuth, ServerConfig, ToolConfig
from epochfence.mcp_proxy.config_keys import KEYS_BY_TABLE, format_example
from epochfence.mcp_proxy.json_paths import EACH, IN, MAKE, MATCH, is_path
from epochfence.operations.watch_receivers import find_command_fault

_MALFORMED_VARIABLE = re.compile(
    r"(\w+ )?(\$[A-Z_][A-Z\d_]+|%[A-Z_]{3,}%|\$\{\w+[:.][^}]*\}"
    r"|\$?\{\{? *[\w.]*[A-Z_]{3} *\}\}|\{[A-Z_]{3,}\}|\$\(.+\))($|[/:])"
)
"""`$TOKEN`, `%TOKEN%`, `{{TOKEN}}`, `$(cmd)`, `${env:TOKEN}` or `${TOKEN:-default}`, also after "Bearer"."""
_FIX_BY_SUSPECT_PATTERN = {
    # As in: not found*
    r"[A-Za-z]{3}:? ?\*$|\w \* \w|'\*'|^%\w.*%$": "is a regular expression, not a wildcard. Write .* for any text",
    # As in: /not found/i
    r"^/.+/[gi]{1,2}$|^/.*[ |].*/$": "matches its slashes literally. Remove them, and start with (?i) to ignore case",
    # As in: "\bgone"
    r"\x08": r"contains a backspace. To write \b, put the pattern in single quotes",
    # As in: gone|
    r"^\||[^\\]\|$|[\w ]\|\|[\w ]": "has an empty alternative, which can match any text. Remove the extra |",
    # As in: no booking {id}
    r"(?<!\\)\$\.\w|(?<!\\)(?<!\\N)\{ ?[a-z][\w.]* ?\}": "cannot use paths or placeholders. Write .* for any text",
    # As in: [Errno 2]
    r"(?<!\\)\[[A-Za-z]{4,} \d+\]": r"has brackets, which match one character. Write \[ and \], in single quotes",
    # As in: 404, 410
    r"^\d{3}(, ?\d{3})+$": "matches its commas literally. Separate alternatives with |",
}
_CLASSIFYING_PATTERN_KEYS = ("absent", "doubtful", "failed", "harmless", "refused")
"""An empty one looks turned off, but matches everything. Other empty patterns, such as `needs_answer`, have a use."""


def find_suspect_values(config: Config, config_directory: Path = Path()) -> Iterator[str]:
    """Yield a warning, with its section, for each value that is probably not meant as it will be read."""
    yield from (f"[server]: {warning}" for warning in _find_unexpanded_variables(config.server))
    yield from (f"[server]: {warning}" for warning in _find_ineffective_settings(config.server))
    for fix in dict.fromkeys(find_shell_syntax(config.server.command or [])):
        yield f"[server]: `command` runs without a shell, so {fix}"
    alert = config.server.on_attention or ""
    if warning := check_alert_command(alert, config_directory) or find_command_fault(alert):
        yield f"[server]: `on_attention` {warning}"
    for name, tool in config.tools.items():
        yield from (f"[tools.{name}]: {warning}" for warning in _find_overbroad_settings(tool))
        yield from (f"[tools.{name}]: {warning}" for warning in _find_ignored_keys(tool))
        yield from (f"[tools.{name}]: {warning}" for warning in _find_assumed_deferred(tool))
    yield from (f"[server]: {warning}" for warning in _find_suspect_times_and_patterns(config.server, inherited={}))
    inherited = config.server.tool_defaults
    for name, tool in config.tools.items():
        yield from (f"[tools.{name}]: {warning}" for warning in _find_suspect_times_and_patterns(tool, inherited))


def _find_suspect_times_and_patterns(
    section: ServerConfig | ToolConfig, inherited: Mapping[str, object]
) -> Iterator[str]:
    """The syntax of a pattern that is `inherited` from [server] has already been checked there."""
    for key, value in section:
        if key in PATTERN_KEYS and value and value != inherited.get(key):
            fixes = (fix for mistake, fix in _FIX_BY_SUSPECT_PATTERN.items() if re.search(mistake, value))
            yield from (f"`{key}` {fix}" for fix in fixes)
        if key in _CLASSIFYING_PATTERN_KEYS and value == "":
            yield f"`{key}` is empty, so it matches any text. Remove the key, or write a pattern"


def _find_assumed_deferred(tool: ToolConfig) -> Iterator[str]:
    if tool.deferred is None and tool.settle_s and tool.has_undo:
        risk, advice = describe_assumption(tool.is_deferred, if_true="deferred = true", if_false="deferred = false")
        yield f"`settle_s` is set without `deferred`. {risk}: {advice}"


def _find_overbroad_settings(tool: ToolConfig) -> Iterator[str]:
    if tool.refused in (".*", ".+"):
        yield '`refused` counts every successful call as having no effect. Write the refusal, such as "already exists"'
    if tool.harmless and tool.harmless == tool.doubtful:
        yield "`harmless` never applies, because `doubtful` is the same and takes precedence. Remove one of them"
    if tool.resource == [""]:
        yield '`resource` is an empty name, so calls run one at a time. Remove it, or write a path, as "$.arguments.id"'


def _find_ignored_keys(tool: ToolConfig) -> Iterator[str]:
    if tool.needs_answer and not tool.has_undo:
        yield f"`needs_answer` guards an undo, and there is none. {format_example('tools.NAME', 'undo')}"
    if (word := tool.needs_answer) in ("true", "false"):
        yield f'`needs_answer` is a pattern, not a switch. Write ".*" for any answer, or "({word})" to match this word'
    if isinstance(tool.resource, dict) and any(map(is_path, tool.resource)):
        yield f"`resource` reads paths only to the right of =. {format_example('tools.NAME', 'resource')}"
    for node in json_paths.iter_nodes(tool.templates):
        for operator, companion in ((EACH, MAKE), (IN, MATCH)):
            if isinstance(node, dict) and operator in node:
                for key in node:
                    if key not in (operator, companion):
                        yield f"`{key}` is ignored beside `{operator}`. Write only `{companion}` there"


def _find_ineffective_settings(server: ServerConfig) -> Iterator[str]:
    if server.all_clear and server.on_attention is None:
        yield "`all_clear` does nothing without `on_attention`. Set `on_attention` to a shell command"
    if any(re.search(r"[$=,@ ]", name) for name in server.account or ()):
        yield '`account` takes only names of variables, such as ["API_TOKEN", "REGION"]'
    if server.command and server.command[0].startswith(("http://", "https://")):
        yield f"`command` starts a program. For an address, use `url` instead. {format_example('server', 'url')}"
    if ("epochfence", "mcp") in pairwise(Path(word).stem for word in (server.command or [])[:4]):
        yield "`command` starts the proxy itself, so calls are fenced twice. Write only the server's own command"
    for setting, names in (("env", server.env), ("headers", server.headers)):
        for name in names:
            if "_" in name and name in KEYS_BY_TABLE["server"]:  # `name` or `url` may be meant for the server
                yield f"`{setting}.{name}` is only passed to the server. Move the line directly below [server]"
    if server.oauth != OAuth() and "authorization" in map(str.lower, server.headers):
        yield "the Authorization in `headers` is used instead of the `oauth` login. Remove one of them"


def _find_unexpanded_variables(server: ServerConfig) -> Iterator[str]:
    """Name only the key, because the value may be a secret."""
    oauth = {"client_secret": server.oauth.client_secret or ""}
    for name, values in (("env", server.env), ("headers", server.headers), ("oauth", oauth)):
        for key, value in values.items():
            if _MALFORMED_VARIABLE.match(value) or f"${key}" in value.split(":"):  # as in PATH = "/opt/bin:$PATH"
                yield f"`{name}.{key}` is sent as literal text. To use a variable, write exactly ${{NAME}}, with braces"
    literals = {f"oauth.{key}": value for key, value in server.oauth if key != "client_secret"} | {"url": server.url}
    for key, literal in literals.items():
        if re.search(r"\$\{|(^|[/=])\$[A-Z_]{2,}\b", str(literal)):
            yield f"variables are not expanded in `{key}`, only in `headers` and `client_secret`. Write the value"

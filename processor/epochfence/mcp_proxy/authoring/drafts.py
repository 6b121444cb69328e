"""Formats the TOML that `epochfence mcp check` suggests, and inserts it into the config file.

A guessed undo is written as a comment, along with the `mcp probe` command that tests it. Once it is proven, a later
check replaces the comment with real keys. Edits are line-based, which preserves the user's formatting.
"""

import json
import math
import re
import shlex
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from epochfence.errors import UsageError
from epochfence.mcp_proxy.authoring.generated_config import format_server_table
from epochfence.mcp_proxy.authoring.undo_guessing import UndoGuess
from epochfence.mcp_proxy.config import parse_config
from epochfence.mcp_proxy.json_paths import is_optional, iter_paths, parse_path, uses_root
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.system.files import replace_file
from epochfence.text.toml_text import format_toml_key, format_toml_lines

ToolTable = dict[str, Any]
"""The contents of a `[tools.NAME]` table."""

_MIN_TIMEOUT_S = 10
FINISH_LINE = 'in_doubt = "finish"  # until an undo is proven'
"""Added to new tables without an undo. Removed once the table has one, unless the user edited the line."""
_OTHER_TOOLS_LINE = 'other_tools = "finish"  # a tool without a table passes through only if it certainly reads'
"""Matches the behavior without a config: ambiguous tools such as `open_ticket`, and tools added later, are fenced."""
_NO_UNDO_COMMENT = "# No undo is known."
_GUESS_COMMENT = "# A guess, and not active. Try it with a thing that you can spare:"
_ABSENT_COMMENT = "# To activate it by hand, also set before_absent: a pattern for the `before` tool's not-found reply."
_LEGACY_COMMENTS = (
    "# No undo is known: if a call is given up, a person is asked.",
    "# A guess, and not active: if a call is given up, a person is asked. Try it with a thing that you can spare:",
)
_FAILED_COMMENT = (
    "# An answer without isError counts as a success. If the server returns errors in such answers, match them:\n"
    '# failed = "^Error"'
)
_OBSERVE_COMMENT = "# Use the tool once under `epochfence mcp serve --observe FILE`, and check again."
_GENERATED_COMMENT = re.compile(
    "|".join(map(re.escape, (_NO_UNDO_COMMENT, _GUESS_COMMENT, _ABSENT_COMMENT, _OBSERVE_COMMENT, *_LEGACY_COMMENTS)))
    + r"|#   epochfence mcp probe .*|# (before|undo|needs_answer)\w* = .*|# \S+ may undo it, but the server does .*"
)


def format_new_config(path: Path, command: list[str]) -> str:
    name = re.sub(r"[^\w.-]+", "-", path.stem)[:64] or "server"
    return "\n".join([*format_server_table(name, command), _OTHER_TOOLS_LINE, _FAILED_COMMENT, ""])


def format_header(name: str) -> str:
    return f"[tools.{format_toml_key(name)}]"


def format_timeout_lines(tool: ListedTool) -> list[str]:
    slowest_s = tool.observed.slowest_s
    line = f"timeout_s = {max(_MIN_TIMEOUT_S, math.ceil(slowest_s * 10))}  # the slowest call took {slowest_s:.1f} s"
    return [line] if tool.observed.calls else []


def format_guess_comment(path: Path, tool: ListedTool, guess: UndoGuess | None) -> list[str]:
    if guess is None:
        return [_NO_UNDO_COMMENT]
    if guess.arguments is None:
        caveat = f"the server does not describe the answer of {format_toml_key(tool.name)}"
        return [f"# {format_toml_key(guess.tool)} may undo it, but {caveat}.", _OBSERVE_COMMENT]
    argument_paths = [source for source in iter_paths(guess.arguments) if uses_root(source, "arguments")]
    needed_by_undo = [parse_path(source)[1] for source in argument_paths if not is_optional(source)]
    example = {name: _make_example_value(tool.parameters[name]) for name in (*tool.required, *needed_by_undo)}
    command = shlex.join(["epochfence", "mcp", "probe", str(path), tool.name, json.dumps(example), "--apply"])
    command = re.sub(r"[\x00-\x1f\x7f]", "?", command)  # TOML forbids control characters in comments
    table = guess.as_table()
    notes = [_ABSENT_COMMENT] if "undo_new" in table else []
    return [_GUESS_COMMENT, f"#   {command}", *notes, *(f"# {line}" for line in format_toml_lines(table))]


def _make_example_value(schema: Mapping[str, Any]) -> Any:
    if isinstance(schema.get("enum"), list) and schema["enum"]:
        return schema["enum"][0]
    examples = {"integer": 1, "number": 1, "boolean": False, "array": [], "object": {}}
    return examples.get(str(schema.get("type")), "probe")


def has_generated_comment(config_text: str, name: str) -> bool:
    """Whether the tool's table still has a comment from `check`. Users opt out of suggestions by deleting it."""
    lines = config_text.splitlines()
    return any(_GENERATED_COMMENT.fullmatch(lines[index]) for index in _find_table_range(lines, name))


def has_finish_line(config_text: str, name: str) -> bool:
    lines = config_text.splitlines()
    return any(lines[index] == FINISH_LINE for index in _find_table_range(lines, name))


def _find_table_range(lines: list[str], name: str) -> range:
    """Return the line indexes of the body of `[tools.NAME]`, or `range(0)` if there is no such table."""
    for start, line in enumerate(lines, 1):
        with suppress(tomllib.TOMLDecodeError):
            if line.lstrip().startswith("[") and tomllib.loads(line) == {"tools": {name: {}}}:
                next_headers = (index for index in range(start, len(lines)) if lines[index].lstrip().startswith("["))
                return range(start, next(next_headers, len(lines)))
    return range(0)


def insert_into_table(config_text: str, name: str, new_lines: list[str], *, keep_comment: bool, has_undo: bool) -> str:
    """Return the config with `new_lines` at the top of the tool's table. Raises UsageError if it is missing."""
    lines = config_text.splitlines()
    table_range = _find_table_range(lines, name)
    if not table_range.start:
        keys = "; ".join(new_lines)
        raise UsageError(f"the config has no line {format_header(name)}: add these keys yourself: {keys}")
    existing_lines = [lines[index] for index in table_range]
    if not keep_comment:
        existing_lines = [line for line in existing_lines if not _GENERATED_COMMENT.fullmatch(line)]
    if has_undo:
        existing_lines = [line for line in existing_lines if line != FINISH_LINE]
    return "\n".join([*lines[: table_range.start], *new_lines, *existing_lines, *lines[table_range.stop :]]) + "\n"


def write_config(path: Path, config_text: str) -> None:
    """Validate the config and write it atomically. Raises UsageError."""
    parse_config(config_text, path)
    try:
        replace_file(path.resolve(), config_text)
    except OSError as error:
        raise UsageError(
            f"cannot write {path}: {error.strerror}. Check that its directory exists and is writable"
        ) from None

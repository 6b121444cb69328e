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
from epochfence.mcp_proxy.authoring.generated_config import server_table
from epochfence.mcp_proxy.authoring.undo_guessing import UndoGuess
from epochfence.mcp_proxy.config import config_of
from epochfence.mcp_proxy.json_paths import is_optional, paths_in, steps_of, uses
from epochfence.mcp_proxy.transport.tool_hints import ListedTool
from epochfence.system.files import replace_file
from epochfence.text.toml_text import as_key, key_lines

Table = dict[str, Any]
"""The contents of a `[tools.NAME]` table."""

_SHORTEST_S = 10
FINISH = 'in_doubt = "finish"  # until an undo is proven'
"""Added to new tables without an undo. Removed once the table has one, unless the user edited the line."""
_OTHER_TOOLS = 'other_tools = "finish"  # a tool without a table passes through only if it certainly reads'
"""Matches the behavior without a config: ambiguous tools such as `open_ticket`, and tools added later, are fenced."""
_NO_UNDO = "# No undo is known."
_GUESS = "# A guess, and not active. Try it with a thing that you can spare:"
_EARLIER_COMMENTS = (
    "# No undo is known: if a call is given up, a person is asked.",
    "# A guess, and not active: if a call is given up, a person is asked. Try it with a thing that you can spare:",
)
_DOUBTFUL = (
    "# An error other than a timeout counts as a call without an effect. If the server passes on lost requests, add:\n"
    '# doubtful = "(?i)fetch failed|bad gateway"'
)
_OBSERVE = "# Use the tool once under `epochfence mcp serve --observe FILE`, and check again."
_OUR_COMMENT = re.compile(
    "|".join(map(re.escape, (_NO_UNDO, _GUESS, _OBSERVE, *_EARLIER_COMMENTS)))
    + r"|#   epochfence mcp probe .*|# (before|undo|needs_answer)\w* = .*|# \S+ may undo it, but the server does .*"
)


def first_lines(path: Path, command: list[str]) -> str:
    """Return the `[server]` table for a command line or URL."""
    name = re.sub(r"[^\w.-]+", "-", path.stem)[:64] or "server"
    return "\n".join([*server_table(name, command), _OTHER_TOOLS, _DOUBTFUL, ""])


def header(name: str) -> str:
    return f"[tools.{as_key(name)}]"


def deadline_lines(tool: ListedTool) -> list[str]:
    """Suggest a timeout of ten times the slowest observed call, if any were observed."""
    slowest_s = tool.seen.slowest_s
    line = f"timeout_s = {max(_SHORTEST_S, math.ceil(slowest_s * 10))}  # the slowest call took {slowest_s:.1f} s"
    return [line] if tool.seen.calls else []


def comment_lines(path: Path, tool: ListedTool, guess: UndoGuess | None) -> list[str]:
    if guess is None:
        return [_NO_UNDO]
    if guess.arguments is None:
        doubt = f"{as_key(guess.tool)} may undo it, but the server does not describe the answer of {as_key(tool.name)}"
        return [f"# {doubt}.", _OBSERVE]
    needed_by_undo = [
        steps_of(source)[1]
        for source in paths_in(guess.arguments)
        if uses(source, "arguments") and not is_optional(source)
    ]
    example = {name: _example(tool.parameters[name]) for name in (*tool.required, *needed_by_undo)}
    command = shlex.join(["epochfence", "mcp", "probe", str(path), tool.name, json.dumps(example), "--apply"])
    return [
        _GUESS,
        "#   " + re.sub(r"[\x00-\x1f\x7f]", "?", command),
        *(f"# {line}" for line in key_lines(guess.as_table())),
    ]


def _example(schema: Mapping[str, Any]) -> Any:
    if isinstance(schema.get("enum"), list) and schema["enum"]:
        return schema["enum"][0]
    examples = {"integer": 1, "number": 1, "boolean": False, "array": [], "object": {}}
    return examples.get(str(schema.get("type")), "probe")


def is_untouched(text: str, name: str) -> bool:
    """Whether the tool's table still has a comment from `check`. Users opt out of suggestions by deleting it."""
    lines = text.splitlines()
    return any(_OUR_COMMENT.fullmatch(lines[index]) for index in _lines_of_table(lines, name))


def _lines_of_table(lines: list[str], name: str) -> range:
    """Return the line indexes of the body of `[tools.NAME]`, or `range(0)` if there is no such table."""
    for start, line in enumerate(lines, 1):
        with suppress(tomllib.TOMLDecodeError):
            if line.lstrip().startswith("[") and tomllib.loads(line) == {"tools": {name: {}}}:
                ends = (index for index in range(start, len(lines)) if lines[index].lstrip().startswith("["))
                return range(start, next(ends, len(lines)))
    return range(0)


def with_lines(text: str, name: str, new_lines: list[str], *, keep_comment: bool, has_undo: bool) -> str:
    """Return the config with `new_lines` at the top of the tool's table. Raises UsageError if the table is missing.

    Generated comments are removed unless `keep_comment` is set, and `FINISH_LINE` is removed if `has_undo` is set.
    """
    lines = text.splitlines()
    table = _lines_of_table(lines, name)
    if not table.start:
        raise UsageError(f"the config has no line {header(name)}: add these keys yourself: {'; '.join(new_lines)}")
    kept = [lines[index] for index in table if keep_comment or not _OUR_COMMENT.fullmatch(lines[index])]
    if has_undo:
        kept = [line for line in kept if line != FINISH]
    return "\n".join([*lines[: table.start], *new_lines, *kept, *lines[table.stop :]]) + "\n"


def write_config(path: Path, text: str) -> None:
    """Validate the config and write it atomically. Raises UsageError."""
    config_of(text, path)
    try:
        replace_file(path.resolve(), text)
    except OSError as error:
        raise UsageError(f"cannot write {path}: {error.strerror}") from None

"""Writes the tables that `epochfence mcp check` suggests.

A guess is never active. It stands in its table as a comment, with the command that tries it. A later check replaces
the comment by the proven undo.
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
"""The keys of a fenced tool."""

_SHORTEST_S = 10
"""The shortest deadline in a draft."""
FINISH = 'in_doubt = "finish"  # until an undo is proven'
"""The line of a new table without an undo. It is removed when the table gets one, unless a user has changed it."""
_OTHER_TOOLS = 'other_tools = "finish"  # a tool without a table passes through only if it certainly reads'
"""So a draft fences all that is fenced without a config: `open_ticket`, and a tool that the server gets later."""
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


# ---- texts ----------------------------------------------------------------------------------------------------------


def first_lines(path: Path, command: list[str]) -> str:
    """The `[server]` table of a new config. `command`: the server's command line, or its URL."""
    name = re.sub(r"[^\w.-]+", "-", path.stem)[:64] or "server"
    return "\n".join([*server_table(name, command), _OTHER_TOOLS, _DOUBTFUL, ""])


def header(name: str) -> str:
    """The first line of a tool's table."""
    return f"[tools.{as_key(name)}]"


def deadline_lines(tool: ListedTool) -> list[str]:
    """A deadline that fits the observed calls, if there were any."""
    slowest_s = tool.seen.slowest_s
    line = f"timeout_s = {max(_SHORTEST_S, math.ceil(slowest_s * 10))}  # the slowest call took {slowest_s:.1f} s"
    return [line] if tool.seen.calls else []


def comment_lines(path: Path, tool: ListedTool, guess: UndoGuess | None) -> list[str]:
    """The comment for a tool without an active undo. It shows the guess, and the command that tries it."""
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
    """A value that fits a parameter's schema, for the sample command in a comment."""
    if isinstance(schema.get("enum"), list) and schema["enum"]:
        return schema["enum"][0]
    examples = {"integer": 1, "number": 1, "boolean": False, "array": [], "object": {}}
    return examples.get(str(schema.get("type")), "probe")


# ---- the file -------------------------------------------------------------------------------------------------------


def is_untouched(text: str, name: str) -> bool:
    """Whether a table still has the comment of an earlier check. A user who removes it wants no suggestion."""
    lines = text.splitlines()
    return any(_OUR_COMMENT.fullmatch(lines[index]) for index in _lines_of_table(lines, name))


def _lines_of_table(lines: list[str], name: str) -> range:
    """The indexes of the lines in the table `[tools.NAME]`, after its header. Empty if there is no such table."""
    for start, line in enumerate(lines, 1):
        with suppress(tomllib.TOMLDecodeError):
            if line.lstrip().startswith("[") and tomllib.loads(line) == {"tools": {name: {}}}:
                ends = (index for index in range(start, len(lines)) if lines[index].lstrip().startswith("["))
                return range(start, next(ends, len(lines)))
    return range(0)


def with_lines(text: str, name: str, new_lines: list[str], *, keep_comment: bool, has_undo: bool) -> str:
    """The text of a config, with `new_lines` at the top of the table of the tool `name`. Raises UsageError.

    The comment of an earlier check is removed unless `keep_comment` is set. If the table `has_undo` now, the drafted
    line `in_doubt = "finish"` is removed too.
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
    """Write a config in one step, so that a full disk cannot destroy it. Raises UsageError."""
    config_of(text, path)
    try:
        replace_file(path.resolve(), text)
    except OSError as error:
        raise UsageError(f"cannot write {path}: {error.strerror}") from None

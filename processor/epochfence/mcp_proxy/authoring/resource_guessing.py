"""Guesses a tool's `resource` setting from its parameter names, for `mcp check`.

A resource is a lock on what a call changes, so that a late call or its undo cannot overwrite a newer change. It is
guessed as a JSON path or a literal word. `group_by_kind` then files it under a *kind* of object:

    "$.arguments.issue_id"  ->  { issue = "$.arguments.issue_id" }  locks one issue
    "row"                   ->  { row = "all" }                     locks all rows
"""

from collections.abc import Iterable
from typing import Final

from epochfence.mcp_proxy.authoring.undo_guessing import UndoGuess, find_move_parameters
from epochfence.mcp_proxy.json_paths import is_path, iter_paths, join_path, parse_path, uses_root
from epochfence.mcp_proxy.transport import tool_hints
from epochfence.mcp_proxy.transport.tool_hints import CONTENT_PARAMETERS, IDENTIFIER_PARAMETERS, ListedTool
from epochfence.text.names import split_singular_words

_QUALIFIER_WORDS: Final = frozenset(
    ["dest", "destination", "dst", "from", "new", "old", "output", "parent", "source", "src", "target", "to"]
)
"""Ignored when guessing a kind: `source_sheet` and `sheet` are both sheets."""
_FILE_WORDS: Final = frozenset(["dir", "directory", "file", "filename", "filepath", "folder", "path"])


def guess_undo_resources(tool: ListedTool, guess: UndoGuess) -> list[str]:
    if guess.uses_result:
        return _find_created_item_paths(tool, guess)
    # A tool that undoes itself without the old state is a move, which changes both source and destination.
    if guess.tool == tool.name and not uses_root(guess.arguments, "before"):
        return [join_path("$.arguments", name) for name in find_move_parameters(tool) or ()]
    return [_guess_changed_object(tool, guess)]


def _find_created_item_paths(tool: ListedTool, guess: UndoGuess) -> list[str]:
    """Return the arguments that mirror the result fields which the undo uses, such as `entities[*].name`.

    The result itself cannot name a lock, because locks are taken before the call.
    """
    paths = [path.replace("$.result.structuredContent", "$.arguments") for path in iter_paths(guess.arguments)]
    return [path for path in paths if "[*]" in path and _is_list_item_field(parse_path(path)[1:], tool)]


def _guess_changed_object(tool: ListedTool, guess: UndoGuess) -> str:
    """Return the path of the argument that names the object, or else a literal: "row" for `add_row`."""
    undo_arguments = guess.arguments or {}
    passed_to_undo = [name for name in tool.required if name in undo_arguments and name not in CONTENT_PARAMETERS]
    string_parameters = [name for name in passed_to_undo if tool.parameters[name].get("type", "string") == "string"]
    if not string_parameters:
        return tool.name_words[-1]
    identifier = next((name for name in IDENTIFIER_PARAMETERS if name in string_parameters), string_parameters[0])
    return join_path("$.arguments", identifier)


def _is_list_item_field(segments: tuple[str, ...], tool: ListedTool) -> bool:
    if len(segments) != 3:
        return False
    parameter, _, field = segments
    item_schema = tool_hints.as_object(tool.parameters.get(parameter, {}).get("items"))
    return field in tool_hints.get_properties(item_schema)


def find_identifier_paths(tool: ListedTool) -> list[str]:
    """Return the paths of required identifier parameters. Even without an undo, calls on one object need ordering."""
    return _find_paths_by_last_word(tool.required, set(IDENTIFIER_PARAMETERS))


def _find_paths_by_last_word(parameters: Iterable[str], words: set[str]) -> list[str]:
    names = [name for name in parameters if words.intersection(split_singular_words(name)[-1:])]
    return [join_path("$.arguments", name) for name in names]


def find_shared_resources(tool: ListedTool, resources: Iterable[str]) -> list[str]:
    """Return this tool's counterparts of other tools' `resources`.

    "$.arguments.path" matches the parameter `source_path`, and the literal "row" matches the tool `delete_row`.
    """
    top_level_paths = {resource for resource in resources if is_path(resource) and len(parse_path(resource)) == 2}
    last_words = {word for path in top_level_paths for word in split_singular_words(path)[-1:]}
    matching_paths = _find_paths_by_last_word(tool.parameters, last_words)
    return matching_paths + sorted(set(resources).intersection(tool.name_words))


def group_by_kind(tool: ListedTool, resources: list[str]) -> dict[str, str | list[str]]:
    """Build the config's `resource` table. Kinds keep issue 7 from conflicting with user 7."""
    table: dict[str, list[str]] = {}
    for resource in resources:
        if is_path(resource):
            table.setdefault(_guess_kind(resource, tool), []).append(resource)
        else:
            table.setdefault(resource, []).append("all")
    return {kind: values if len(values) > 1 else values[0] for kind, values in table.items()}


def _guess_kind(path: str, tool: ListedTool) -> str:
    """Return "issue" for `issue_id`, and also for the `id` parameter of `close_issue`."""
    _, *segments = parse_path(path)
    words = [word for name in segments for word in split_singular_words(name) if word not in _QUALIFIER_WORDS]
    if not words or _FILE_WORDS.intersection(words):
        return "file"
    nouns = [word for word in words if word not in IDENTIFIER_PARAMETERS]
    if nouns:
        return "_".join(nouns)
    if words[-1] == "key":
        return "key"
    return tool.subject or "key"

"""Guesses a tool's `resource` setting from its parameter names, for `mcp check`.

A resource is a lock key for the object that a call changes, such as `{ issue = "$.arguments.issue_id" }`, where "issue"
is its *kind*. Calls that share one are serialized, so that a late call or its undo cannot overwrite a newer change.
"""

from collections.abc import Iterable
from typing import Final

from epochfence.mcp_proxy.authoring.undo_guessing import UndoGuess, from_and_to
from epochfence.mcp_proxy.json_paths import is_path, paths_in, step, steps_of, uses
from epochfence.mcp_proxy.transport.tool_hints import BODIES, NAMES, ListedTool, as_object, properties_of, words_of

_SAYS_WHICH_ONE: Final = frozenset(
    ["dest", "destination", "dst", "from", "new", "old", "output", "parent", "source", "src", "target", "to"]
)
"""Ignored when guessing a kind: `source_sheet` and `sheet` are both sheets."""
_NAMES_A_FILE: Final = frozenset(["dir", "directory", "file", "filename", "filepath", "folder", "path"])


def resource_of(tool: ListedTool, undo: UndoGuess) -> list[str]:
    """Return the argument paths that identify what the undo would change.

    If no argument does, return the last word of the tool's name, which locks all objects of that kind.
    """
    # A single new object has no id before the call. Only list items that the caller names can be locked.
    if undo.is_from_answer:
        lists = [path.replace("$.result.structuredContent", "$.arguments") for path in paths_in(undo.arguments)]
        return [path for path in lists if "[*]" in path and _is_in_items(steps_of(path)[1:], tool)]
    # A move changes both its source and its destination.
    if undo.tool == tool.name and not uses(undo.arguments, "before"):
        return [step("$.arguments", name) for name in from_and_to(tool) or ()]
    passed_to_undo = [name for name in tool.required if name in (undo.arguments or {}) and name not in BODIES]
    texts = [name for name in passed_to_undo if tool.parameters[name].get("type", "string") == "string"]
    if not texts:
        return [tool.words[-1]]
    naming = next((name for name in NAMES if name in texts), texts[0])
    return [step("$.arguments", naming)]


def _is_in_items(steps: tuple[str, ...], tool: ListedTool) -> bool:
    """Whether segments such as `("entities", "*", "name")` refer to a field of a list parameter's items."""
    return len(steps) == 3 and steps[2] in properties_of(as_object(tool.parameters.get(steps[0], {}).get("items")))


def named_things(tool: ListedTool) -> list[str]:
    """Return the paths of required identifier parameters. Even without an undo, calls on one object need ordering."""
    names = [name for name in tool.required if words_of(name) and words_of(name)[-1] in NAMES]
    return [step("$.arguments", name) for name in names]


def shared_resource(tool: ListedTool, resources: Iterable[str]) -> list[str]:
    """Return this tool's counterparts of other tools' `resources`.

    A parameter matches a path that ends in the same word. A word of the tool's name matches an equal literal.
    """
    paths = {resource for resource in resources if is_path(resource)}
    last_words = {word for resource in paths if len(steps_of(resource)) == 2 for word in words_of(resource)[-1:]}
    alike = [step("$.arguments", name) for name in tool.parameters if last_words.intersection(words_of(name)[-1:])]
    return alike + sorted(set(resources).intersection(tool.words))


def by_kind(tool: ListedTool, resources: list[str]) -> dict[str, str | list[str]]:
    """Build the config's `resource` table. Kinds keep issue 7 from conflicting with user 7."""
    table: dict[str, list[str]] = {}
    for resource in resources:
        if is_path(resource):
            table.setdefault(_kind_of(resource, tool), []).append(resource)
        else:
            # A literal such as "row" locks all rows.
            table.setdefault(resource, []).append("all")
    return {kind: values if values[1:] else values[0] for kind, values in table.items()}


def _kind_of(path: str, tool: ListedTool) -> str:
    """Return "issue" for `issue_id`, and also for the `id` parameter of `close_issue`."""
    words = [word for name in steps_of(path)[1:] for word in words_of(name) if word not in _SAYS_WHICH_ONE]
    if not words or _NAMES_A_FILE.intersection(words):
        return "file"
    things = [word for word in words if word not in NAMES]
    if things:
        return "_".join(things)
    if words[-1] == "key":
        return "key"
    return tool.subject or "key"

"""Judges by the names of a tool's parameters which things its calls change. A draft has these as `resource`."""

from collections.abc import Iterable
from typing import Final

from epochfence.mcp_proxy.authoring.undo_guessing import UndoGuess, from_and_to
from epochfence.mcp_proxy.json_paths import is_path, paths_in, step, steps_of, uses
from epochfence.mcp_proxy.transport.tool_hints import BODIES, NAMES, ListedTool, as_object, properties_of, words_of

_SAYS_WHICH_ONE: Final = frozenset(
    ["dest", "destination", "dst", "from", "new", "old", "output", "parent", "source", "src", "target", "to"]
)
"""`source_sheet` and `sheet` name things of one kind."""
_NAMES_A_FILE: Final = frozenset(["dir", "directory", "file", "filename", "filepath", "folder", "path"])


def resource_of(tool: ListedTool, undo: UndoGuess) -> list[str]:
    """The thing that a call changes, so that no other call changes it before a late call's undo.

    The result has paths into the call's arguments. If no argument names a thing, it has the last word of the tool's
    name, which stands for all such things.
    """
    if undo.is_from_answer:  # the caller names only the items of a list; a single new thing has no name yet
        lists = [path.replace("$.result.structuredContent", "$.arguments") for path in paths_in(undo.arguments)]
        return [path for path in lists if "[*]" in path and _is_in_items(steps_of(path)[1:], tool)]
    if undo.tool == tool.name and not uses(undo.arguments, "before"):  # a move changes both of its places
        return [step("$.arguments", name) for name in from_and_to(tool) or ()]
    passed_to_undo = [name for name in tool.required if name in (undo.arguments or {}) and name not in BODIES]
    texts = [name for name in passed_to_undo if tool.parameters[name].get("type", "string") == "string"]
    if not texts:
        return [tool.words[-1]]
    naming = next((name for name in NAMES if name in texts), texts[0])
    return [step("$.arguments", naming)]


def _is_in_items(steps: tuple[str, ...], tool: ListedTool) -> bool:
    """Whether steps such as `entities`, `*`, `name` lead to a field of the items of a parameter."""
    return len(steps) == 3 and steps[2] in properties_of(as_object(tool.parameters.get(steps[0], {}).get("items")))


def named_things(tool: ListedTool) -> list[str]:
    """The required parameters that name a thing. Without an undo too, a late call must not overtake the next one."""
    names = [name for name in tool.required if words_of(name) and words_of(name)[-1] in NAMES]
    return [step("$.arguments", name) for name in names]


def shared_resource(tool: ListedTool, resources: Iterable[str]) -> list[str]:
    """The resources of a tool that match the `resources` of other tools.

    A parameter matches a path if both end in the same word. A word of the tool's name matches an equal plain name.
    """
    paths = {resource for resource in resources if is_path(resource)}
    last_words = {word for resource in paths if len(steps_of(resource)) == 2 for word in words_of(resource)[-1:]}
    alike = [step("$.arguments", name) for name in tool.parameters if last_words.intersection(words_of(name)[-1:])]
    return alike + sorted(set(resources).intersection(tool.words))


def by_kind(tool: ListedTool, resources: list[str]) -> dict[str, str | list[str]]:
    """The resources as the table for the config. With their kinds, issue 7 and user 7 are two things."""
    table: dict[str, list[str]] = {}
    for resource in resources:
        if is_path(resource):
            table.setdefault(_kind_of(resource, tool), []).append(resource)
        else:
            table.setdefault(resource, []).append("all")  # a subject as a whole, such as all rows
    return {kind: values if values[1:] else values[0] for kind, values in table.items()}


def _kind_of(path: str, tool: ListedTool) -> str:
    """The kind of thing that an argument names: "issue" for `issue_id`, and also for the `id` of `close_issue`."""
    words = [word for name in steps_of(path)[1:] for word in words_of(name) if word not in _SAYS_WHICH_ONE]
    if not words or _NAMES_A_FILE.intersection(words):
        return "file"
    things = [word for word in words if word not in NAMES]
    if things:
        return "_".join(things)
    if words[-1] == "key":
        return "key"
    return tool.subject or "key"

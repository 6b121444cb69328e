"""Guesses a tool's undo from tool names, schemas and annotations, without calling anything.

`guess_undo` tries three strategies in order:

1. An opposite tool: `delete_issue` undoes `create_issue`.
2. Moving back: `move_file` with source and destination swapped.
3. Writing back: `write_file` with the content that `read_file` returned before the call.

The undo's arguments are a *template* of JSON paths, such as `{"issue_id": "$.result.json.id"}`. `mcp check` suggests
the guess, and `mcp probe` tests it.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from epochfence.mcp_proxy.json_paths import step, steps_of, uses
from epochfence.mcp_proxy.transport.tool_hints import (
    BODIES,
    NAMES,
    ListedTool,
    Schema,
    as_object,
    properties_of,
    words_of,
)

_REMOVES: Final = frozenset(["del", "delete", "remove", "unset"])
_UNDOES: Final = {
    "add": "remove delete",
    "append": "delete remove",
    "archive": "unarchive restore",
    "assign": "unassign",
    "attach": "detach",
    "block": "unblock",
    "book": "cancel release free",
    "create": "delete remove close cancel archive drop",
    "disable": "enable",
    "enable": "disable",
    "follow": "unfollow",
    "grant": "revoke",
    "hold": "release free",
    "insert": "delete remove",
    "invite": "uninvite remove",
    "lock": "unlock",
    "mute": "unmute",
    "order": "cancel",
    "pause": "resume restore",
    "pin": "unpin",
    "place": "cancel remove",
    "post": "delete",
    "register": "unregister deregister",
    "reserve": "release cancel free",
    "schedule": "unschedule cancel delete",
    "star": "unstar",
    "start": "stop cancel",
    "subscribe": "unsubscribe",
    "upload": "delete remove",
}
_REPLACES: Final = frozenset(["put", "replace", "save", "set", "store", "update", "write"])
_EXPIRY: Final = frozenset(["expiration", "expire", "expireat", "expiry", "pexpire", "ttl"])
_WRAPPERS: Final = frozenset(["created", "data", "item", "new", "record", "response", "result"])
"""Objects that merely wrap a result's values, as in `{"data": {"id": 7}}`."""
_MOVES: Final = frozenset(["move", "rename"])
_THERE_AND_BACK: Final = (
    ("source", "destination"),
    ("from", "to"),
    ("old_path", "new_path"),
    ("oldPath", "newPath"),
    ("old_name", "new_name"),
    ("oldName", "newName"),
    ("src", "dst"),
    ("source_path", "destination_path"),
    ("old_key", "new_key"),
)


class UndoGuess(NamedTuple):
    """A possible undo. The field names appear in the JSON output of `mcp check`.

    - `arguments`: None if they depend on a result whose shape is unknown.
    - `before`: the tool that reads the old state.
    - `remove`: the tool and arguments that undo a write if there was no old value.
    """

    tool: str
    arguments: dict[str, Any] | None
    before: str | None = None
    before_arguments: Mapping[str, Any] = {}
    remove: tuple[str, dict[str, Any]] | None = None

    @property
    def is_from_answer(self) -> bool:
        return uses(self.arguments, "result")

    def as_table(self) -> dict[str, Any]:
        """Return the guess as config keys. `mcp probe` adds those that can only be learned from real calls."""
        reading = {"before": self.before, "before_arguments": dict(self.before_arguments)} if self.before else {}
        undo = {"undo": self.tool, "undo_arguments": self.arguments}
        if self.is_from_answer:
            return undo
        if self.before is None:
            return undo | {"needs_answer": ""}
        if not uses(self.arguments, "before"):
            return reading | {"undo_new": self.tool, "undo_new_arguments": self.arguments}
        new = {"undo_new": self.remove[0], "undo_new_arguments": self.remove[1]} if self.remove else {}
        return reading | undo | new


def undo_of(tool: ListedTool, tools: Mapping[str, ListedTool]) -> UndoGuess | None:
    return _by_its_opposite(tool, tools) or _by_moving_back(tool, tools) or _by_writing_back(tool, tools)


def expiry_in(tools: Mapping[str, ListedTool]) -> str | None:
    """Return a tool or parameter name, such as `ttl`, that suggests that the server's values can expire."""
    for tool in tools.values():
        for name in (tool.name, *tool.parameters):
            if _EXPIRY.intersection(words_of(name)):
                return name
    return None


# ---- undo with an opposite tool --------------------------------------------------------------------------------------


def _by_its_opposite(tool: ListedTool, tools: Mapping[str, ListedTool]) -> UndoGuess | None:
    """Find a tool with the opposite verb and the same subject, preferring one whose arguments can be derived."""
    without_arguments = None
    for verb in tool.words:
        for opposite in _UNDOES.get(verb, "").split():
            for other in tools.values():
                if opposite in other.words and other.name != tool.name and _same_thing(tool, verb, other, opposite):
                    arguments = _arguments_for(other, tool)
                    if arguments is not None:
                        return _if_it_was_not_there(UndoGuess(other.name, arguments), tool, tools)
                    if not properties_of(tool.gives or {}) and not tool.seen.calls:
                        without_arguments = without_arguments or UndoGuess(other.name, None)
    return without_arguments


def _if_it_was_not_there(undo: UndoGuess, tool: ListedTool, tools: Mapping[str, ListedTool]) -> UndoGuess:
    """Add a `before` read to an undo built from arguments, so that it never removes a pre-existing object."""
    reader = _reader_of(set(tools[undo.tool].required), set(), tools) if not undo.is_from_answer else None
    if reader is None:
        return undo
    same = {name: value for name, value in (undo.arguments or {}).items() if name in reader.parameters}
    return undo._replace(before=reader.name, before_arguments=_passed(tool, reader) | same)


def _reader_of(names: set[str], things: set[str], tools: Mapping[str, ListedTool]) -> ListedTool | None:
    """Find a read-only tool that accepts `parameters` and has `subject_words` in its name.

    Prefer names that contain "text", then the shortest name.
    """
    readers = [
        tool for tool in tools.values() if tool.is_safe_to_call and _takes(tool, names) and things <= set(tool.words)
    ]
    if names and readers:
        return min(readers, key=lambda tool: ("text" not in tool.words, len(tool.words)))
    return None


def _takes(tool: ListedTool, names: set[str]) -> bool:
    """Whether a tool can be called with exactly these arguments."""
    return set(tool.required) <= names <= set(tool.parameters)


def _passed(tool: ListedTool, other: ListedTool) -> dict[str, Any]:
    """Build a template that forwards the parameters that both tools share from `tool` to `other`."""
    names = [name for name in other.required if name in tool.parameters]
    return {name: _in_arguments(name, tool) for name in names} | _options(tool, other)


def _options(tool: ListedTool, other: ListedTool) -> dict[str, Any]:
    return {name: step("$.arguments", name) + "?" for name in tool.options_shared_with(other)}


def _same_thing(tool: ListedTool, verb: str, other: ListedTool, opposite: str) -> bool:
    """True for `create_issue` and `delete_issue`, and for `book` and `cancel_booking`."""
    ours = {word for word in tool.words if word != verb}
    theirs = {word for word in other.words if word != opposite}
    return ours == theirs or (not ours and all(word.startswith(verb) for word in theirs))


def _arguments_for(undo: ListedTool, tool: ListedTool) -> dict[str, Any] | None:
    """Map each undo parameter to the call's result or, failing that, its arguments. None if one has no source."""
    template: dict[str, Any] = {}
    for name in undo.required:
        value = _in_answer(name, undo.parameters[name], tool)
        if value is None or _repeats_an_argument(name, value, tool):
            value = _in_arguments(name, tool) or _echoed(value, tool) or _as_new_name(name, tool)
        if value is None:
            return None
        template[name] = value
    return template | _options(tool, undo)


def _repeats_an_argument(name: str, value: Any, tool: ListedTool) -> bool:
    """Whether `value`, the result path chosen for undo parameter `name`, merely echoes an argument.

    An echo does not prove that the object is new. Lists are exempt, since they may hold only the items that were added.
    """
    return _echoed(value, tool) is not None or (
        name in tool.parameters and tool.parameters[name].get("type") != "array"
    )


def _echoed(value: Any, tool: ListedTool) -> Any:
    """Return the path of the argument that has the same name as the result field at path `value`, or None."""
    if isinstance(value, list):
        if argument := _echoed(value[0], tool):
            return [argument]
        return None
    if not isinstance(value, str) or "[*]" in value:
        return None
    name = steps_of(value)[-1]
    return None if tool.parameters.get(name, {}).get("type") == "array" else _in_arguments(name, tool)


def _as_new_name(name: str, tool: ListedTool) -> str | None:
    """Return the path of the argument that names the new object, if undo parameter `name` refers to that object.

    For example, the `sheet` of `delete_sheet` is the `name` or `new_name` of `create_sheet`.
    """
    named = [parameter for parameter in tool.required if words_of(parameter) in (["name"], ["new", "name"])]
    return step("$.arguments", named[0]) if named and set(words_of(name)) - {"name"} <= set(tool.words) else None


def _in_arguments(name: str, tool: ListedTool) -> str | None:
    return None if name not in tool.parameters else step("$.arguments", name)


def _in_answer(name: str, wanted: Schema, tool: ListedTool) -> Any:
    """Return a template that extracts undo parameter `name` from the tool's result, or None.

    The field with the closest name wins. Ties go to the least nested field.
    """
    described = list(_fields_in(tool.gives or {}, "$.result.structuredContent"))
    fields = [field for field in described + _observed_fields(tool) if not _is_about_another_thing(field, name, tool)]
    fields.sort(key=lambda field: len(steps_of(field.path)))
    wants_a_list = wanted.get("type") == "array"
    wanted_words = set(words_of(name))
    is_id_of_the_thing = wanted_words <= {*tool.words, "id"}
    candidates = []
    for field in fields:
        field_words = set(words_of(field.name))
        is_in_a_list = "[*]" in field.path
        if wants_a_list != (field.is_list or is_in_a_list):
            if wants_a_list and not is_in_a_list and field_words == {"id"} and is_id_of_the_thing:
                candidates.append(_Candidate(_RESHAPED, [field.path]))  # the undo takes several objects at once
            continue
        words_with_parent = field_words | set(words_of(field.around))
        if field_words == wanted_words:
            candidates.append(_Candidate(_SAME_NAME, field.path))
        elif wanted_words == words_with_parent or (field.name.lower() == "id" and is_id_of_the_thing):
            candidates.append(_Candidate(_SIMILAR_NAME, field.path))
        elif field.is_list and (template := _each(as_object(wanted.get("items")), field)) is not None:
            candidates.append(_Candidate(_RESHAPED, template))
    if not candidates:
        return None
    return max(candidates, key=lambda candidate: candidate.fit).template


class _Candidate(NamedTuple):
    """A possible source for an undo parameter. The highest score wins."""

    fit: int
    template: Any


_SAME_NAME: Final = 3
_SIMILAR_NAME: Final = 2
_RESHAPED: Final = 1


def _is_about_another_thing(field: "AnswerField", wanted: str, tool: ListedTool) -> bool:
    """Whether the field belongs to a different object, such as `author.id` in the result of `create_comment`."""
    around = set(words_of(field.around)) - _WRAPPERS
    return bool(around) and around.isdisjoint([*tool.words, *words_of(wanted)])


def _each(wanted: Schema, list_field: "AnswerField") -> dict[str, Any] | None:
    """Build an `$each` template that renames the fields of a list's items to match `item_schema`.

    Return None if a field is missing, or if no renaming is needed.
    """
    fields = properties_of(wanted)
    template: dict[str, str] = {}
    for name in fields:
        similar = [field_name for field_name in list_field.fields if set(words_of(name)) <= set(words_of(field_name))]
        if not similar:
            return None
        template[name] = step("$.item", min(similar, key=len))
    if not template:
        return None
    is_unchanged = all(value == step("$.item", name) for name, value in template.items()) and set(
        list_field.fields
    ) == set(template)
    return None if is_unchanged else {"$each": list_field.path, "$make": template}


class AnswerField(NamedTuple):
    path: str
    name: str
    around: str
    is_list: bool
    fields: tuple[str, ...] = ()


def _fields_in(schema: Schema, path: str, around: str = "") -> Iterator[AnswerField]:
    for name, value in properties_of(schema).items():
        here = step(path, name)
        if value.get("type") == "array":
            items = as_object(value.get("items"))
            yield AnswerField(here, name, around, True, tuple(properties_of(items)))
            yield from _fields_in(items, f"{here}[*]", name)
        else:
            yield AnswerField(here, name, around, False)
            yield from _fields_in(value, here, name)


def _observed_fields(tool: ListedTool) -> list[AnswerField]:
    """Return the result fields recorded by `serve --observe`."""
    return [AnswerField(path, *_last_names(path), False) for path in tool.seen.answers if path.startswith("$.result.")]


def _last_names(path: str) -> tuple[str, str]:
    """Return ("id", "issue") for `$.result.json.issue.id`. The parent of a top-level field is ""."""
    names = re.findall(r"[\w-]+", path.replace("[*]", ""))
    if len(names) > 3:  # the first two are `result`, and `json` or `structuredContent`
        return names[-1], names[-2]
    return names[-1], ""


# ---- undo with the same tool -----------------------------------------------------------------------------------------


def from_and_to(tool: ListedTool) -> tuple[str, str] | None:
    """Return the names of the source and destination parameters, or None."""
    pairs = [*_THERE_AND_BACK, *((word, "new_name") for word in tool.words)]
    return next((pair for pair in pairs if set(pair) <= tool.parameters.keys()), None)


def _by_moving_back(tool: ListedTool, tools: Mapping[str, ListedTool]) -> UndoGuess | None:
    """Undo a move or rename by swapping source and destination.

    A move may overwrite its destination, so that is read first if a suitable tool exists.
    """
    pair = from_and_to(tool)
    if pair is None or not _MOVES.intersection(tool.words):
        return None
    source, destination = (step("$.arguments", name) for name in pair)
    others = {name: value for name, value in _passed(tool, tool).items() if name not in pair}
    undo = UndoGuess(tool.name, {pair[0]: destination, pair[1]: source, **others})
    for name in (*NAMES, pair[0]):
        reader = _reader_of(set(tool.required) - set(pair) | {name}, set(), tools)
        if reader is not None and name not in others:
            return undo._replace(before=reader.name, before_arguments=_passed(tool, reader) | {name: destination})
    return undo


def _by_writing_back(tool: ListedTool, tools: Mapping[str, ListedTool]) -> UndoGuess | None:
    """Undo an overwrite by restoring the old value. Requires a tool that can read it."""
    bodies = [name for name in tool.required if name in BODIES]
    names = set(tool.required) - BODIES
    things = set(tool.words) - _REPLACES
    reader = _reader_of(names, things, tools) if len(bodies) == 1 and _REPLACES.intersection(tool.words) else None
    if reader is None:
        return None
    removers = [
        other
        for other in tools.values()
        if _REMOVES.intersection(other.words) and set(other.words) - _REMOVES == things and _takes(other, names)
    ]
    remove = None
    if removers:
        remove = (removers[0].name, _passed(tool, removers[0]))
    naming = _passed(tool, reader)
    return UndoGuess(tool.name, {**naming, bodies[0]: "$.before.text"}, reader.name, naming, remove)

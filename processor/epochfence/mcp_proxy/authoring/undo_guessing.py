"""Judges by names, schemas and annotations how a tool could be undone.

The result is a guess. No tool is called.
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
"""Names of the objects that only wrap the values of an answer."""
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
    """A possible undo, with the keys of the config.

    - `arguments`: None if they need the tool's answer, and its form is not known.
    - `remove`: the tool and the arguments that undo a write if `before` has found no old value.
    """

    tool: str
    arguments: dict[str, Any] | None
    before: str | None = None
    before_arguments: Mapping[str, Any] = {}
    remove: tuple[str, dict[str, Any]] | None = None

    @property
    def is_from_answer(self) -> bool:
        """Whether the call's own answer names the things to remove."""
        return uses(self.arguments, "result")

    def as_table(self) -> dict[str, Any]:
        """The keys for the config. `probe` adds those that only a trial can show."""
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
    """The best undo for a tool, or None if the names show none."""
    return _by_its_opposite(tool, tools) or _by_moving_back(tool, tools) or _by_writing_back(tool, tools)


def expiry_in(tools: Mapping[str, ListedTool]) -> str | None:
    """The name of a tool or a parameter that shows that this server's values can expire. None if there is none."""
    for tool in tools.values():
        for name in (tool.name, *tool.parameters):
            if _EXPIRY.intersection(words_of(name)):
                return name
    return None


# ---- by another tool ------------------------------------------------------------------------------------------------


def _by_its_opposite(tool: ListedTool, tools: Mapping[str, ListedTool]) -> UndoGuess | None:
    """An undo by a tool with the opposite verb, such as `delete_issue` for `create_issue`.

    If the undo's arguments may be in an answer whose form is not known, the guess has no arguments.
    """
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
    """Add a reading to an undo from arguments, so that it does not remove a thing that was there before."""
    reader = _reader_of(set(tools[undo.tool].required), set(), tools) if not undo.is_from_answer else None
    if reader is None:
        return undo
    same = {name: value for name, value in (undo.arguments or {}).items() if name in reader.parameters}
    return undo._replace(before=reader.name, before_arguments=_passed(tool, reader) | same)


def _reader_of(names: set[str], things: set[str], tools: Mapping[str, ListedTool]) -> ListedTool | None:
    """The reading tool that takes the parameters `names`, and has the words `things` in its name. None if none fits.

    Of several, a tool that gives text comes first, and then the one with the shortest name.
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
    """The template that passes a call of `tool` on to `other`: the parameters that both have, as paths."""
    names = [name for name in other.required if name in tool.parameters]
    return {name: _in_arguments(name, tool) for name in names} | _options(tool, other)


def _options(tool: ListedTool, other: ListedTool) -> dict[str, Any]:
    """The part of a template that passes the optional parameters of both tools on, each as an optional path."""
    return {name: step("$.arguments", name) + "?" for name in tool.options_shared_with(other)}


def _same_thing(tool: ListedTool, verb: str, other: ListedTool, opposite: str) -> bool:
    """True for `create_issue` and `delete_issue`, and for `book` and `cancel_booking`."""
    ours = {word for word in tool.words if word != verb}
    theirs = {word for word in other.words if word != opposite}
    return ours == theirs or (not ours and all(word.startswith(verb) for word in theirs))


def _arguments_for(undo: ListedTool, tool: ListedTool) -> dict[str, Any] | None:
    """The template of the arguments with which `undo` undoes `tool`. None if a required value has no source.

    A value comes from the tool's answer if possible, and otherwise from its arguments.
    """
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
    """Whether `value`, the path in the answer for the undo's parameter `name`, only repeats an argument of the call.

    Such a value does not show that the thing is new. A list may show it, because it has the items that were added.
    """
    return _echoed(value, tool) is not None or (
        name in tool.parameters and tool.parameters[name].get("type") != "array"
    )


def _echoed(value: Any, tool: ListedTool) -> Any:
    """The path of the argument that has the same name as the path `value` in the answer. None if there is none."""
    if isinstance(value, list):
        if argument := _echoed(value[0], tool):
            return [argument]
        return None
    if not isinstance(value, str) or "[*]" in value:
        return None
    name = steps_of(value)[-1]
    return None if tool.parameters.get(name, {}).get("type") == "array" else _in_arguments(name, tool)


def _as_new_name(name: str, tool: ListedTool) -> str | None:
    """The path of the argument that names a new thing, if the undo's parameter `name` is about that thing.

    For example, `delete_sheet` takes as `sheet` what `create_sheet` takes as `name` or `new_name`.
    """
    named = [parameter for parameter in tool.required if words_of(parameter) in (["name"], ["new", "name"])]
    return step("$.arguments", named[0]) if named and set(words_of(name)) - {"name"} <= set(tool.words) else None


def _in_arguments(name: str, tool: ListedTool) -> str | None:
    """The path `$.arguments.NAME`, or None if the tool has no such parameter."""
    return None if name not in tool.parameters else step("$.arguments", name)


def _in_answer(name: str, wanted: Schema, tool: ListedTool) -> Any:
    """The template that takes the undo's parameter `name` out of the tool's answer. None if no value fits.

    `wanted` is the parameter's schema. The field whose name fits best wins, and of equal ones the outermost.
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
    """A template for a parameter of an undo. `fit` is one of the three numbers below, and the highest is the best."""

    fit: int
    template: Any


_SAME_NAME: Final = 3
_SIMILAR_NAME: Final = 2
_RESHAPED: Final = 1


def _is_about_another_thing(field: "AnswerField", wanted: str, tool: ListedTool) -> bool:
    """Whether a field lies in an object that neither the tool's name nor the undo's parameter `wanted` mentions.

    An example is `author.id` in the answer of `create_comment`.
    """
    around = set(words_of(field.around)) - _WRAPPERS
    return bool(around) and around.isdisjoint([*tool.words, *words_of(wanted)])


def _each(wanted: Schema, list_field: "AnswerField") -> dict[str, Any] | None:
    """An `$each` template that renames the fields of a list's items to those of the schema `wanted`.

    None if a field is missing, or if the items need no renaming.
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
    """A value in an answer. `around`: the name of the object that contains it."""

    path: str
    name: str
    around: str
    is_list: bool
    fields: tuple[str, ...] = ()


def _fields_in(schema: Schema, path: str, around: str = "") -> Iterator[AnswerField]:
    """All fields that the schema of an answer describes, at any depth. `path` leads to the schema's object."""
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
    """The values in the observed answers."""
    return [AnswerField(path, *_last_names(path), False) for path in tool.seen.answers if path.startswith("$.result.")]


def _last_names(path: str) -> tuple[str, str]:
    """The name of the value at a path, and of the object around it. That is empty at the top of the answer."""
    names = re.findall(r"[\w-]+", path.replace("[*]", ""))
    if len(names) > 3:  # the first two are `result`, and `json` or `structuredContent`
        return names[-1], names[-2]
    return names[-1], ""


# ---- by itself ------------------------------------------------------------------------------------------------------


def from_and_to(tool: ListedTool) -> tuple[str, str] | None:
    """The parameters for the old place and the new place of a thing. None if the tool has no such pair."""
    pairs = [*_THERE_AND_BACK, *((word, "new_name") for word in tool.words)]
    return next((pair for pair in pairs if set(pair) <= tool.parameters.keys()), None)


def _by_moving_back(tool: ListedTool, tools: Mapping[str, ListedTool]) -> UndoGuess | None:
    """An undo of a move or a rename by the same tool, with its two places swapped. None for any other tool.

    A move may overwrite its destination. So the destination is read first, if a tool can read it.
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
    """An undo that writes the old value back, for a tool that replaces a whole value. None if no tool reads it."""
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


# ---- names ----------------------------------------------------------------------------------------------------------

"""Judges by names, schemas and annotations how a tool could be undone.

The result is a guess. No tool is called.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from epochfence.mcp_proxy.paths import step, steps_of, uses
from epochfence.mcp_proxy.transport.tool_list import (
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
    """A possible undo, as in the config. `arguments`: None if they need the tool's answer, and its form is not
    known. `remove`: the tool and its arguments for a write-back that has found nothing."""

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
        if self.before:
            reading = {"before": self.before, "before_arguments": dict(self.before_arguments)}
        else:
            reading = {}
        undo = {"undo": self.tool, "undo_arguments": self.arguments}
        if self.is_from_answer:
            return undo
        if self.before is None:
            return undo | {"needs_answer": ""}
        if not uses(self.arguments, "before"):
            return reading | {"undo_new": self.tool, "undo_new_arguments": self.arguments}
        if self.remove:
            new = {"undo_new": self.remove[0], "undo_new_arguments": self.remove[1]}
        else:
            new = {}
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
    vague = None
    for verb in tool.words:
        for opposite in _UNDOES.get(verb, "").split():
            for other in tools.values():
                if opposite in other.words and other.name != tool.name and _same_thing(tool, verb, other, opposite):
                    arguments = _arguments_for(other, tool)
                    if arguments is not None:
                        return _if_it_was_not_there(UndoGuess(other.name, arguments), tool, tools)
                    if not properties_of(tool.gives or {}) and not tool.seen.calls:
                        vague = vague or UndoGuess(other.name, None)
    return vague


def _if_it_was_not_there(undo: UndoGuess, tool: ListedTool, tools: Mapping[str, ListedTool]) -> UndoGuess:
    """Add a reading to an undo from arguments, so that it does not remove a thing that was there before."""
    reader = None
    if not undo.is_from_answer:
        reader = _reader_of(set(tools[undo.tool].required), set(), tools)
    if reader is None:
        return undo
    same = {name: value for name, value in (undo.arguments or {}).items() if name in reader.parameters}
    return undo._replace(before=reader.name, before_arguments=_passed(tool, reader) | same)


def _reader_of(names: set[str], things: set[str], tools: Mapping[str, ListedTool]) -> ListedTool | None:
    """The tool that reads the thing with these parameters. Its name must have the words `things`."""
    readers = [one for one in tools.values() if one.is_safe_to_call and _takes(one, names) and things <= set(one.words)]
    if names and readers:
        return min(readers, key=lambda one: ("text" not in one.words, len(one.words)))
    return None


def _takes(tool: ListedTool, names: set[str]) -> bool:
    """Whether a tool can be called with exactly these arguments."""
    return set(tool.required) <= names <= set(tool.parameters)


def _passed(tool: ListedTool, other: ListedTool) -> dict[str, Any]:
    """The arguments of a call that another tool takes too."""
    names = [name for name in other.required if name in tool.parameters]
    return {name: _in_arguments(name, tool) for name in names} | _options(tool, other)


def _options(tool: ListedTool, other: ListedTool) -> dict[str, Any]:
    return {name: step("$.arguments", name) + "?" for name in tool.options_shared_with(other)}


def _same_thing(tool: ListedTool, verb: str, other: ListedTool, opposite: str) -> bool:
    """True for `create_issue` and `delete_issue`, and for `book` and `cancel_booking`."""
    ours = {word for word in tool.words if word != verb}
    theirs = {word for word in other.words if word != opposite}
    return ours == theirs or (not ours and all(word.startswith(verb) for word in theirs))


def _arguments_for(other: ListedTool, tool: ListedTool) -> dict[str, Any] | None:
    """The arguments for the undo, from the tool's answer if possible, else from its arguments. None if one is
    missing."""
    found: dict[str, Any] = {}
    for name in other.required:
        value = _in_answer(name, other.parameters[name], tool)
        if value is None or _repeats_an_argument(name, value, tool):
            value = _in_arguments(name, tool) or _echoed(value, tool) or _as_new_name(name, tool)
        if value is None:
            return None
        found[name] = value
    return found | _options(tool, other)


def _repeats_an_argument(name: str, value: Any, tool: ListedTool) -> bool:
    """An answer that repeats the caller's name for a thing does not show that the thing is new. A list may: it has the
    items that were added."""
    return _echoed(value, tool) is not None or (
        name in tool.parameters and tool.parameters[name].get("type") != "array"
    )


def _echoed(value: Any, tool: ListedTool) -> Any:
    """The argument with the name of this single value in the answer."""
    if isinstance(value, list):
        if one := _echoed(value[0], tool):
            return [one]
        return None
    if not isinstance(value, str) or "[*]" in value:
        return None
    name = steps_of(value)[-1]
    if tool.parameters.get(name, {}).get("type") == "array":
        return None
    return _in_arguments(name, tool)


def _as_new_name(name: str, tool: ListedTool) -> str | None:
    """`delete_sheet` takes as `sheet` what `create_sheet` takes as `name` or `new_name`."""
    named = [one for one in tool.required if words_of(one) in (["name"], ["new", "name"])]
    if named and set(words_of(name)) - {"name"} <= set(tool.words):
        return step("$.arguments", named[0])
    return None


def _in_arguments(name: str, tool: ListedTool) -> str | None:
    if name not in tool.parameters:
        return None
    return step("$.arguments", name)


def _in_answer(name: str, wanted: Schema, tool: ListedTool) -> Any:
    """The template that takes the undo's parameter `name` out of the tool's answer. None if no value fits."""
    described = list(_places(tool.gives or {}, "$.result.structuredContent"))
    places = [place for place in described + _seen(tool) if not _is_about_another_thing(place, name, tool)]
    places.sort(key=lambda place: len(steps_of(place.path)))
    is_list = wanted.get("type") == "array"
    wants = set(words_of(name))
    things = set(tool.words)
    best: tuple[int, Any] = (0, None)
    for place in places:
        has = set(words_of(place.name))
        if is_list != (place.is_list or "[*]" in place.path):
            if is_list and "[*]" not in place.path and has == {"id"} and wants <= things | has:
                best = max(best, (2, [place.path]), key=_score)  # the undo takes several objects at once
            continue
        near = has | set(words_of(place.around))
        if has == wants:
            best = max(best, (4, place.path), key=_score)
        elif wants == near or (place.name.lower() == "id" and wants <= things | {"id"}):
            best = max(best, (3, place.path), key=_score)
        elif place.is_list and (item := _each(as_object(wanted.get("items")), place)) is not None:
            best = max(best, (2, item), key=_score)
    return best[1]


def _is_about_another_thing(place: "AnswerField", wanted: str, tool: ListedTool) -> bool:
    """True for the `author.id` in the answer of `create_comment`."""
    around = set(words_of(place.around)) - _WRAPPERS
    return bool(around) and around.isdisjoint([*tool.words, *words_of(wanted)])


def _score(found: tuple[int, Any]) -> int:
    return found[0]


def _each(wanted: Schema, place: "AnswerField") -> dict[str, Any] | None:
    """A template for a list of objects whose fields have other names in the answer. None if a field is missing."""
    fields = properties_of(wanted)
    made: dict[str, str] = {}
    for name in fields:
        like = [its for its in place.fields if set(words_of(name)) <= set(words_of(its))]
        if not like:
            return None
        made[name] = step("$.item", min(like, key=len))
    if not made:
        return None
    same = all(value == step("$.item", name) for name, value in made.items()) and set(place.fields) == set(made)
    if same:
        return None
    return {"$each": place.path, "$make": made}


class AnswerField(NamedTuple):
    """A value in an answer. `around`: the name of the object that contains it."""

    path: str
    name: str
    around: str
    is_list: bool
    fields: tuple[str, ...] = ()


def _places(schema: Schema, path: str, around: str = "") -> Iterator[AnswerField]:
    for name, value in properties_of(schema).items():
        here = step(path, name)
        if value.get("type") == "array":
            items = as_object(value.get("items"))
            yield AnswerField(here, name, around, True, tuple(properties_of(items)))
            yield from _places(items, f"{here}[*]", name)
        else:
            yield AnswerField(here, name, around, False)
            yield from _places(value, here, name)


def _seen(tool: ListedTool) -> list[AnswerField]:
    """The values in the observed answers."""
    return [AnswerField(path, *_last_names(path), False) for path in tool.seen.answers if path.startswith("$.result.")]


def _last_names(path: str) -> tuple[str, str]:
    names = re.findall(r"[\w-]+", path.replace("[*]", ""))
    return names[-1], names[-2] if len(names) > 3 else ""


# ---- by itself ------------------------------------------------------------------------------------------------------


def from_and_to(tool: ListedTool) -> tuple[str, str] | None:
    """The parameters for the old place and the new place of a thing. None if the tool has no such pair."""
    pairs = [*_THERE_AND_BACK, *((word, "new_name") for word in tool.words)]
    return next((pair for pair in pairs if set(pair) <= tool.parameters.keys()), None)


def _by_moving_back(tool: ListedTool, tools: Mapping[str, ListedTool]) -> UndoGuess | None:
    """A move may overwrite its destination. So the destination is read first, if a tool can."""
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
    """For a tool that replaces a whole value, if another tool can read the value."""
    bodies = [name for name in tool.required if name in BODIES]
    names = set(tool.required) - BODIES
    things = set(tool.words) - _REPLACES
    reader = None
    if len(bodies) == 1 and _REPLACES.intersection(tool.words):
        reader = _reader_of(names, things, tools)
    if reader is None:
        return None
    removers = [
        one
        for one in tools.values()
        if _REMOVES.intersection(one.words) and set(one.words) - _REMOVES == things and _takes(one, names)
    ]
    remove = None
    if removers:
        remove = (removers[0].name, _passed(tool, removers[0]))
    place = _passed(tool, reader)
    return UndoGuess(tool.name, {**place, bodies[0]: "$.before.text"}, reader.name, place, remove)


# ---- names ----------------------------------------------------------------------------------------------------------

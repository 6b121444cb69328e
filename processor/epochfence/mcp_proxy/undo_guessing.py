"""Judges by names, schemas and annotations which tools of a server have an effect, and how each could be undone.

The result is a guess. No tool is called.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from epochfence.mcp_proxy.observed import NOTHING_SEEN, Seen
from epochfence.mcp_proxy.paths import is_path, paths_in, step, steps_of, uses

Schema = Mapping[str, Any]

_READING = (
    "check count describe diff download echo explain export fetch find get grep help inspect list lookup open "
    "ping preview print query read resolve search select show status tail tree validate view whoami"
)
_READS: Final = frozenset(_READING.split())
_ONLY_READS: Final = frozenset(["describe", "find", "get", "list", "read", "search", "show", "view"])
"""Unlike `open` or `resolve`, these verbs have no second meaning."""
_WRITING = (
    "add append clear create del delete edit insert move pop push put remove rename replace send set update write"
)
_WRITES: Final = frozenset(_WRITING.split())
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
BODIES: Final = frozenset(["body", "content", "contents", "data", "text", "value"])
NAMES: Final = ("path", "key", "name", "filename", "id")
"""Parameters that name one thing."""
_MAKES: Final = frozenset(["add", "append", "book", "create", "insert", "post", "reserve", "upload"])
"""Verbs of tools that create objects. The object may have existed before the call, so an undo by arguments could remove
too much."""


@dataclass(frozen=True)
class Tool:
    """A tool from the server's list. `seen`: observations of its calls."""

    name: str
    takes: Schema = field(default_factory=dict)
    gives: Schema | None = None
    is_read_only: bool | None = None
    seen: Seen = NOTHING_SEEN

    @property
    def words(self) -> list[str]:
        """The words of its name, each in the singular."""
        return words_of(self.name)

    @property
    def has_effect(self) -> bool:
        """Whether the tool has an effect, by its `readOnlyHint`, or else by its name."""
        if self.is_read_only is not None:
            return not self.is_read_only
        return not self.is_safe_to_call and not (_READS.intersection(self.words[:1]) and not self._names_a_change)

    @property
    def is_safe_to_call(self) -> bool:
        """Whether `probe` may call the tool unasked, to read the state."""
        if self.is_read_only is not None:
            return self.is_read_only
        reads = _ONLY_READS.intersection(self.words[:1]) or {"get", "read"}.intersection(self.words[:2])
        return bool(reads) and not self._names_a_change

    @property
    def _names_a_change(self) -> bool:
        """True for `search_and_replace` and `get_or_create`, and not for `list_updates`."""
        return bool(_WRITES.intersection(_words_as_written(self.name)))

    @property
    def makes_something(self) -> bool:
        """Whether the tool creates an object that may have existed before."""
        return any(word in _MAKES for word in self.words)

    @property
    def parameters(self) -> Mapping[str, Schema]:
        """Name -> schema of a parameter."""
        return _properties(self.takes)

    @property
    def required(self) -> list[str]:
        """The required parameters. All parameters if the schema does not say it."""
        required = self.takes.get("required")
        return [name for name in required if name in self.parameters] if required else list(self.parameters)

    def options_shared_with(self, other: "Tool") -> list[str]:
        """The parameters that both tools have, and that the other does not require. They often say where or how much.

        Switches such as `force` are left out, because they mean something else for each tool.
        """
        return [
            name
            for name, schema in other.parameters.items()
            if name in self.parameters and name not in {*other.required, *BODIES} and schema.get("type") != "boolean"
        ]


class Undo(NamedTuple):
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


def tool_of(listed: Mapping[str, Any], seen: Seen = NOTHING_SEEN) -> Tool:
    """Read a tool from the answer to `tools/list`."""
    hints = listed.get("annotations")
    is_read_only = hints.get("readOnlyHint") if isinstance(hints, dict) else None
    gives = listed.get("outputSchema")
    return Tool(
        str(listed.get("name")),
        _object(listed.get("inputSchema")),
        gives if isinstance(gives, dict) else None,
        is_read_only if isinstance(is_read_only, bool) else None,
        seen,
    )


def undo_of(tool: Tool, tools: Mapping[str, Tool]) -> Undo | None:
    """The best undo for a tool, or None if the names show none."""
    return _by_its_opposite(tool, tools) or _by_moving_back(tool, tools) or _by_writing_back(tool, tools)


def expiry_in(tools: Mapping[str, Tool]) -> str | None:
    """The name of a tool or a parameter that shows that this server's values can expire. None if there is none."""
    for tool in tools.values():
        for name in (tool.name, *tool.parameters):
            if _EXPIRY.intersection(words_of(name)):
                return name
    return None


def resource_of(tool: Tool, undo: Undo) -> list[str]:
    """The thing that a call changes, so that no other call changes it before a late call's undo.

    If no argument names a thing, it is the tool's subject as a whole, such as all rows.
    """
    if undo.is_from_answer:
        lists = [path.replace("$.result.structuredContent", "$.arguments") for path in paths_in(undo.arguments)]
        return [path for path in lists if "[*]" in path and _is_in_items(steps_of(path)[1:], tool)]
    if undo.tool == tool.name and not uses(undo.arguments, "before"):
        return [step("$.arguments", name) for name in _from_and_to(tool) or ()]
    passed = [name for name in tool.required if name in (undo.arguments or {}) and name not in BODIES]
    texts = [name for name in passed if tool.parameters[name].get("type", "string") == "string"]
    name = next((one for one in NAMES if one in texts), texts[0] if texts else None)
    return [tool.words[-1] if name is None else step("$.arguments", name)]


def _is_in_items(steps: tuple[str, ...], tool: Tool) -> bool:
    return len(steps) == 3 and steps[2] in _properties(_object(tool.parameters.get(steps[0], {}).get("items")))


def named_things(tool: Tool) -> list[str]:
    """The required parameters that name a thing. Without an undo too, a late call must not overtake the next one."""
    names = [name for name in tool.required if words_of(name) and words_of(name)[-1] in NAMES]
    return [step("$.arguments", name) for name in names]


def shared_resource(tool: Tool, resources: Iterable[str]) -> list[str]:
    """The parameters and subjects of a tool that are like the resources of other tools."""
    paths = {one for one in resources if is_path(one)}
    things = {word for one in paths if len(steps_of(one)) == 2 for word in words_of(one)[-1:]}
    alike = [step("$.arguments", name) for name in tool.parameters if things.intersection(words_of(name)[-1:])]
    return alike + sorted(set(resources).intersection(tool.words))


# ---- by another tool ------------------------------------------------------------------------------------------------


def _by_its_opposite(tool: Tool, tools: Mapping[str, Tool]) -> Undo | None:
    vague = None
    for verb in tool.words:
        for opposite in _UNDOES.get(verb, "").split():
            for other in tools.values():
                if opposite in other.words and other.name != tool.name and _same_thing(tool, verb, other, opposite):
                    arguments = _arguments_for(other, tool)
                    if arguments is not None:
                        return _if_it_was_not_there(Undo(other.name, arguments), tool, tools)
                    if not _properties(tool.gives or {}) and not tool.seen.calls:
                        vague = vague or Undo(other.name, None)
    return vague


def _if_it_was_not_there(undo: Undo, tool: Tool, tools: Mapping[str, Tool]) -> Undo:
    """Add a reading to an undo from arguments, so that it does not remove a thing that was there before."""
    reader = None if undo.is_from_answer else _reader_of(set(tools[undo.tool].required), set(), tools)
    if reader is None:
        return undo
    same = {name: value for name, value in (undo.arguments or {}).items() if name in reader.parameters}
    return undo._replace(before=reader.name, before_arguments=_passed(tool, reader) | same)


def _reader_of(names: set[str], things: set[str], tools: Mapping[str, Tool]) -> Tool | None:
    """The tool that reads the thing with these parameters. Its name must have the words `things`."""
    readers = [one for one in tools.values() if one.is_safe_to_call and _takes(one, names) and things <= set(one.words)]
    return min(readers, key=lambda one: ("text" not in one.words, len(one.words))) if names and readers else None


def _takes(tool: Tool, names: set[str]) -> bool:
    """Whether a tool can be called with exactly these arguments."""
    return set(tool.required) <= names <= set(tool.parameters)


def _passed(tool: Tool, other: Tool) -> dict[str, Any]:
    """The arguments of a call that another tool takes too."""
    names = [name for name in other.required if name in tool.parameters]
    return {name: _in_arguments(name, tool) for name in names} | _options(tool, other)


def _options(tool: Tool, other: Tool) -> dict[str, Any]:
    return {name: step("$.arguments", name) + "?" for name in tool.options_shared_with(other)}


def _same_thing(tool: Tool, verb: str, other: Tool, opposite: str) -> bool:
    """True for `create_issue` and `delete_issue`, and for `book` and `cancel_booking`."""
    ours = {word for word in tool.words if word != verb}
    theirs = {word for word in other.words if word != opposite}
    return ours == theirs or (not ours and all(word.startswith(verb) for word in theirs))


def _arguments_for(other: Tool, tool: Tool) -> dict[str, Any] | None:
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


def _repeats_an_argument(name: str, value: Any, tool: Tool) -> bool:
    """An answer that repeats the caller's name for a thing does not show that the thing is new. A list may: it has the
    items that were added."""
    return _echoed(value, tool) is not None or (
        name in tool.parameters and tool.parameters[name].get("type") != "array"
    )


def _echoed(value: Any, tool: Tool) -> Any:
    """The argument with the name of this single value in the answer."""
    if isinstance(value, list):
        return [one] if (one := _echoed(value[0], tool)) else None
    if not isinstance(value, str) or "[*]" in value:
        return None
    name = steps_of(value)[-1]
    return _in_arguments(name, tool) if tool.parameters.get(name, {}).get("type") != "array" else None


def _as_new_name(name: str, tool: Tool) -> str | None:
    """`delete_sheet` takes as `sheet` what `create_sheet` takes as `name` or `new_name`."""
    named = [one for one in tool.required if words_of(one) in (["name"], ["new", "name"])]
    return step("$.arguments", named[0]) if named and set(words_of(name)) - {"name"} <= set(tool.words) else None


def _in_arguments(name: str, tool: Tool) -> str | None:
    return step("$.arguments", name) if name in tool.parameters else None


def _in_answer(name: str, wanted: Schema, tool: Tool) -> Any:
    """The template that takes the undo's parameter `name` out of the tool's answer. None if no value fits."""
    described = list(_places(tool.gives or {}, "$.result.structuredContent"))
    places = [place for place in described + _seen(tool) if not _is_about_another_thing(place, name, tool)]
    places.sort(key=lambda place: len(steps_of(place.path)))
    is_list, wants = wanted.get("type") == "array", set(words_of(name))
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
        elif place.is_list and (item := _each(_object(wanted.get("items")), place)) is not None:
            best = max(best, (2, item), key=_score)
    return best[1]


def _is_about_another_thing(place: "Place", wanted: str, tool: Tool) -> bool:
    """True for the `author.id` in the answer of `create_comment`."""
    around = set(words_of(place.around)) - _WRAPPERS
    return bool(around) and around.isdisjoint([*tool.words, *words_of(wanted)])


def _score(found: tuple[int, Any]) -> int:
    return found[0]


def _each(wanted: Schema, place: "Place") -> dict[str, Any] | None:
    """A template for a list of objects whose fields have other names in the answer. None if a field is missing."""
    fields = _properties(wanted)
    made: dict[str, str] = {}
    for name in fields:
        like = [its for its in place.fields if set(words_of(name)) <= set(words_of(its))]
        if not like:
            return None
        made[name] = step("$.item", min(like, key=len))
    if not made:
        return None
    same = all(value == step("$.item", name) for name, value in made.items()) and set(place.fields) == set(made)
    return {"$each": place.path, "$make": made} if not same else None


class Place(NamedTuple):
    """A value in an answer. `around`: the name of the object that contains it."""

    path: str
    name: str
    around: str
    is_list: bool
    fields: tuple[str, ...] = ()


def _places(schema: Schema, path: str, around: str = "") -> Iterator[Place]:
    for name, value in _properties(schema).items():
        here = step(path, name)
        if value.get("type") == "array":
            items = _object(value.get("items"))
            yield Place(here, name, around, True, tuple(_properties(items)))
            yield from _places(items, f"{here}[*]", name)
        else:
            yield Place(here, name, around, False)
            yield from _places(value, here, name)


def _seen(tool: Tool) -> list[Place]:
    """The values in the observed answers."""
    return [Place(path, *_last_names(path), False) for path in tool.seen.answers if path.startswith("$.result.")]


def _last_names(path: str) -> tuple[str, str]:
    names = re.findall(r"[\w-]+", path.replace("[*]", ""))
    return names[-1], names[-2] if len(names) > 3 else ""


# ---- by itself ------------------------------------------------------------------------------------------------------


def _from_and_to(tool: Tool) -> tuple[str, str] | None:
    pairs = [*_THERE_AND_BACK, *((word, "new_name") for word in tool.words)]
    return next((pair for pair in pairs if set(pair) <= tool.parameters.keys()), None)


def _by_moving_back(tool: Tool, tools: Mapping[str, Tool]) -> Undo | None:
    """A move may overwrite its destination. So the destination is read first, if a tool can."""
    pair = _from_and_to(tool)
    if pair is None or not _MOVES.intersection(tool.words):
        return None
    source, destination = (step("$.arguments", name) for name in pair)
    others = {name: value for name, value in _passed(tool, tool).items() if name not in pair}
    undo = Undo(tool.name, {pair[0]: destination, pair[1]: source, **others})
    for name in (*NAMES, pair[0]):
        reader = _reader_of(set(tool.required) - set(pair) | {name}, set(), tools)
        if reader is not None and name not in others:
            return undo._replace(before=reader.name, before_arguments=_passed(tool, reader) | {name: destination})
    return undo


def _by_writing_back(tool: Tool, tools: Mapping[str, Tool]) -> Undo | None:
    """For a tool that replaces a whole value, if another tool can read the value."""
    bodies = [name for name in tool.required if name in BODIES]
    names = set(tool.required) - BODIES
    things = set(tool.words) - _REPLACES
    reader = _reader_of(names, things, tools) if len(bodies) == 1 and _REPLACES.intersection(tool.words) else None
    if reader is None:
        return None
    removers = [
        one
        for one in tools.values()
        if _REMOVES.intersection(one.words) and set(one.words) - _REMOVES == things and _takes(one, names)
    ]
    remove = (removers[0].name, _passed(tool, removers[0])) if removers else None
    place = _passed(tool, reader)
    return Undo(tool.name, {**place, bodies[0]: "$.before.text"}, reader.name, place, remove)


# ---- names ----------------------------------------------------------------------------------------------------------


def words_of(name: str) -> list[str]:
    """The words of a name. `createEntities`, `create-entities` and `create_entity` have the same words."""
    return [_singular(word) for word in _words_as_written(name)]


def _words_as_written(name: str) -> list[str]:
    return [word.lower() for word in re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+|\d+", name)]


def _singular(word: str) -> str:
    if word.endswith("ies") and len(word) > 4:
        return word[:-3] + "y"
    return word[:-1] if word.endswith("s") and not word.endswith(("ss", "us", "is")) and len(word) > 2 else word


def _object(value: Any) -> Mapping[str, Any]:
    return value if isinstance(value, dict) else {}


def _properties(schema: Schema) -> Mapping[str, Schema]:
    return {name: _object(value) for name, value in _object(schema.get("properties")).items()}

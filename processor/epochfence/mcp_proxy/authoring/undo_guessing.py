"""Guesses a tool's undo from tool names, schemas and annotations, without calling anything.

`guess_undo` tries three strategies in order:

1. An opposite tool: `delete_issue` undoes `create_issue`.
2. Moving back: `move_file` with source and destination swapped.
3. Writing back: `write_file` with the content that `read_file` returned before the call.

The undo's arguments are a *template* (see `json_paths`), such as `{"issue_id": "$.result.json.id"}`. A guess may well
be wrong, so `mcp check` only suggests it until `mcp probe` has tested it.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from epochfence.mcp_proxy.json_paths import join_path, parse_path, uses_root
from epochfence.mcp_proxy.transport.tool_hints import (
    CONTENT_PARAMETERS,
    IDENTIFIER_PARAMETERS,
    ListedTool,
    Schema,
    as_object,
    get_properties,
)
from epochfence.text.names import split_singular_words

_Template = str | list[Any] | dict[str, Any]  # a path, a list of one template, or an `$each` object

_REMOVE_VERBS: Final = frozenset(["del", "delete", "remove", "unset"])
_OPPOSITE_VERBS: Final = {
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
_REPLACE_VERBS: Final = frozenset(["put", "replace", "save", "set", "store", "update", "write"])
_EXPIRY_WORDS: Final = frozenset(["expiration", "expire", "expireat", "expiry", "pexpire", "ttl"])
_ENVELOPE_NAMES: Final = frozenset(["created", "data", "item", "new", "record", "response", "result"])
"""Objects that merely wrap a result's values, as in `{"data": {"id": 7}}`."""
_MOVE_VERBS: Final = frozenset(["move", "rename"])
_SOURCE_DESTINATION_PAIRS: Final = (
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
    """A possible undo. The field names appear in the JSON output of `mcp check`."""

    tool: str
    arguments: dict[str, Any] | None  # None if they depend on a result whose shape is unknown
    before: str | None = None  # the tool that reads the old state
    before_arguments: Mapping[str, Any] = {}
    remove: tuple[str, dict[str, Any]] | None = None  # the tool and arguments that undo a write of a new object

    @property
    def uses_result(self) -> bool:
        return uses_root(self.arguments, "result")

    def as_table(self) -> dict[str, Any]:
        """Return the guess as keys of a `ToolConfig`. It lacks `before_absent`, which only the probe can learn."""
        before = {"before": self.before, "before_arguments": dict(self.before_arguments)} if self.before else {}
        undo = {"undo": self.tool, "undo_arguments": self.arguments}
        if self.uses_result:  # create_issue: delete the id that it returned
            return undo
        if self.before is None:  # star: the old state cannot be read, so unstar only if the call succeeded
            return undo | {"needs_answer": ""}  # the empty regex matches every result
        if not uses_root(self.arguments, "before"):  # create_directory: delete it only if it did not exist before
            return before | {"undo_new": self.tool, "undo_new_arguments": self.arguments}
        undo_new = {"undo_new": self.remove[0], "undo_new_arguments": self.remove[1]} if self.remove else {}
        return before | undo | undo_new  # write_file: restore the old content, or delete a new file


class ResultField(NamedTuple):
    path: str
    name: str
    parent_name: str
    is_list: bool
    item_fields: tuple[str, ...] = ()


def guess_undo(tool: ListedTool, tools: Mapping[str, ListedTool]) -> UndoGuess | None:
    return _guess_opposite_tool(tool, tools) or _guess_move_back(tool, tools) or _guess_write_back(tool, tools)


def find_expiry_name(tools: Mapping[str, ListedTool]) -> str | None:
    """Return a tool or parameter name, such as `ttl`, that suggests that the server's values can expire."""
    for tool in tools.values():
        for name in (tool.name, *tool.parameters):
            if _EXPIRY_WORDS.intersection(split_singular_words(name)):
                return name
    return None


# ---- undo with an opposite tool --------------------------------------------------------------------------------------


def _guess_opposite_tool(tool: ListedTool, tools: Mapping[str, ListedTool]) -> UndoGuess | None:
    """Find a tool with the opposite verb and the same subject, preferring one whose arguments can be derived."""
    opposite_tools = [
        other
        for verb in tool.name_words
        for opposite in _OPPOSITE_VERBS.get(verb, "").split()
        for other in tools.values()
        if opposite in other.name_words and other.name != tool.name and _has_same_subject(tool, verb, other, opposite)
    ]
    for other in opposite_tools:
        if (arguments := _build_undo_template(other, tool)) is not None:
            return _add_existence_check(UndoGuess(other.name, arguments), tool, tools)
    if not opposite_tools or get_properties(tool.output_schema or {}) or tool.observed.calls:
        return None  # no candidate, or the result's shape is known from a schema or from recorded calls
    # The result's shape is unknown, so it may still contain the missing values.
    return UndoGuess(opposite_tools[0].name, arguments=None)


def _add_existence_check(guess: UndoGuess, tool: ListedTool, tools: Mapping[str, ListedTool]) -> UndoGuess:
    """Add a `before` read, if any tool fits, so that an undo built from arguments spares an object that existed."""
    if guess.uses_result:
        return guess
    reader = _find_reader(set(tools[guess.tool].required), subject_words=set(), tools=tools)
    if reader is None:
        return guess
    shared_arguments = {name: value for name, value in (guess.arguments or {}).items() if name in reader.parameters}
    return guess._replace(before=reader.name, before_arguments=_forward_arguments(tool, reader) | shared_arguments)


def _find_reader(parameters: set[str], subject_words: set[str], tools: Mapping[str, ListedTool]) -> ListedTool | None:
    readers = [
        tool
        for tool in tools.values()
        if tool.is_safe_to_call and _accepts(tool, parameters) and subject_words <= set(tool.name_words)
    ]
    if not parameters or not readers:
        return None
    # A write-back restores text, so prefer `read_text_file` to `read_media_file`. Then prefer the shortest name.
    return min(readers, key=lambda tool: ("text" not in tool.name_words, len(tool.name_words)))


def _accepts(tool: ListedTool, parameters: set[str]) -> bool:
    return set(tool.required) <= parameters <= set(tool.parameters)


def _forward_arguments(tool: ListedTool, other: ListedTool) -> dict[str, Any]:
    names = [name for name in other.required if name in tool.parameters]
    return {name: _get_argument_path(name, tool) for name in names} | _forward_options(tool, other)


def _forward_options(tool: ListedTool, other: ListedTool) -> dict[str, Any]:
    return {name: join_path("$.arguments", name) + "?" for name in tool.find_shared_options(other)}


def _has_same_subject(tool: ListedTool, verb: str, other: ListedTool, opposite: str) -> bool:
    """True for `create_issue` and `delete_issue`, and for `book` and `cancel_booking`."""
    subject = {word for word in tool.name_words if word != verb}
    other_subject = {word for word in other.name_words if word != opposite}
    return subject == other_subject or (not subject and all(word.startswith(verb) for word in other_subject))


def _build_undo_template(undo_tool: ListedTool, tool: ListedTool) -> dict[str, Any] | None:
    """Map each undo parameter to a value of the call. Return None if one has no source."""
    template = {name: _find_source(name, undo_tool.parameters[name], tool) for name in undo_tool.required}
    return None if None in template.values() else template | _forward_options(tool, undo_tool)


def _find_source(name: str, schema: Schema, tool: ListedTool) -> _Template | None:
    """Find the value for undo parameter `name`: in the call's result, unless that may just echo an argument.

    `create_label(name)` may return the name even if the label existed. Taking it from the arguments instead makes
    `_add_existence_check` guard the undo. A returned list is trusted, since it may hold only the items that were added.
    """
    from_result = _find_in_result(name, schema, tool)
    echoed_argument = _map_result_to_argument(from_result, tool)
    is_non_list_argument = name in tool.parameters and tool.parameters[name].get("type") != "array"
    if from_result is not None and echoed_argument is None and not is_non_list_argument:
        return from_result
    return _get_argument_path(name, tool) or echoed_argument or _find_new_name_argument(name, tool)


def _map_result_to_argument(source: _Template | None, tool: ListedTool) -> _Template | None:
    """Convert `$.result.json.title` to `$.arguments.title`. None if the tool has no such non-list parameter."""
    if isinstance(source, list):
        argument = _map_result_to_argument(source[0], tool)
        return [argument] if argument else None
    if not isinstance(source, str) or "[*]" in source:
        return None
    name = parse_path(source)[-1]
    return None if tool.parameters.get(name, {}).get("type") == "array" else _get_argument_path(name, tool)


def _find_new_name_argument(name: str, tool: ListedTool) -> str | None:
    """Return the path of the argument that names the new object, if undo parameter `name` refers to that object.

    For example, the `sheet` of `delete_sheet` is the `name` or `new_name` of `create_sheet`.
    """
    subject_words = set(split_singular_words(name)) - {"name"}
    if not subject_words.issubset(tool.name_words):
        return None
    for parameter in tool.required:
        if split_singular_words(parameter) in (["name"], ["new", "name"]):
            return join_path("$.arguments", parameter)
    return None


def _get_argument_path(name: str, tool: ListedTool) -> str | None:
    return None if name not in tool.parameters else join_path("$.arguments", name)


def _find_in_result(name: str, schema: Schema, tool: ListedTool) -> _Template | None:
    """Return a template for undo parameter `name` from the result field with the closest name, or None."""
    fields = list(_iter_schema_fields(tool.output_schema or {}, "$.result.structuredContent"))
    fields += _iter_observed_fields(tool)
    fields = [field for field in fields if not _is_unrelated_field(field, name, tool)]
    fields.sort(key=lambda field: len(parse_path(field.path)))  # ties go to the least nested field
    matches = filter(None, (_match_field(field, name, schema, tool) for field in fields))
    _, template = max(matches, key=lambda match: match[0], default=(0, None))
    return template


def _match_field(field: ResultField, name: str, schema: Schema, tool: ListedTool) -> tuple[int, _Template] | None:
    """Return (score, template) if the field can supply undo parameter `name`. A higher score is a closer match."""
    parameter_words = set(split_singular_words(name))
    field_words = set(split_singular_words(field.name))
    is_subject_id = parameter_words <= {*tool.name_words, "id"}  # `issue_id` or `id`, for create_issue
    expects_list = schema.get("type") == "array"
    gives_list = field.is_list or "[*]" in field.path
    if expects_list and not gives_list and field_words == {"id"} and is_subject_id:
        return 1, [field.path]  # `issue_ids` from a single `id`
    if expects_list != gives_list:
        return None
    if field_words == parameter_words:
        return 3, field.path
    words_with_parent = field_words | set(split_singular_words(field.parent_name))
    if parameter_words == words_with_parent or (field.name.lower() == "id" and is_subject_id):
        return 2, field.path  # `issue_id` from `issue.id` or `id`
    if field.is_list and (template := _build_each_template(as_object(schema.get("items")), field)) is not None:
        return 1, template  # `[{name}]` from `[{entity_name}]`
    return None


def _is_unrelated_field(field: ResultField, parameter: str, tool: ListedTool) -> bool:
    """Whether the field belongs to a different object, such as `author.id` in the result of `create_comment`."""
    parent_words = set(split_singular_words(field.parent_name)) - _ENVELOPE_NAMES
    return bool(parent_words) and parent_words.isdisjoint([*tool.name_words, *split_singular_words(parameter)])


def _build_each_template(item_schema: Schema, list_field: ResultField) -> dict[str, Any] | None:
    """Build an `$each` template that renames item fields to match `item_schema`. None if impossible or unneeded."""
    template: dict[str, str] = {}
    for name in get_properties(item_schema):
        words = set(split_singular_words(name))
        similar = [field for field in list_field.item_fields if words <= set(split_singular_words(field))]
        if not similar:
            return None
        template[name] = join_path("$.item", min(similar, key=len))
    if not template:
        return None
    is_unchanged = template == {name: join_path("$.item", name) for name in list_field.item_fields}
    return None if is_unchanged else {"$each": list_field.path, "$make": template}


def _iter_schema_fields(schema: Schema, path: str, parent_name: str = "") -> Iterator[ResultField]:
    for name, value in get_properties(schema).items():
        field_path = join_path(path, name)
        if value.get("type") == "array":
            items = as_object(value.get("items"))
            yield ResultField(field_path, name, parent_name, is_list=True, item_fields=tuple(get_properties(items)))
            yield from _iter_schema_fields(items, f"{field_path}[*]", name)
        else:
            yield ResultField(field_path, name, parent_name, is_list=False)
            yield from _iter_schema_fields(value, field_path, name)


def _iter_observed_fields(tool: ListedTool) -> Iterator[ResultField]:
    """Yield the result fields recorded by `serve --observe`."""
    for path in tool.observed.answers:  # the JSON paths seen in results, not the results themselves
        if path.startswith("$.result."):
            names = re.findall(r"[\w-]+", path.replace("[*]", ""))
            # The parent in `$.result.json.issue.id` is "issue". `$.result.json.id` has none.
            parent_name = names[-2] if len(names) > 3 else ""
            yield ResultField(path, names[-1], parent_name, is_list=False)


# ---- undo with the same tool -----------------------------------------------------------------------------------------


def find_move_parameters(tool: ListedTool) -> tuple[str, str] | None:
    pairs = [*_SOURCE_DESTINATION_PAIRS, *((word, "new_name") for word in tool.name_words)]
    return next((pair for pair in pairs if set(pair) <= tool.parameters.keys()), None)


def _guess_move_back(tool: ListedTool, tools: Mapping[str, ListedTool]) -> UndoGuess | None:
    """Swap source and destination. A move may overwrite its destination, so read that first if a tool can."""
    pair = find_move_parameters(tool)
    if pair is None or not _MOVE_VERBS.intersection(tool.name_words):
        return None
    source, destination = (join_path("$.arguments", name) for name in pair)
    other_arguments = {name: value for name, value in _forward_arguments(tool, tool).items() if name not in pair}
    guess = UndoGuess(tool.name, {pair[0]: destination, pair[1]: source, **other_arguments})
    other_required = set(tool.required) - set(pair)  # such as `repo`
    for name in (*IDENTIFIER_PARAMETERS, pair[0]):  # the reader's parameter that gets the destination
        reader = _find_reader(other_required | {name}, subject_words=set(), tools=tools)
        if reader is not None and name not in other_arguments:  # else the name already stands for something else
            before_arguments = _forward_arguments(tool, reader) | {name: destination}
            return guess._replace(before=reader.name, before_arguments=before_arguments)
    return guess


def _guess_write_back(tool: ListedTool, tools: Mapping[str, ListedTool]) -> UndoGuess | None:
    content_parameters = [name for name in tool.required if name in CONTENT_PARAMETERS]
    id_parameters = set(tool.required) - CONTENT_PARAMETERS
    subject_words = set(tool.name_words) - _REPLACE_VERBS
    is_overwrite = len(content_parameters) == 1 and _REPLACE_VERBS.intersection(tool.name_words)
    reader = _find_reader(id_parameters, subject_words, tools) if is_overwrite else None
    if reader is None:
        return None
    removers = [
        other
        for other in tools.values()
        if _REMOVE_VERBS.intersection(other.name_words)
        and set(other.name_words) - _REMOVE_VERBS == subject_words
        and _accepts(other, id_parameters)
    ]
    remove = (removers[0].name, _forward_arguments(tool, removers[0])) if removers else None
    id_arguments = _forward_arguments(tool, reader)
    arguments = id_arguments | {content_parameters[0]: "$.before.text"}
    return UndoGuess(tool.name, arguments, before=reader.name, before_arguments=id_arguments, remove=remove)

"""Classify how the current call's arguments differ from those of a logged call, for `changed_tools`.

VALUE_CHANGED means that the caller passed something else, such as seat 14 instead of 12. Every other `Difference` could
result from a deploy between the two calls: ADDED (a new parameter or field), DEFAULT_CHANGED, NUMBER_TYPE (1 and 1.0),
or TYPE_CHANGED (12 and "12", or any values that cannot be compared). To tell them apart, `StoredArguments` has:

- `explicit`: the JSON of the arguments that were passed. `json_values` also has the defaults.
- `signature`: a digest of the tool's parameters, annotations and defaults.
- `shapes`: what is needed to restore a value from its JSON, such as "these are bytes" or its class names.
- `type_tags`: a digest of the types of each non-JSON value.
"""

from collections.abc import Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from typing import Any, TypeGuard
from uuid import UUID

from epochfence.agents.values.arguments import CallArguments, to_json_value
from epochfence.agents.values.classes import find_class, get_short_name
from epochfence.agents.values.differences import Difference, iter_differences
from epochfence.agents.values.shapes import BYTES, get_classes_by_path
from epochfence.agents.values.stored_arguments import UNLOGGED_KEY, StoredArguments
from epochfence.agents.values.type_tags import has_enum

_TYPES_LOGGED_AS_TEXT = (Decimal, date, time, timedelta, UUID)
_ADDITIONS = {Difference.ADDED, Difference.ADDED_NONE, Difference.ADDED_DEFAULT}


def has_same_signature(arguments: CallArguments, logged: StoredArguments) -> bool:
    """Compare the tool's parameters and the classes in their annotations. Other classes may still have changed."""
    return logged.signature in (arguments.stored.signature, arguments.tool.parameters.legacy_digest)


def secrets_differ(current: StoredArguments, logged: StoredArguments) -> bool:
    return current.digests.get(UNLOGGED_KEY) != logged.digests.get(UNLOGGED_KEY)


def diff_arguments(arguments: CallArguments, logged: StoredArguments) -> Iterator[Difference]:
    for name in arguments.stored.explicit.keys() | logged.explicit.keys():
        yield from diff_parameter(arguments, logged, name)
    if secrets_differ(arguments.stored, logged):  # their digest also changes if a parameter is renamed
        yield Difference.VALUE_CHANGED if has_same_signature(arguments, logged) else Difference.TYPE_CHANGED


def diff_parameter(arguments: CallArguments, logged: StoredArguments, name: str) -> set[Difference]:
    same_signature = has_same_signature(arguments, logged)
    current = arguments.stored
    defaults = arguments.tool.defaults
    is_omitted = name not in current.explicit
    uses_default = name in defaults and (is_omitted or to_json_value(defaults[name]) == current.explicit[name])
    if name not in logged.explicit and uses_default:
        return set()
    if name not in logged.json_values or name not in current.json_values:
        return {Difference.VALUE_CHANGED if same_signature else Difference.ADDED}
    diffs = _diff_value(arguments, logged, name, same_signature)
    if Difference.VALUE_CHANGED in diffs and _is_explained_by_validation(arguments, logged.json_values[name], name):
        return {Difference.TYPE_CHANGED}
    if Difference.VALUE_CHANGED in diffs and is_omitted and not same_signature:
        # A framework may have passed the old default explicitly.
        return {Difference.DEFAULT_CHANGED}
    return diffs


def _diff_value(arguments: CallArguments, logged: StoredArguments, name: str, same_signature: bool) -> set[Difference]:
    """Compare one argument that both calls have."""
    current = arguments.stored
    value: Any = arguments.tool.with_defaults(arguments.passed)[name]
    logged_shape = logged.shapes.get(name)
    current_shape = current.shapes.get(name)
    if _has_class_names(logged_shape) and _has_class_names(current_shape):
        # An enum member with the same name (and so the same type tag) may have been given a new value.
        may_be_renumbered = has_enum(value) and logged.type_tags.get(name) == current.type_tags.get(name)
        return _diff_objects(logged_shape, current_shape, value, same_signature, may_be_renumbered)

    diffs = set(iter_differences(logged.json_values[name], current.json_values[name], value))
    if _has_class_names(logged_shape) or _has_class_names(current_shape):
        diffs.add(Difference.TYPE_CHANGED)  # only one has class names: say a dict, and now an object
    if same_signature and diffs - {Difference.NUMBER_TYPE}:
        return {_classify_for_unchanged_tool(diffs, is_from_model=arguments.model_arguments is not None)}
    if diffs and (current_shape == BYTES) != (logged_shape == BYTES):
        return {Difference.TYPE_CHANGED}  # only one is logged as base64, so the strings are not comparable
    has_same_tag = logged.type_tags.get(name) == current.type_tags.get(name, "")
    return _rule_out_type_change(diffs) if isinstance(value, _TYPES_LOGGED_AS_TEXT) and has_same_tag else diffs


def _classify_for_unchanged_tool(diffs: set[Difference], *, is_from_model: bool) -> Difference:
    if not is_from_model and diffs <= _ADDITIONS:
        return Difference.ADDED  # the application may build this value from a class that gained a field
    return Difference.VALUE_CHANGED  # no deploy explains it, so the caller passed something else


def _has_class_names(shape: object) -> TypeGuard[list[Any]]:
    """Class names are logged if the annotation cannot restore the value, as for an instance of a subclass."""
    return isinstance(shape, list)


def _diff_objects(
    logged_shape: list[Any], current_shape: list[Any], value: Any, same_signature: bool, may_be_renumbered: bool
) -> set[Difference]:
    _, logged_json, logged_types = logged_shape
    _, current_json, current_types = current_shape
    is_code_same = same_signature and not may_be_renumbered
    diffs = set(iter_differences(logged_json, current_json, value, is_code_same=is_code_same))
    diffs.update(_diff_classes(get_classes_by_path(logged_shape), get_classes_by_path(current_shape)))
    return _rule_out_type_change(diffs) if logged_types == current_types and not may_be_renumbered else diffs


def _rule_out_type_change(diffs: set[Difference]) -> set[Difference]:
    """JSON cannot tell another date from the same date in a new format. With equal types, it is another date."""
    return {Difference.VALUE_CHANGED} if diffs == {Difference.TYPE_CHANGED} else diffs


def _is_explained_by_validation(arguments: CallArguments, logged_json: Any, name: str) -> bool:
    """Return whether the current annotation, perhaps with a new validator, turns the logged value into this one."""
    if not isinstance(logged_json, dict | list):  # scalar arguments are never validated
        return False
    value = arguments.tool.with_defaults(arguments.passed)[name]
    converted = arguments.tool.forms[name].normalize(logged_json)
    if converted == logged_json:
        return False
    return Difference.VALUE_CHANGED not in iter_differences(converted, arguments.stored.json_values[name], value)


def _diff_classes(logged: dict[str, str], current: dict[str, str]) -> Iterator[Difference]:
    for path in logged.keys() & current.keys():
        if get_short_name(logged[path]) != get_short_name(current[path]):
            logged_class = find_class(logged[path], namespace={})
            is_renamed = logged_class is None or logged_class is find_class(current[path], namespace={})
            yield Difference.TYPE_CHANGED if is_renamed else Difference.VALUE_CHANGED

"""Classify how the current call's arguments differ from a logged call's, to tell a new call from a retry.

A deploy between the two calls can make a retry look different. So `diff_arguments` reports VALUE_CHANGED, which lets
the tool run again, only if no deploy could explain the difference. For a tool whose signature has changed:

    logged         current                   Difference              `changed_tools` concludes
    12             14                        VALUE_CHANGED           a new call
    12             12.0                      NUMBER_TYPE             a retry
    Seat(row=1)    Seat(row=1, meal=None)    ADDED_NONE or _DEFAULT  a retry
    12             "12"                      TYPE_CHANGED            ambiguous, so the call is rejected
    {"row": 1}     {"row": 1, "meal": "x"}   ADDED                   ambiguous
    12             omitted, defaults to 14   DEFAULT_CHANGED         ambiguous

`iter_differences(logged_json, current_json, python_value)` makes a first guess from the JSON. It is cautious: two dates
give TYPE_CHANGED, since they might be one date in two formats. This module refines that guess with what else is logged:
a digest of the tool's signature, and the types of each argument (see `_Argument`).

Throughout, `arguments` is the current call, and `current` is its serialization in the same format as `logged`.
"""

from collections.abc import Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID

from epochfence.agents.values.arguments import CallArguments, to_json_value
from epochfence.agents.values.classes import find_class, get_short_name
from epochfence.agents.values.codec import ValueCodec
from epochfence.agents.values.differences import Difference, iter_differences
from epochfence.agents.values.shapes import BYTES, Snapshot, get_classes_by_path, get_snapshot
from epochfence.agents.values.stored_arguments import UNLOGGED_KEY, StoredArguments
from epochfence.agents.values.type_tags import has_enum

_TYPES_LOGGED_AS_TEXT = (Decimal, date, time, timedelta, UUID)
_ADDITIONS = {Difference.ADDED, Difference.ADDED_NONE, Difference.ADDED_DEFAULT}


class _Argument(NamedTuple):
    """One serialized argument."""

    json: Any  # "2030-01-02" for a date
    type_digest: str | None  # equal for any two dates. None if the types were not recorded
    is_base64: bool
    snapshot: Snapshot | None
    """An object's raw fields and class names. Logged only if the annotation cannot restore it, as for a subclass."""

    @classmethod
    def read(cls, call: StoredArguments, name: str) -> "_Argument":
        shape = call.shapes.get(name)
        return cls(call.json_values[name], call.type_tags.get(name), shape == BYTES, get_snapshot(shape))


def has_same_signature(arguments: CallArguments, logged: StoredArguments) -> bool:
    """Compare the tool's parameters and the classes in their annotations. Other classes may still have changed."""
    return logged.signature in (arguments.serialized.signature, arguments.tool.parameters.legacy_digest)


def secrets_differ(current: StoredArguments, logged: StoredArguments) -> bool:
    return current.digests.get(UNLOGGED_KEY) != logged.digests.get(UNLOGGED_KEY)


def diff_arguments(arguments: CallArguments, logged: StoredArguments) -> Iterator[Difference]:
    for name in arguments.serialized.explicit.keys() | logged.explicit.keys():
        yield from diff_parameter(arguments, logged, name)
    if secrets_differ(arguments.serialized, logged):  # their digest also changes if a parameter is renamed
        yield Difference.VALUE_CHANGED if has_same_signature(arguments, logged) else Difference.TYPE_CHANGED


def diff_parameter(arguments: CallArguments, logged: StoredArguments, name: str) -> set[Difference]:
    same_signature = has_same_signature(arguments, logged)
    current = arguments.serialized
    defaults = arguments.tool.defaults
    is_omitted = name not in current.explicit
    uses_default = name in defaults and (is_omitted or to_json_value(defaults[name]) == current.explicit[name])
    if name not in logged.explicit and uses_default:
        return set()
    if name not in logged.json_values or name not in current.json_values:
        return {Difference.VALUE_CHANGED if same_signature else Difference.ADDED}

    old = _Argument.read(logged, name)
    new = _Argument.read(current, name)
    value = arguments.tool.with_defaults(arguments.passed)[name]
    if old.snapshot and new.snapshot:
        # The digest covers an enum member's name, but a deploy may have given that member a new value.
        may_be_renumbered = has_enum(value) and old.type_digest == new.type_digest
        diffs = _diff_snapshots(old.snapshot, new.snapshot, value, same_signature, may_be_renumbered)
    else:
        diffs = _diff_json(old, new, value)
        if same_signature and diffs - {Difference.NUMBER_TYPE}:
            diffs = _refine_for_unchanged_tool(diffs, is_from_llm=arguments.model_arguments is not None)
        else:
            diffs = _refine_by_types(diffs, old, new, value)

    # Even another value may be the work of a deploy.
    if Difference.VALUE_CHANGED in diffs:
        codecs = arguments.tool.parameters.codecs
        is_validated = isinstance(old.json, dict | list)  # scalar arguments never are
        if is_validated and _is_explained_by_validation(codecs[name], old, new, value):
            return {Difference.TYPE_CHANGED}
        if is_omitted and not same_signature:  # a framework may have passed the old default explicitly
            return {Difference.DEFAULT_CHANGED}
    return diffs


def _diff_json(old: _Argument, new: _Argument, value: Any) -> set[Difference]:
    diffs = set(iter_differences(old.json, new.json, value))
    if old.snapshot or new.snapshot:  # only one has it: say a dict, and now an object
        diffs.add(Difference.TYPE_CHANGED)
    return diffs


def _refine_for_unchanged_tool(diffs: set[Difference], *, is_from_llm: bool) -> set[Difference]:
    if not is_from_llm and diffs <= _ADDITIONS:
        return {Difference.ADDED}  # the application may build this value from a class that gained a field
    return {Difference.VALUE_CHANGED}  # no deploy explains it, so the caller passed something else


def _refine_by_types(diffs: set[Difference], old: _Argument, new: _Argument, value: Any) -> set[Difference]:
    if diffs and old.is_base64 != new.is_base64:
        return {Difference.TYPE_CHANGED}  # text has become bytes, or the reverse
    has_same_types = old.type_digest == (new.type_digest or "")  # two missing digests prove nothing
    return _rule_out_type_change(diffs) if isinstance(value, _TYPES_LOGGED_AS_TEXT) and has_same_types else diffs


def _diff_snapshots(
    old: Snapshot, new: Snapshot, value: Any, same_signature: bool, may_be_renumbered: bool
) -> set[Difference]:
    """Compare the fields (`as_json`), and then their types and classes (`shape`)."""
    is_code_same = same_signature and not may_be_renumbered  # if so, the first guess need not be cautious
    diffs = set(iter_differences(old.as_json, new.as_json, value, is_code_same=is_code_same))
    diffs.update(_diff_classes(get_classes_by_path(old.shape), get_classes_by_path(new.shape)))
    return _rule_out_type_change(diffs) if old.shape == new.shape and not may_be_renumbered else diffs


def _rule_out_type_change(diffs: set[Difference]) -> set[Difference]:
    """JSON cannot tell another date from the same date in a new format. With equal types, it is another date."""
    return {Difference.VALUE_CHANGED} if diffs == {Difference.TYPE_CHANGED} else diffs


def _is_explained_by_validation(codec: ValueCodec, old: _Argument, new: _Argument, value: Any) -> bool:
    """Return whether the current annotation, perhaps with a new validator, turns the old value into the new one."""
    validated = codec.normalize(old.json)
    return validated != old.json and Difference.VALUE_CHANGED not in iter_differences(validated, new.json, value)


def _diff_classes(logged: dict[str, str], current: dict[str, str]) -> Iterator[Difference]:
    for path in logged.keys() & current.keys():
        if get_short_name(logged[path]) != get_short_name(current[path]):
            logged_class = find_class(logged[path], namespace={})
            is_renamed = logged_class is None or logged_class is find_class(current[path], namespace={})
            yield Difference.TYPE_CHANGED if is_renamed else Difference.VALUE_CHANGED

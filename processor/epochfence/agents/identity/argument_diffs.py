"""Classify how the current call's arguments differ from a logged call's, to tell a new call from a retry.

A deploy between the two calls can make a retry look different. So `diff_arguments` reports VALUE_CHANGED, which lets
the tool run again, only if no deploy could explain the difference. For a tool whose signature has changed:

    logged         current                   Difference              the caller concludes
    12             14                        VALUE_CHANGED           a new call
    12             12.0                      NUMBER_TYPE             a retry
    Seat(row=1)    Seat(row=1, meal=None)    ADDED_NONE or _DEFAULT  a retry
    12             "12"                      TYPE_CHANGED            ambiguous, so the call is rejected
    {"row": 1}     {"row": 1, "meal": "x"}   ADDED                   ambiguous
    12             omitted, defaults to 14   DEFAULT_CHANGED         ambiguous

TYPE_CHANGED also stands for a new validator, or a renamed class or secret parameter, that may explain the difference.
If the signature is unchanged, `_refine_for_unchanged_tool` treats most differences as a new call.

`iter_differences` makes a cautious first guess from the JSON: two dates might be one date in another format. This
module refines the guess with what else is logged: a digest of the tool's signature, and the types of each argument.
"""

from collections.abc import Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID

from epochfence.agents.values.arguments import CallArguments
from epochfence.agents.values.classes import find_class, get_short_name
from epochfence.agents.values.codec import ValueCodec
from epochfence.agents.values.differences import Difference, iter_differences
from epochfence.agents.values.fingerprints import to_json_value
from epochfence.agents.values.shapes import BYTES, Snapshot, get_classes_by_path, get_snapshot
from epochfence.agents.values.stored_arguments import SECRETS_DIGEST_KEY, StoredArguments
from epochfence.agents.values.type_tags import has_enum

_TYPES_LOGGED_AS_TEXT = (Decimal, date, time, timedelta, UUID)
HARMLESS_DIFFERENCES = {Difference.ADDED_NONE, Difference.ADDED_DEFAULT, Difference.NUMBER_TYPE}
_ADDITIONS = {Difference.ADDED, Difference.ADDED_NONE, Difference.ADDED_DEFAULT}


class _Argument(NamedTuple):
    """One serialized argument."""

    json: Any  # "2030-01-02" for a date
    type_tag: str | None  # a digest of its types and enum member names, so equal for any two dates. None if not logged
    is_base64: bool
    snapshot: Snapshot | None
    """An object's raw fields and class names. Logged only if the annotation cannot restore it, as for a subclass."""

    @classmethod
    def read(cls, stored: StoredArguments, name: str) -> "_Argument":
        shape = stored.shapes.get(name)  # the type information that JSON loses
        return cls(stored.json_values[name], stored.type_tags.get(name), shape == BYTES, get_snapshot(shape))


def has_same_signature(call: CallArguments, logged: StoredArguments) -> bool:
    """Compare the tool's parameters and the classes in their annotations. Other classes may still have changed."""
    return logged.signature in (call.serialized.signature, call.tool.parameters.legacy_digest)


def secrets_differ(current: StoredArguments, logged: StoredArguments) -> bool:
    return current.digests.get(SECRETS_DIGEST_KEY) != logged.digests.get(SECRETS_DIGEST_KEY)


def diff_arguments(call: CallArguments, logged: StoredArguments) -> Iterator[Difference]:
    for name in call.serialized.explicit.keys() | logged.explicit.keys():
        yield from diff_parameter(call, logged, name)
    if secrets_differ(call.serialized, logged):  # their digest also changes if a parameter is renamed
        yield Difference.VALUE_CHANGED if has_same_signature(call, logged) else Difference.TYPE_CHANGED


def diff_parameter(call: CallArguments, logged: StoredArguments, name: str) -> set[Difference]:
    """Return the differences in one argument, whether it was passed explicitly or left to its default."""
    same_signature = has_same_signature(call, logged)
    current = call.serialized
    defaults = call.tool.defaults
    was_omitted = name not in logged.explicit
    is_omitted = name not in current.explicit
    uses_default = name in defaults and (is_omitted or to_json_value(defaults[name]) == current.explicit[name])
    if was_omitted and uses_default:
        return set()
    if name not in logged.json_values or name not in current.json_values:  # only one of the calls has this parameter
        return {Difference.VALUE_CHANGED if same_signature else Difference.ADDED}

    old = _Argument.read(logged, name)
    new = _Argument.read(current, name)
    new_object = call.tool.with_defaults(call.passed)[name]
    diffs = _diff_values(old, new, new_object, same_signature, is_from_llm=call.model_arguments is not None)

    # Even another value may be the work of a deploy, which added a validator or changed a default.
    if Difference.VALUE_CHANGED in diffs:
        may_have_validators = isinstance(old.json, dict | list)
        if may_have_validators and _is_explained_by_validation(call.tool.parameters.codecs[name], old, new, new_object):
            return {Difference.TYPE_CHANGED}
        if is_omitted and not same_signature:  # a framework may have passed the old default explicitly
            return {Difference.DEFAULT_CHANGED}
    return diffs


def _diff_values(
    old: _Argument, new: _Argument, new_object: Any, same_signature: bool, *, is_from_llm: bool
) -> set[Difference]:
    """Compare the snapshots if both exist. Otherwise compare the JSON, and refine that by signature or by types."""
    if old.snapshot and new.snapshot:
        # A deploy may turn `Meal.VEGAN = 1` into 2. The JSON then differs, but not the type tag, which has the name.
        may_be_renumbered = has_enum(new_object) and old.type_tag == new.type_tag
        return _diff_snapshots(old.snapshot, new.snapshot, new_object, same_signature, may_be_renumbered)
    diffs = set(iter_differences(old.json, new.json, new_object))
    if old.snapshot or new.snapshot:  # only one has it: say a dict, and now an object
        diffs.add(Difference.TYPE_CHANGED)
    if same_signature and diffs - {Difference.NUMBER_TYPE}:  # 12 and 12.0 are equal, with or without a deploy
        return _refine_for_unchanged_tool(diffs, is_from_llm=is_from_llm)
    return _refine_by_types(diffs, old, new, new_object)


def _refine_for_unchanged_tool(diffs: set[Difference], *, is_from_llm: bool) -> set[Difference]:
    if not is_from_llm and diffs <= _ADDITIONS:
        return {Difference.ADDED}  # the application may build this value from a class that gained a field
    return {Difference.VALUE_CHANGED}  # no deploy explains it, so the caller passed something else


def _refine_by_types(diffs: set[Difference], old: _Argument, new: _Argument, new_object: Any) -> set[Difference]:
    if diffs and old.is_base64 != new.is_base64:
        return {Difference.TYPE_CHANGED}  # text has become bytes, or the reverse
    has_same_types = old.type_tag == (new.type_tag or "")  # two missing tags prove nothing
    return _rule_out_reencoding(diffs) if isinstance(new_object, _TYPES_LOGGED_AS_TEXT) and has_same_types else diffs


def _diff_snapshots(
    old: Snapshot, new: Snapshot, new_object: Any, same_signature: bool, may_be_renumbered: bool
) -> set[Difference]:
    """Compare the fields (`as_json`), and then their types and classes (`shape`)."""
    is_code_same = same_signature and not may_be_renumbered  # if so, the first guess need not be cautious
    diffs = set(iter_differences(old.as_json, new.as_json, new_object, is_code_same=is_code_same))
    diffs.update(_diff_classes(get_classes_by_path(old.shape), get_classes_by_path(new.shape)))
    return _rule_out_reencoding(diffs) if old.shape == new.shape and not may_be_renumbered else diffs


def _rule_out_reencoding(diffs: set[Difference]) -> set[Difference]:
    """JSON cannot tell another date from the same date in a new format. With equal types, it is another date."""
    return {Difference.VALUE_CHANGED} if diffs == {Difference.TYPE_CHANGED} else diffs


def _is_explained_by_validation(codec: ValueCodec, old: _Argument, new: _Argument, new_object: Any) -> bool:
    """Return whether the current annotation, perhaps with a new validator, turns the old value into the new one."""
    validated = codec.normalize(old.json)
    return validated != old.json and Difference.VALUE_CHANGED not in iter_differences(validated, new.json, new_object)


def _diff_classes(logged: dict[str, str], current: dict[str, str]) -> Iterator[Difference]:
    for path in logged.keys() & current.keys():
        if get_short_name(logged[path]) != get_short_name(current[path]):
            logged_class = find_class(logged[path], namespace={})
            is_renamed = logged_class is None or logged_class is find_class(current[path], namespace={})
            yield Difference.TYPE_CHANGED if is_renamed else Difference.VALUE_CHANGED

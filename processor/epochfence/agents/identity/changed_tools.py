"""Decide whether a logged call is the one now being retried, given that a deploy may have changed the tool.

A wrong "different" runs the tool twice, and a wrong "same" skips a real call. For example, `book(seat=12)` is still the
same call after the tool gains `meal=None`, but `book(seat="12")` after a type change is ambiguous.

1. Equal arguments mean the same call. So do equal raw model arguments, however the framework converted them.
2. If the tool is unchanged, different arguments mean a different call.
3. If it changed, new optional parameters or fields and moved classes are ignored. The calls are different only if both
   explicitly set some value, with the same type, and the values differ.
4. These do not prove a difference, since a code change can cause them: added keys or fields, a value that the current
   annotation derives from the logged one (a new validator), and the same values under other names.
5. Any remaining difference is ambiguous, and the call is rejected.

Calls with the same business key are always the same call. Their arguments conflict only under rules 2 and 3.

A value is logged as its JSON *form*, plus a *shape* and a type tag that describe its Python types. A shape that is a
list is *exact*: it names the value's own classes. `explicit` has the forms that the caller passed, and `json_values`
adds the defaults. `signature` is a digest of the tool's parameters, annotations and defaults.
"""

from collections.abc import Callable, Collection, Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

from epochfence.agents.identity.instance_tags import is_digest_tag, parse_instance_id
from epochfence.agents.legacy.identities import is_equal_in_0_2_0
from epochfence.agents.values.arguments import CallArguments, fingerprint_arguments, to_json_value
from epochfence.agents.values.classes import find_class, get_short_name
from epochfence.agents.values.differences import Difference, iter_differences
from epochfence.agents.values.serialization import BYTES, get_classes_by_path
from epochfence.agents.values.stored_arguments import INSTANCE_KEY, MODEL_ARGUMENTS_KEY, UNLOGGED_KEY, StoredArguments
from epochfence.agents.values.type_tags import has_enum
from epochfence.calls.key_conflicts import find_differing_keys
from epochfence.errors import UsageError
from epochfence.protocol.events import ToolCall

_SCALARS = (Decimal, date, time, timedelta, UUID)
_ADDITIONS = {Difference.ADDED, Difference.ADDED_NONE, Difference.ADDED_DEFAULT}
_HARMLESS_DIFFERENCES = {Difference.ADDED_NONE, Difference.ADDED_DEFAULT, Difference.NUMBER_TYPE}


class ToolChangedError(UsageError):
    """The tool changed since an earlier attempt, so the call cannot be retried safely. The tool did not run again.

    `call_id` identifies the earlier call, whose effect may still exist.
    """

    def __init__(self, message: str, call_id: str = "") -> None:
        super().__init__(message)
        self.call_id = call_id


class CallMatch(Enum):
    """How a logged call relates to the current one. The values of the ambiguous cases are error messages."""

    SAME = "same"
    DIFFERENT = "other"
    TOOL_CHANGED = "the arguments differ as they would after a change of the code. Use the code that made that call"
    TOOL_RENAMED = "this fence lacks the tool of that call. If the tool was renamed, add @fenced(was=…)"
    INSTANCE_UNKNOWN = (
        "it was equal, on this object or on another. Give the objects an attribute `id`, or the tool a key"
    )
    NEWER_VERSION = "a newer version of epochfence has made that call. Leave the step to a replica of that version"


class CallMatcher:
    """Compares logged calls with the current call.

    `former_names` are the tool's previous names in the log. `is_unknown_tool` returns whether a logged name belongs to
    this agent but matches none of its tools.
    """

    def __init__(
        self, arguments: CallArguments, former_names: Collection[str], is_unknown_tool: Callable[[str], bool]
    ) -> None:
        self._arguments_by_tool: dict[str, CallArguments] = {arguments.name_in_log: arguments}
        self._arguments = arguments
        self._former_names = former_names
        self._is_unknown_tool = is_unknown_tool

    def is_same(self, call: ToolCall) -> bool:
        return self._match(call) is CallMatch.SAME

    def get_ambiguity_error(self, call: ToolCall) -> Exception | None:
        verdict = self._match(call)
        if verdict in (CallMatch.SAME, CallMatch.DIFFERENT):
            return None
        message = f"{self._arguments.tool.name} was not called, and must not be tried again. "
        message += f"An earlier try of this step made a call that may be this one ({call.call_id}): {verdict.value}"
        if verdict is CallMatch.INSTANCE_UNKNOWN:
            return UsageError(message)
        return ToolChangedError(message, call.call_id)

    def find_differing_parameters(self, call: ToolCall) -> list[str]:
        """Return the parameters whose values definitely differ from those of a logged call with the same key."""
        arguments = self._get_arguments_for(call.tool)
        logged = StoredArguments.parse(call.arguments)
        verdict = match_call(arguments, call)
        is_code_same = logged.signature == arguments.stored.signature
        if verdict is not CallMatch.DIFFERENT and not (is_code_same and verdict is CallMatch.TOOL_CHANGED):
            return []
        return sorted(_iter_differing_names(arguments, logged, is_code_same))

    def _match(self, call: ToolCall) -> CallMatch:
        if call.tool == self._arguments.name_in_log or call.tool in self._former_names:
            return match_call(self._get_arguments_for(call.tool), call)
        if self._is_unknown_tool(call.tool) and _may_be_renamed(self._get_arguments_for(call.tool), call):
            return CallMatch.TOOL_RENAMED
        return CallMatch.DIFFERENT

    def _get_arguments_for(self, name: str) -> CallArguments:
        if name not in self._arguments_by_tool:
            self._arguments_by_tool[name] = self._arguments.with_tool_name(name)
        return self._arguments_by_tool[name]


def _iter_differing_names(arguments: CallArguments, logged: StoredArguments, is_code_same: bool) -> Iterator[str]:
    current = arguments.stored
    for name in current.explicit.keys() | logged.explicit.keys():
        diffs = _diff_parameter(arguments, logged, name, is_code_same)
        if Difference.VALUE_CHANGED not in diffs and not (is_code_same and diffs - _HARMLESS_DIFFERENCES):
            continue
        current_form, logged_form = current.json_values.get(name), logged.json_values.get(name)
        if name == arguments.tool.parameters.kwargs_name:
            yield from find_differing_keys(current_form or {}, logged_form or {})
        elif not _are_equivalent(arguments, name, current_form, logged_form):
            yield name
    if is_code_same and arguments.hidden_names and _secrets_differ(current, logged):
        yield " or ".join(arguments.hidden_names)  # they share one digest


def _are_equivalent(arguments: CallArguments, name: str, current: Any, logged: Any) -> bool:
    """Return whether two JSON values differ only because one was not validated, like "7" and 7."""
    if {type(current), type(logged)} == {int, str} and str(current) == str(logged):
        return True
    codec = arguments.tool.forms.get(name)
    # If the JSON is equal, the difference that the caller found is in the classes.
    if codec is None or current == logged:
        return False
    return (codec.deserialize(current, shape=None) == codec.deserialize(logged, shape=None)) is True


def _may_be_renamed(arguments: CallArguments, call: ToolCall) -> bool:
    """Return whether a call of an unknown tool has the same values, possibly under other parameter names."""
    logged = StoredArguments.parse(call.arguments)
    return _has_equal_values(arguments.stored, logged) or match_call(arguments, call) is CallMatch.SAME


def _has_equal_values(current: StoredArguments, logged: StoredArguments) -> bool:
    """Compare the argument values, ignoring parameter names."""
    return sorted(map(repr, logged.explicit.values())) == sorted(map(repr, current.explicit.values()))


def match_call(arguments: CallArguments, call: ToolCall) -> CallMatch:
    """Apply the module's rules to a logged call of the same tool."""
    logged = StoredArguments.parse(call.arguments)
    current = arguments.stored
    if logged.has_newer_format:
        return CallMatch.NEWER_VERSION
    is_equal = fingerprint_arguments(arguments.tool, logged) == arguments.fingerprint
    if is_equal or _has_equal_raw_arguments(arguments, logged) or is_equal_in_0_2_0(arguments, logged, call):
        return CallMatch.SAME
    is_code_same = logged.signature == current.signature
    diffs = set(_diff_arguments(arguments, logged, is_code_same)) - _HARMLESS_DIFFERENCES
    may_be_renamed = not is_code_same and logged.explicit != current.explicit and _has_equal_values(current, logged)
    if Difference.VALUE_CHANGED in diffs and not may_be_renamed:
        return CallMatch.DIFFERENT
    # The arguments prove no difference. For a method, the instance may still differ.
    logged_tag, current_tag = logged.digests.get(INSTANCE_KEY), current.digests.get(INSTANCE_KEY)
    if logged_tag == current_tag:
        return CallMatch.TOOL_CHANGED if diffs else CallMatch.SAME
    if logged_tag is not None and (is_digest_tag(logged_tag) or is_digest_tag(current_tag)):
        return CallMatch.INSTANCE_UNKNOWN  # a digest of attributes can change while the object stays the same
    if not is_code_same and parse_instance_id(logged_tag) == parse_instance_id(current_tag):
        return CallMatch.TOOL_CHANGED  # the class of the object may have a new name
    return CallMatch.DIFFERENT


def _secrets_differ(current: StoredArguments, logged: StoredArguments) -> bool:
    return current.digests.get(UNLOGGED_KEY) != logged.digests.get(UNLOGGED_KEY)


def _has_equal_raw_arguments(arguments: CallArguments, logged: StoredArguments) -> bool:
    """Compare what the model sent: by its normalized digest, by its verbatim digest, or else by the logged values."""
    current = arguments.stored
    if arguments.model_arguments is None or _secrets_differ(current, logged):
        return False
    digest = current.digests.get(MODEL_ARGUMENTS_KEY)
    if digest is not None and digest == logged.digests.get(MODEL_ARGUMENTS_KEY):
        return True
    if logged.model_digest:
        return logged.model_digest == arguments.model_digest
    return MODEL_ARGUMENTS_KEY not in logged.digests and logged.explicit == arguments.model_json


def _diff_arguments(arguments: CallArguments, logged: StoredArguments, is_code_same: bool) -> Iterator[Difference]:
    for name in arguments.stored.explicit.keys() | logged.explicit.keys():
        yield from _diff_parameter(arguments, logged, name, is_code_same)
    if _secrets_differ(arguments.stored, logged):
        yield Difference.VALUE_CHANGED if is_code_same else Difference.TYPE_CHANGED  # a digest also covers the names


def _diff_parameter(
    arguments: CallArguments, logged: StoredArguments, name: str, is_code_same: bool
) -> set[Difference]:
    current = arguments.stored
    defaults = arguments.tool.defaults
    is_omitted = name not in current.explicit
    uses_default = name in defaults and (is_omitted or to_json_value(defaults[name]) == current.explicit[name])
    if name not in logged.explicit and uses_default:
        return set()
    if name not in logged.json_values or name not in current.json_values:
        return {Difference.VALUE_CHANGED if is_code_same else Difference.ADDED}
    diffs = _diff_value(arguments, logged, name, is_code_same)
    if Difference.VALUE_CHANGED in diffs and _is_explained_by_validation(arguments, logged.json_values[name], name):
        return {Difference.TYPE_CHANGED}
    if Difference.VALUE_CHANGED in diffs and is_omitted and not is_code_same:
        # A framework may have passed the old default explicitly.
        return {Difference.DEFAULT_CHANGED}
    return diffs


def _diff_value(arguments: CallArguments, logged: StoredArguments, name: str, is_code_same: bool) -> set[Difference]:
    current = arguments.stored
    value: Any = arguments.tool.with_defaults(arguments.passed)[name]
    logged_shape = logged.shapes.get(name)
    current_shape = current.shapes.get(name)
    if isinstance(logged_shape, list) and isinstance(current_shape, list):
        _, logged_form, logged_types = logged_shape
        _, current_form, current_types = current_shape
        # Both shapes are exact, so they name their classes. Those may not appear in the signature, so an equal
        # signature does not rule out an enum whose members got new values.
        may_be_renumbered = has_enum(value) and logged.type_tags.get(name) == current.type_tags.get(name)
        is_unchanged = is_code_same and not may_be_renumbered
        diffs = set(iter_differences(logged_form, current_form, value, is_code_same=is_unchanged))
        diffs.update(_diff_classes(get_classes_by_path(logged_shape), get_classes_by_path(current_shape)))
        has_same_types = logged_types == current_types and not may_be_renumbered
    else:
        diffs = set(iter_differences(logged.json_values[name], current.json_values[name], value))
        if isinstance(logged_shape, list) or isinstance(current_shape, list):  # only one is of the annotated class
            diffs.add(Difference.TYPE_CHANGED)
        if is_code_same and arguments.model_arguments is None and diffs and diffs <= _ADDITIONS:
            return {Difference.ADDED}
        if is_code_same and diffs - {Difference.NUMBER_TYPE}:
            return {Difference.VALUE_CHANGED}
        if diffs and (current_shape == BYTES) != (logged_shape == BYTES):
            # Bytes are logged as base64, so the strings are not comparable.
            return {Difference.TYPE_CHANGED}
        has_same_types = isinstance(value, _SCALARS) and logged.type_tags.get(name) == current.type_tags.get(name, "")
    if has_same_types and diffs == {Difference.TYPE_CHANGED}:
        return {Difference.VALUE_CHANGED}
    return diffs


def _is_explained_by_validation(arguments: CallArguments, logged_form: Any, name: str) -> bool:
    if not isinstance(logged_form, dict | list):  # scalar arguments are never validated
        return False
    value = arguments.tool.with_defaults(arguments.passed)[name]
    converted = arguments.tool.forms[name].normalize(logged_form)
    if converted == logged_form:
        return False
    return Difference.VALUE_CHANGED not in iter_differences(converted, arguments.stored.json_values[name], value)


def _diff_classes(logged: dict[str, str], current: dict[str, str]) -> Iterator[Difference]:
    for path in logged.keys() & current.keys():
        if get_short_name(logged[path]) != get_short_name(current[path]):
            logged_class = find_class(logged[path], namespace={})
            is_renamed = logged_class is None or logged_class is find_class(current[path], namespace={})
            yield Difference.TYPE_CHANGED if is_renamed else Difference.VALUE_CHANGED

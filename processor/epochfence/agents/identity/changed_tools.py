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

A value is logged as its JSON *form*, plus a *shape* and a type tag that describe its Python types (see
`serialization`).
"""

from collections.abc import Callable, Collection, Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

from epochfence.agents.identity.method_objects import id_in, is_by_texts
from epochfence.agents.values.arguments import Given, comparable, json_of
from epochfence.agents.values.classes import find_class, short_name
from epochfence.agents.values.differences import Difference, differences
from epochfence.agents.values.serialization import BYTES, classes_by_place
from epochfence.agents.values.stored_arguments import ASKED, OBJECT, UNLOGGED, StoredArguments
from epochfence.agents.values.type_tags import has_enum
from epochfence.calls.key_conflicts import find_differing_keys
from epochfence.compat.agents.legacy_identities import is_equal_in_0_2_0
from epochfence.errors import UsageError
from epochfence.protocol.events import ToolCall

_SCALARS = (Decimal, date, time, timedelta, UUID)
_GAINS = {Difference.ADDED, Difference.ADDED_NONE, Difference.ADDED_DEFAULT}
_KEEP_THE_MEANING = {Difference.ADDED_NONE, Difference.ADDED_DEFAULT, Difference.NUMBER_TYPE}


class ToolChangedError(UsageError):
    """The tool changed since an earlier attempt, so the call cannot be retried safely. The tool did not run again.

    `call_id` identifies the earlier call, whose effect may still exist.
    """

    def __init__(self, message: str, call_id: str = "") -> None:
        super().__init__(message)
        self.call_id = call_id


class Likeness(Enum):
    """How a logged call relates to the current one. The values of the ambiguous cases are error messages."""

    SAME = "same"
    OTHER = "other"
    TOOL_CHANGED = "the arguments differ as they would after a change of the code. Use the code that made that call"
    TOOL_RENAMED = "this fence lacks the tool of that call. If the tool was renamed, add @fenced(was=…)"
    OBJECT_UNKNOWN = "it was equal, on this object or on another. Give the objects an attribute `id`, or the tool a key"
    NEWER_VERSION = "a newer version of epochfence has made that call. Leave the step to a replica of that version"


class Comparison:
    """Compares logged calls with the current call.

    `former_names` are the tool's previous names in the log. `is_unknown_tool` returns whether a logged name belongs to
    this agent but matches none of its tools.
    """

    def __init__(self, given: Given, earlier_names: Collection[str], is_lost_tool: Callable[[str], bool]) -> None:
        self._by_name: dict[str, Given] = {given.name: given}
        self._given = given
        self._earlier_names = earlier_names
        self._is_lost_tool = is_lost_tool

    def is_same(self, call: ToolCall) -> bool:
        return self._likeness(call) is Likeness.SAME

    def doubt_about(self, call: ToolCall) -> Exception | None:
        """Return the error to raise if the match is ambiguous, otherwise None."""
        likeness = self._likeness(call)
        if likeness in (Likeness.SAME, Likeness.OTHER):
            return None
        said = f"{self._given.tool.name} was not called, and must not be tried again. An earlier try of this step made"
        said += f" a call that may be this one ({call.call_id}): {likeness.value}"
        if likeness is Likeness.OBJECT_UNKNOWN:
            return UsageError(said)
        return ToolChangedError(said, call.call_id)

    def differing_parameters(self, call: ToolCall) -> list[str]:
        """Return the parameters whose values definitely differ from those of a logged call with the same key."""
        given = self._under(call.tool)
        theirs = StoredArguments.of(call.arguments)
        likeness = likeness_of(given, call)
        is_code_same = theirs.signature == given.stored.signature
        if likeness is not Likeness.OTHER and not (is_code_same and likeness is Likeness.TOOL_CHANGED):
            return []
        return sorted(_differing_names(given, theirs, is_code_same))

    def _likeness(self, call: ToolCall) -> Likeness:
        if call.tool == self._given.name or call.tool in self._earlier_names:
            return likeness_of(self._under(call.tool), call)
        if self._is_lost_tool(call.tool) and _may_be_renamed(self._under(call.tool), call):
            return Likeness.TOOL_RENAMED
        return Likeness.OTHER

    def _under(self, name: str) -> Given:
        if name not in self._by_name:
            self._by_name[name] = self._given.under_name(name)
        return self._by_name[name]


def _differing_names(given: Given, theirs: StoredArguments, is_code_same: bool) -> Iterator[str]:
    ours = given.stored
    for name in ours.given.keys() | theirs.given.keys():
        found = _of_parameter(given, theirs, name, is_code_same)
        if Difference.OTHER_VALUE not in found and not (is_code_same and found - _KEEP_THE_MEANING):
            continue
        our_form, their_form = ours.forms.get(name), theirs.forms.get(name)
        if name == given.tool.parameters.keywords:
            yield from find_differing_keys(our_form or {}, their_form or {})
        elif not _are_one_value(given, name, our_form, their_form):
            yield name
    if is_code_same and given.hidden_names and ours.digests.get(UNLOGGED) != theirs.digests.get(UNLOGGED):
        yield " or ".join(given.hidden_names)  # they share one digest


def _are_one_value(given: Given, name: str, ours: Any, theirs: Any) -> bool:
    """Return whether two JSON values differ only because one was not validated, like "7" and 7."""
    if {type(ours), type(theirs)} == {int, str} and str(ours) == str(theirs):
        return True
    form = given.tool.forms.get(name)
    # If the JSON is equal, the difference that the caller found is in the classes.
    if form is None or ours == theirs:
        return False
    return (form.rebuilt(ours, None) == form.rebuilt(theirs, None)) is True


def _may_be_renamed(given: Given, call: ToolCall) -> bool:
    """Return whether a call of an unknown tool has the same values, possibly under other parameter names."""
    theirs = StoredArguments.of(call.arguments)
    return _has_equal_values(given.stored, theirs) or likeness_of(given, call) is Likeness.SAME


def _has_equal_values(ours: StoredArguments, theirs: StoredArguments) -> bool:
    """Compare the argument values, ignoring parameter names."""
    return sorted(map(repr, theirs.given.values())) == sorted(map(repr, ours.given.values()))


def likeness_of(given: Given, call: ToolCall) -> Likeness:
    """Apply the module's rules to a logged call of the same tool."""
    theirs = StoredArguments.of(call.arguments)
    ours = given.stored
    if theirs.is_of_a_newer_version:
        return Likeness.NEWER_VERSION
    if _is_equal(given, theirs) or _is_equal_as_sent(given, theirs) or is_equal_in_0_2_0(given, theirs, call):
        return Likeness.SAME
    is_code_same = theirs.signature == ours.signature
    found = {*_of_values(given, theirs, is_code_same), *_of_secrets(ours, theirs, is_code_same)} - _KEEP_THE_MEANING
    have_names_moved = not is_code_same and theirs.given != ours.given and _has_equal_values(ours, theirs)
    if Difference.OTHER_VALUE in found and not have_names_moved:
        return Likeness.OTHER
    # The arguments prove no difference. For a method, the instance may still differ.
    marks = theirs.digests.get(OBJECT), ours.digests.get(OBJECT)
    if marks[0] == marks[1]:
        if found:
            return Likeness.TOOL_CHANGED
        return Likeness.SAME
    if marks[0] is not None and any(map(is_by_texts, marks)):
        return Likeness.OBJECT_UNKNOWN
    if not is_code_same and id_in(marks[0]) == id_in(marks[1]):
        return Likeness.TOOL_CHANGED  # the class of the object may have a new name
    return Likeness.OTHER


def _is_equal(given: Given, theirs: StoredArguments) -> bool:
    return comparable(given.tool, theirs) == given.what


def _is_equal_as_sent(given: Given, theirs: StoredArguments) -> bool:
    ours = given.stored
    if given.asked is None or theirs.digests.get(UNLOGGED) != ours.digests.get(UNLOGGED):
        return False
    if ASKED in ours.digests and theirs.digests.get(ASKED) == ours.digests[ASKED]:
        return True
    if theirs.sent:
        return theirs.sent == given.sent_digest
    return ASKED not in theirs.digests and theirs.given == given.sent_forms


def _of_secrets(ours: StoredArguments, theirs: StoredArguments, is_code_same: bool) -> Iterator[Difference]:
    if ours.digests.get(UNLOGGED) != theirs.digests.get(UNLOGGED):
        yield Difference.OTHER_VALUE if is_code_same else Difference.OTHER_FORM  # a digest also covers the names


def _of_values(given: Given, theirs: StoredArguments, is_code_same: bool) -> Iterator[Difference]:
    for name in given.stored.given.keys() | theirs.given.keys():
        yield from _of_parameter(given, theirs, name, is_code_same)


def _of_parameter(given: Given, theirs: StoredArguments, name: str, is_code_same: bool) -> set[Difference]:
    ours = given.stored
    defaults = given.tool.defaults
    is_our_default = name in defaults and (name not in ours.given or json_of(defaults[name]) == ours.given[name])
    if name not in theirs.given and is_our_default:
        return set()
    if name not in theirs.forms or name not in ours.forms:
        return {Difference.OTHER_VALUE if is_code_same else Difference.ADDED}
    found = _of_value(given, theirs, name, is_code_same)
    if Difference.OTHER_VALUE in found and _is_converted(given, theirs.forms[name], name):
        return {Difference.OTHER_FORM}
    if Difference.OTHER_VALUE in found and name not in ours.given and not is_code_same:
        # A framework may have passed the old default explicitly.
        return {Difference.OTHER_DEFAULT}
    return found


def _of_value(given: Given, theirs: StoredArguments, name: str, is_code_same: bool) -> set[Difference]:
    ours = given.stored
    value: Any = given.tool.with_defaults(given.arguments)[name]
    their_shape = theirs.shapes.get(name)
    our_shape = ours.shapes.get(name)
    if isinstance(their_shape, list) and isinstance(our_shape, list):
        # Both shapes are exact: [shape, exact form, exact shape]. Their classes may not appear in the signature, so an
        # equal signature does not rule out an enum whose members got new values.
        may_be_renumbered = has_enum(value) and theirs.kinds.get(name) == ours.kinds.get(name)
        is_unchanged = is_code_same and not may_be_renumbered
        found = set(differences(their_shape[1], our_shape[1], value, is_code_same=is_unchanged))
        found.update(_of_classes(classes_by_place(their_shape), classes_by_place(our_shape)))
        has_same_types = their_shape[2] == our_shape[2] and not may_be_renumbered
    else:
        found = set(differences(theirs.forms[name], ours.forms[name], value))
        if isinstance(their_shape, list) or isinstance(our_shape, list):  # only one is of the annotated class
            found.add(Difference.OTHER_FORM)
        if is_code_same and given.asked is None and found and found <= _GAINS:
            return {Difference.ADDED}
        if is_code_same and found - {Difference.NUMBER_TYPE}:
            return {Difference.OTHER_VALUE}
        if found and (our_shape == BYTES) != (their_shape == BYTES):
            # Bytes are logged as base64, so the strings are not comparable.
            return {Difference.OTHER_FORM}
        has_same_types = isinstance(value, _SCALARS) and theirs.kinds.get(name) == ours.kinds.get(name, "")
    if has_same_types and found == {Difference.OTHER_FORM}:
        return {Difference.OTHER_VALUE}
    return found


def _is_converted(given: Given, their_form: Any, name: str) -> bool:
    """Return whether validating the logged value yields the current one. Scalar arguments are never validated."""
    if not isinstance(their_form, dict | list):
        return False
    value = given.tool.with_defaults(given.arguments)[name]
    converted = given.tool.forms[name].converted(their_form)
    if converted == their_form:
        return False
    return Difference.OTHER_VALUE not in differences(converted, given.stored.forms[name], value)


def _of_classes(theirs: dict[str, str], ours: dict[str, str]) -> Iterator[Difference]:
    for place in theirs.keys() & ours.keys():
        if short_name(theirs[place]) != short_name(ours[place]):
            their_class = find_class(theirs[place], {})
            is_renamed = their_class is None or their_class is find_class(ours[place], {})
            yield Difference.OTHER_FORM if is_renamed else Difference.OTHER_VALUE

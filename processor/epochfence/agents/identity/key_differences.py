"""Name the parameters in which a request differs from the call that has its key. With none, it gets that result.

A key spans users, so an equal request is not enough. Alice and Bob both send `{"seat": 12}`:

    what tells them apart                        in one conversation   in two
    a logged argument that the application adds  differs               differs
    a hidden value that it adds                  equal                 differs
    the id of an object that it adds             equal                 differs
    an added object without an id                equal                 may differ, so it counts
    a value that validation generates            equal                 differs
"""

from collections.abc import Iterable, Iterator
from typing import Any

from epochfence.agents.identity.argument_diffs import (
    HARMLESS_DIFFERENCES,
    diff_parameter,
    has_same_signature,
    secrets_differ,
)
from epochfence.agents.values.arguments import CallArguments
from epochfence.agents.values.differences import Difference, iter_differences
from epochfence.agents.values.fingerprints import to_json_value
from epochfence.agents.values.stored_arguments import StoredArguments
from epochfence.agents.values.type_tags import has_enum
from epochfence.agents.values.whole_values import list_texts
from epochfence.calls.keys.equality import Equality
from epochfence.calls.keys.key_conflicts import find_differing_keys
from epochfence.conventions.arguments import parse_request
from epochfence.conventions.relations import CONVERSATION_LABEL
from epochfence.protocol.events import ToolCall
from epochfence.wire.call_names import fit_into_label

_UNKNOWN_NAME = "a value that is not logged"


def name_differences(arguments: CallArguments, logged: StoredArguments) -> list[str]:
    """Name the differences of a request that is not equal. Those that a deploy explains do not count.

    If both calls have the digest of a model's JSON, no deploy explains that it differs.
    """
    names = set(_iter_differing_names(arguments, logged))
    same_signature = has_same_signature(arguments, logged)
    if logged.request.scheme:
        if arguments.hasher.compare(logged.request) is Equality.HIDDEN_VALUES_DIFFER:
            names.add(_join_names(arguments.request_parts.hidden))
        if not names and arguments.sent is not None and logged.request.sent:
            return find_differing_keys(arguments.serialized.json_values, logged.json_values) or [_UNKNOWN_NAME]
    elif arguments.secret_parameter_names and secrets_differ(arguments.serialized, logged):
        # A renamed parameter changes the digest too. But a model must not be told that another card was charged.
        may_be_renamed = not same_signature and (arguments.sent is None or logged.has_all_values)
        if not may_be_renamed:
            names.add(_join_names(arguments.secret_parameter_names))
        for name, hidden in arguments.request_parts.hidden.items():  # a deploy may have made it a secret
            is_newly_hidden = name in logged.explicit and name not in arguments.serialized.explicit
            if is_newly_hidden and list_texts(hidden) != list_texts(logged.explicit[name]):
                names.add(name)
    elif arguments.sent is not None and not logged.has_all_values and secrets_differ(arguments.serialized, logged):
        names.add(_UNKNOWN_NAME)  # only the earlier call has a secret
    return sorted(names)


def find_differences_of_equal_request(arguments: CallArguments, logged_call: ToolCall) -> list[str]:
    """Apply the table above."""
    if arguments.sent is None:
        return []
    logged = arguments.parse_logged(logged_call.arguments)
    names = sorted(_iter_differing_names(arguments, logged))
    added = [name for name in names if name not in arguments.sent and _is_added(arguments, logged, name)]
    if added or _is_in_same_conversation(arguments, logged_call):
        return added
    current = arguments.hasher.hash_in(logged.request.scheme) if logged.request.sent else None
    same_signature = has_same_signature(arguments, logged)
    if current and current.added != logged.request.added and (same_signature or logged.request.added):
        return [_join_names(arguments.request_parts.added_hidden)]
    if current and current.hidden != logged.request.hidden and same_signature:  # a validator has added it
        return [_join_names(arguments.request_parts.hidden)]
    return _find_generated_differences(arguments, logged, names)


def name_differing_objects(arguments: CallArguments, logged_call: ToolCall) -> list[str]:
    """Name the objects that differ in their ids. A call that has logged no ids, as on 0.8.0, cannot be compared."""
    logged = parse_request(logged_call.arguments)
    if not logged.objects or (arguments.sent is not None and _is_in_same_conversation(arguments, logged_call)):
        return []
    current = arguments.hasher.hash_in(logged.scheme)
    if current is None or current.objects == logged.objects:
        return []
    parts = arguments.request_parts
    return [_join_names(parts.object_ids or parts.added_opaque_names)]


def _is_in_same_conversation(arguments: CallArguments, logged_call: ToolCall) -> bool:
    conversation = arguments.conversation
    return bool(conversation and logged_call.labels.get(CONVERSATION_LABEL) == fit_into_label(conversation))


def _join_names(names: Iterable[str]) -> str:
    """Hidden values share one digest, which cannot tell which of them differs."""
    return " or ".join(sorted(names)) or _UNKNOWN_NAME


def _is_added(arguments: CallArguments, logged: StoredArguments, name: str) -> bool:
    """Whether the application has set a parameter that the model omitted, as opposed to a default."""
    parameters = arguments.tool.parameters
    annotation = parameters.codecs.get(name, parameters.untyped_codec).annotation
    declarations = [parameters.defaults.get(name), *getattr(annotation, "__metadata__", ())]
    if any(getattr(declaration, "default_factory", None) for declaration in declarations):
        return False
    if has_same_signature(arguments, logged):
        return True
    is_new = name in parameters.codecs and name not in logged.json_values
    return not is_new and not _has_default(arguments, name)  # a deploy may have changed the default


def _find_generated_differences(arguments: CallArguments, logged: StoredArguments, names: list[str]) -> list[str]:
    """Judge equal JSON from another conversation. A value may be a timestamp, but also the current user."""
    parts = arguments.request_parts
    objects = dict.fromkeys([*parts.added_opaque_names, *parts.object_ids])  # a connection, or the user
    # An id says nothing of what stands beside its object, such as a `user_id` beside the row of a tenant.
    identified = {found.path for ids in parts.object_ids.values() for found in ids} if logged.request.objects else ()
    uncompared = [name for name in objects if name not in identified]
    if not uncompared and parts.has_generated_hidden_values:
        uncompared = [_UNKNOWN_NAME]
    return names or [f"perhaps {name}" for name in uncompared]


def _iter_differing_names(arguments: CallArguments, logged: StoredArguments) -> Iterator[str]:
    current = arguments.serialized
    same_signature = has_same_signature(arguments, logged)
    for name in current.explicit.keys() | logged.explicit.keys():
        diffs = diff_parameter(arguments, logged, name) - HARMLESS_DIFFERENCES
        if not diffs:
            continue
        has_other_value = same_signature or Difference.VALUE_CHANGED in diffs
        if not has_other_value and not _differs_despite_deploy(arguments, logged, name):
            continue
        current_json, logged_json = current.json_values.get(name), logged.json_values.get(name)
        if name == arguments.tool.parameters.kwargs_name:
            yield from find_differing_keys(current_json or {}, logged_json or {})
        elif not _are_equal_after_coercion(arguments, name, current_json, logged_json):
            yield name


def _differs_despite_deploy(arguments: CallArguments, logged: StoredArguments, name: str) -> bool:
    """Whether today's code reads the logged value as another one. Its JSON cannot tell a new amount from a new type."""
    current = arguments.serialized
    if name not in current.explicit:
        return False
    if name not in logged.json_values:  # a model has used a new option, unless a parameter was renamed
        is_option = name in (arguments.sent or ()) and name in arguments.tool.defaults
        return is_option and logged.explicit.keys() <= current.json_values.keys()
    value, codec = arguments.passed[name], arguments.tool.parameters.codecs[name]
    if has_enum(value) and arguments.sent is None:  # its members may have been renumbered
        return False
    logged_json, shape = logged.json_values[name], logged.shapes.get(name)
    if shape is None:  # otherwise the JSON alone does not validate, as with an excluded field
        if type(codec.deserialize(logged_json, shape)) is not type(value):
            return False
        logged_json = codec.normalize(logged_json)
    elif arguments.sent is None and shape != current.shapes.get(name):
        return False
    diffs = set(iter_differences(logged_json, current.explicit[name], value))
    return bool(diffs & {Difference.VALUE_CHANGED, Difference.TYPE_CHANGED})


def _has_default(arguments: CallArguments, name: str) -> bool:
    defaults = arguments.tool.defaults
    return name in defaults and to_json_value(defaults[name]) == arguments.serialized.json_values.get(name)


def _are_equal_after_coercion(arguments: CallArguments, name: str, current: Any, logged: Any) -> bool:
    """Return whether two JSON values differ only because one was not validated, like "7" and 7."""
    if {type(current), type(logged)} == {int, str} and str(current) == str(logged):
        return True
    codec = arguments.tool.parameters.codecs.get(name)
    # Equal JSON means that the objects differ in class, like Cat(name="x") and Dog(name="x"). That is no coercion.
    if codec is None or current == logged:
        return False
    # Decode by the annotation alone. `==` may return a non-bool, as for a NumPy array.
    return (codec.deserialize(current, shape=None) == codec.deserialize(logged, shape=None)) is True

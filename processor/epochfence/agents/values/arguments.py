"""Serialize the arguments of one tool call, so that an undo can use them and a retry can be recognized.

For `book(ctx, day=date(2030, 1, 2), card=SecretStr(...))`, `CallArguments` has these views:

    passed        the objects that the tool gets
    values        those and the defaults, for callbacks such as `key=`
    serialized    `day` as JSON, `card` only as a salted digest, and nothing of the framework's `ctx`
    body          `serialized` as bytes, for the log
    fingerprint   `serialized` as a canonical string: what the undo would act on
    hasher        the whole request, for comparison with logged calls

Arguments like `card` are *unlogged*: Pydantic secrets, and the parameters named in `@fenced(unlogged=...)`.
"""

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

from epochfence.agents.identity.instance_tags import make_instance_tag
from epochfence.agents.identity.key_text import slow_digest
from epochfence.agents.tool_options import UNSET, FencedTool
from epochfence.agents.values.argument_serializer import ArgumentSerializer
from epochfence.agents.values.classes import has_dumped_set, is_secret
from epochfence.agents.values.codec import StoredValue
from epochfence.agents.values.exclusions import NO_EXCLUSIONS, Exclusions
from epochfence.agents.values.fingerprints import fingerprint_arguments, fingerprint_with_defaults
from epochfence.agents.values.input_digests import ModelInput
from epochfence.agents.values.redaction import MIN_SECRET_LENGTH, iter_secrets, redact_secrets
from epochfence.agents.values.request_parts import RequestParts
from epochfence.agents.values.serialization import ValueChangedError, pack_value
from epochfence.agents.values.set_order import reorder_sets
from epochfence.agents.values.stored_arguments import (
    CURRENT_FORMAT,
    EXCLUDING_FORMAT,
    INSTANCE_KEY,
    SECRETS_DIGEST_KEY,
    StoredArguments,
)
from epochfence.agents.values.undo_arguments import FlattenedArguments
from epochfence.agents.values.whole_values import are_equal_values, list_texts
from epochfence.calls.keys.equality import DigestKey, RequestHasher
from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.conventions.arguments import NO_REQUEST, PLAIN, StoredRequest, needs_key, parse_request
from epochfence.text.formatting import canonical_json


class CallbackArguments(FlattenedArguments):
    """The dict passed to the `key`, `resource`, `before` and `labels` callbacks. Methods also get `args["self"]`."""

    def __init__(self, values: Mapping[str, Any], instance: Any) -> None:
        super().__init__(values)
        self.lookup_only = {} if instance is UNSET else {"self": instance}  # readable by key, but not iterated


class CallArguments:
    """The arguments of one call. Raises NoBodyError if a logged argument is not serializable.

    - `name_in_log`: the tool's name, which also salts the digests of secrets.
    - `instance`: the `self` of a method. Unless `identity_ignores_self`, calls on different objects count as different.
    - `model_arguments`: the raw arguments before the framework converted them, if an LLM requested this call.
    - `sent`: a copy of those that no validator has touched.
    - `shows_excluded`: leave no excluded field out, for comparison only. See `former`.
    """

    namespace = ""
    """The tenant within whom the call's key is unique, if any."""
    hide_name: Callable[[str, str], str] | None = None
    """Set if ids must show no values. It takes a text and a namespace, and returns a keyed digest."""

    def __init__(
        self,
        tool: FencedTool,
        arguments: dict[str, Any],
        name_in_log: str,
        *,
        instance: Any = UNSET,
        identity_ignores_self: bool = True,
        model_arguments: Mapping[str, Any] | None = None,
        sent: Mapping[str, Any] | None = None,
        conversation: str | None = None,
        digest_keys: tuple[DigestKey, ...] = (),
        shows_excluded: bool = False,
    ) -> None:
        self.tool = tool
        self.passed = arguments
        self.name_in_log = name_in_log
        self.instance = instance
        self.model_arguments = model_arguments
        self.sent = sent
        try:
            self.has_validated_input = sent != model_arguments
        except (ValueError, TypeError, RuntimeError):  # validation has made an array, whose `==` has no truth value
            self.has_validated_input = True
        self.conversation = conversation
        self._identity_ignores_self = identity_ignores_self
        self._digest_keys = digest_keys
        self._shows_excluded = shows_excluded
        self._copies: dict[tuple[str, tuple[DigestKey, ...]], CallArguments] = {}

        self.values = self._build_callback_arguments()
        self._serializer = ArgumentSerializer(tool, arguments, model_arguments, shows_excluded=shows_excluded)
        self.serialized = self._serializer.stored
        self._unabridged = whole = self._serializer.serialize_with_excluded_fields()
        is_abridged = whole.explicit != self.serialized.explicit or whole.shapes != self.serialized.shapes
        all_exclusions = self._serializer.exclusions_by_name.values()
        self._needs_excluding_format = is_abridged or any(found.needs_excluding_format for found in all_exclusions)
        if instance is not UNSET and not identity_ignores_self:
            self.serialized.digests[INSTANCE_KEY] = make_instance_tag(instance)
        self._has_keyed_secrets = bool(digest_keys) and self._serializer.has_secrets and needs_key(self.hasher.scheme)
        self._hash_secret = partial(digest_keys[0].digest if self._has_keyed_secrets else slow_digest, salt=name_in_log)
        self.model_input = None
        if model_arguments is not None:
            self.model_input = ModelInput(model_arguments, self._serializer, self._hash_secret)
        self._add_digests()
        self.fingerprint = fingerprint_arguments(tool, self.serialized)
        stored_format = EXCLUDING_FORMAT if self._needs_excluding_format else CURRENT_FORMAT
        self.body = as_bytes(canonical_json(replace(self.serialized, format=stored_format).to_json()))

    # ---- what the log stores -----------------------------------------------------------------------------------------

    def _add_digests(self) -> None:
        """Hash what distinguishes calls but is not logged: secrets, and the request before it was converted."""
        if unlogged := self._get_comparable_unlogged():
            unlogged_json = json.dumps(unlogged, sort_keys=True, default=repr)
            self.serialized.digests[SECRETS_DIGEST_KEY] = self._hash_secret(unlogged_json)
        if not self._is_whole_in_log():
            self.serialized.request = self.hasher.stored

    def _get_comparable_unlogged(self) -> dict[str, list[Any]]:
        """Skip the unlogged arguments that the framework injected: an access token may change with each attempt."""
        serializer = self._serializer
        return {name: values for name, values in serializer.unlogged.items() if not serializer.is_injected(name)}

    def _is_whole_in_log(self) -> bool:
        """Whether `serialized` is the whole request, as for `book(seat=12)`, so that it needs no further digests."""
        stored, serializer = self.serialized, self._serializer
        if self.has_validated_input or (self.model_input is not None and self.model_input.as_json != stored.explicit):
            return False  # validation, the framework or the application has changed or added something
        if self._needs_excluding_format or self._has_objects_to_compare():
            return False
        if any(has_dumped_set(self._get_logged_part(name)) for name in stored.type_tags.keys() | stored.shapes.keys()):
            return False  # a serializer may show the set's order, as `",".join` does
        if not (stored.type_tags or stored.shapes or serializer.unlogged or self.tool.unlogged):
            return True  # plain JSON
        has_added_unlogged = self.request_parts.added_hidden or self.request_parts.added_opaque_names
        if self._has_keyed_secrets or (has_added_unlogged and self.tool.key is not None):
            return False
        # The digest of the secrets is exact for texts and numbers that are parameters of their own.
        exact_names = {name for name in serializer.unlogged if self._is_hidden_scalar(name)}
        omitted_names = self.tool.unlogged - self.tool.parameters.flatten(self.passed).keys()
        return not omitted_names and self.request_parts.names_with_hidden_fields <= exact_names

    def _has_objects_to_compare(self) -> bool:
        if self.tool.key is None or not self._serializer.has_opaque_values:
            return False
        return bool(self.request_parts.object_ids or self.request_parts.added_opaque_names)

    def _is_hidden_scalar(self, name: str) -> bool:
        value = self.values.get(name)
        value = value.get_secret_value() if value is not None and is_secret(value) else value
        return type(value) in (str, int) and (self.sent is None or self.sent.get(name) == value)

    @cached_property
    def request_parts(self) -> RequestParts:
        serializer = self._serializer
        passed = self.tool.parameters.flatten(self.passed)
        received = {name: value for name, value in passed.items() if not serializer.is_context(name, value)}
        unlogged = {name for name, value in received.items() if serializer.is_unlogged(name, value)}
        return RequestParts(self.tool, received, unlogged, self.sent, serializer.exclusions_by_name)

    @cached_property
    def hasher(self) -> RequestHasher:
        parts = self.request_parts.build(self.serialized.digests.get(INSTANCE_KEY), self.conversation)
        has_secrets = bool(self._get_comparable_unlogged())  # the scheme also names the key of their own digest
        return RequestHasher(parts, self.name_in_log, self._digest_keys, slow_digest, has_hidden_values=has_secrets)

    @property
    def listed_request(self) -> StoredRequest:
        stored = self.serialized
        # The target covers a call without digests, but a model's JSON still matches after a deploy.
        if stored.request is NO_REQUEST and self.sent is not None and not stored.digests:
            return self.hasher.stored
        return stored.request

    # ---- the same arguments, in the form of a logged call ------------------------------------------------------------

    def as_logged_by(self, name: str, scheme: str) -> "CallArguments":
        """Return the arguments as a call with that tool name and digest scheme logs them. Both affect the digests."""
        keys = self._digest_keys
        if self._has_keyed_secrets and scheme not in (keys[0].id, PLAIN):
            keys = tuple(key for key in keys if key.id == scheme)
        if (name, keys) == (self.name_in_log, self._digest_keys):
            return self
        if (name, keys) not in self._copies:
            self._copies[name, keys] = self._rebuild(name, keys, shows_excluded=self._shows_excluded)
        return self._copies[name, keys]

    def _rebuild(self, name: str, keys: tuple[DigestKey, ...], *, shows_excluded: bool) -> "CallArguments":
        copy = CallArguments(
            self.tool,
            self.passed,
            name,
            instance=self.instance,
            identity_ignores_self=self._identity_ignores_self,
            model_arguments=self.model_arguments,
            sent=self.sent,
            conversation=self.conversation,
            digest_keys=keys,
            shows_excluded=shows_excluded,
        )
        copy.namespace, copy.hide_name = self.namespace, self.hide_name
        return copy

    @cached_property
    def former(self) -> "CallArguments | None":
        """The arguments in format 4, if this call needs format 6.

        They may show excluded fields, so never store them.
        """
        if self._needs_excluding_format:
            with suppress(NoBodyError):  # no call could be stored in that form
                return self._rebuild(self.name_in_log, self._digest_keys, shows_excluded=True)
        return None

    def in_form_of(self, name: str, logged_arguments: bytes | None) -> "CallArguments":
        """Return the arguments as a logged call of the tool `name` would have them, if it were this call."""
        needs_former = self._needs_excluding_format and not StoredArguments.parse(logged_arguments).had_excluding_format
        arguments = (self.former or self) if needs_former else self
        return arguments.as_logged_by(name, parse_request(logged_arguments).scheme)

    def parse_logged(self, logged_arguments: bytes | None) -> StoredArguments:
        """Parse a logged call. An argument that differs only in the order of a set takes this call's JSON.

        A serializer can turn a set into any list or text, and older calls did not sort a set under an alias.
        """
        logged, current = StoredArguments.parse(logged_arguments), self.serialized
        for name in logged.explicit.keys() & current.explicit.keys():
            if logged.get_explicit(name)[:2] != current.get_explicit(name)[:2] and self._has_equal_sets(logged, name):
                logged.explicit[name] = current.explicit[name]
                logged.shapes.pop(name, None)
                if name in current.shapes:
                    logged.shapes[name] = current.shapes[name]
        return logged

    def _has_equal_sets(self, logged: StoredArguments, name: str) -> bool:
        parameters = self.tool.parameters
        value = self._get_logged_part(name)
        codec = parameters.codecs.get(name, parameters.untyped_codec)
        stored = logged.get_explicit(name)
        if not has_dumped_set(value):
            return False
        with suppress(NoBodyError, ValueChangedError):
            # This also serves a value that the log cannot rebuild.
            as_json = self.serialized.explicit[name]
            has_same_shape = stored.shape == self.serialized.shapes.get(name)
            if has_same_shape and reorder_sets(stored.as_json, as_json, value, NO_EXCLUSIONS) == as_json:
                return True
            if logged.signature == parameters.digest:
                return are_equal_values(codec.deserialize(stored.as_json, stored.shape), value)
            return are_equal_values(codec.deserialize_checked(stored), value)
        return False

    def _get_logged_part(self, name: str) -> Any:
        value = self.passed[name]
        is_kwargs = name == self.tool.parameters.kwargs_name
        return {key: value[key] for key in self.serialized.explicit[name]} if is_kwargs else value

    def compute_target_in(self, scheme: str) -> bytes:
        return self.as_logged_by(self.name_in_log, scheme).fingerprint.encode()

    def has_values_of(self, logged_arguments: bytes) -> bool:
        logged = parse_request(logged_arguments)
        arguments = self.in_form_of(self.name_in_log, logged_arguments)
        current = arguments.hasher.hash_in(logged.scheme) if logged.scheme else NO_REQUEST
        if current is None or current.hidden != logged.hidden:
            return False
        return arguments.fingerprint == fingerprint_with_defaults(self.tool, arguments.parse_logged(logged_arguments))

    @property
    def has_guessable_digest(self) -> bool:
        """Whether a fast hash of the fingerprint or of the model's input would let a reader guess a hidden value."""
        if not self.serialized.request.scheme:
            return False
        if self._has_keyed_secrets:
            return True
        if self.model_input is None or self._serializer.has_secrets or self.hasher.scheme == PLAIN:
            return False
        if not self.request_parts.names_with_hidden_fields and not self._digest_keys:
            return False  # a validator has changed a value that is not declared as hidden
        return bool(self.request_parts.find_hidden_texts(self.model_input.as_json))

    # ---- the values, for callbacks and retries -----------------------------------------------------------------------

    def _build_callback_arguments(self) -> CallbackArguments:
        parameters = self.tool.parameters
        values = CallbackArguments(parameters.flatten(parameters.defaults | self.passed), self.instance)
        if parameters.kwargs_name is not None:
            values.lookup_only[parameters.kwargs_name] = self.passed.get(parameters.kwargs_name, {})
        return values

    def recover_mutated(self) -> dict[str, Any]:
        """Rebuild the arguments that the tool mutated, so a retry gets the originals. Raises ValueChangedError."""
        parameters = self.tool.parameters
        originals = {}
        for name, as_json in self._unabridged.explicit.items():
            codec = parameters.codecs.get(name, parameters.untyped_codec)
            value = self._get_logged_part(name)
            if _has_json(value, as_json, NO_EXCLUSIONS) or _has_json(value, as_json, codec.find_exclusions(value)):
                continue
            rebuilt = codec.deserialize_checked(StoredValue(deepcopy(as_json), self._unabridged.shapes.get(name)))
            originals[name] = self.passed[name] | rebuilt if name == parameters.kwargs_name else rebuilt
        return originals

    # ---- secrets -----------------------------------------------------------------------------------------------------

    @property
    def secret_parameter_names(self) -> list[str]:
        """The unlogged parameters that have a non-default value."""
        names = self._get_comparable_unlogged()
        return sorted(name for name in names if self.values.get(name) != self.tool.defaults.get(name, UNSET))

    @property
    def secret_texts(self) -> tuple[str, ...]:
        """The unlogged strings and integers as text, which must not appear in a call id or a resource name either."""
        unlogged = self._serializer.unlogged
        texts = (str(value) for values in unlogged.values() for value in values if isinstance(value, str | int))
        return tuple(text for text in texts if len(text) >= MIN_SECRET_LENGTH)

    @property
    def excluded_texts(self) -> list[str]:
        """The hidden values, as text, of the arguments that have excluded fields."""
        names = self._serializer.exclusions_by_name
        texts = list_texts([self.request_parts.hidden.get(name) for name in names])
        return [text for text in texts if len(text) >= MIN_SECRET_LENGTH]

    @property
    def unlogged_values(self) -> list[Any]:
        """The original unlogged objects, including unserializable ones such as API clients."""
        if not self.tool.has_unlogged and not self._serializer.unlogged and not self._serializer.has_nested_secrets:
            return []
        values = {**self.values, **self.values.lookup_only}
        secrets = iter_secrets(dict(self.values), in_sets=True)
        return [*(values.get(name) for name in {*self.tool.unlogged, *self._serializer.unlogged}), *secrets]

    def redact(self, text: str) -> str:
        """Mask unlogged values in a message for the LLM. It misses escaped copies, so do not rely on it for the log."""
        values = {**self.values, **self.values.lookup_only}
        return redact_secrets(text, [values.get(name) for name in self.tool.unlogged], self.values.values())


def _has_json(value: Any, as_json: Any, exclusions: Exclusions) -> bool:
    with suppress(NoBodyError):
        return bool(pack_value(value, exclusions=exclusions)[0] == as_json)
    return False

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

import inspect
import io
import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from functools import cached_property, partial
from hashlib import sha256
from typing import Any

from epochfence.agents.identity.instance_tags import make_instance_tag
from epochfence.agents.identity.key_text import slow_digest
from epochfence.agents.tool_options import UNSET, FencedTool
from epochfence.agents.values.classes import JSON_SCALARS, has_dumped_set, is_secret
from epochfence.agents.values.codec import StoredValue, ValueCodec
from epochfence.agents.values.context_parameters import is_context
from epochfence.agents.values.exclusions import NO_EXCLUSIONS, Exclusions, find_exclusions
from epochfence.agents.values.redaction import MIN_SECRET_LENGTH, iter_secrets, redact_secrets
from epochfence.agents.values.request_parts import RequestParts
from epochfence.agents.values.serialization import ValueChangedError, pack_value
from epochfence.agents.values.set_order import reorder_sets
from epochfence.agents.values.shapes import get_snapshot
from epochfence.agents.values.stored_arguments import (
    EXCLUDING_FORMAT,
    INSTANCE_KEY,
    NORMALIZED_INPUT_KEY,
    REQUEST_ONLY_FORMAT,
    SECRETS_DIGEST_KEY,
    TYPES_KEY,
    StoredArguments,
)
from epochfence.agents.values.undo_arguments import FlattenedArguments
from epochfence.agents.values.whole_values import are_equal_values, is_rewindable, list_texts, read_lazy_fields
from epochfence.calls.keys.equality import DigestKey, RequestHasher
from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.protocol.conventions.requests import NO_REQUEST, PLAIN, StoredRequest, needs_key, parse_request
from epochfence.wire.jsonl import canonical_json

_PYDANTIC_MASK = "**********"
_SORTED_ENCODER = json.JSONEncoder(sort_keys=True)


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
    - `is_former`: take the form that 0.8.0 logged, for comparison only. See `former`.
    """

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
        is_former: bool = False,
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
        self._is_former = is_former
        self._copies: dict[tuple[str, tuple[DigestKey, ...]], CallArguments] = {}

        self.values = self._build_callback_arguments()
        self._serializer = _ArgumentSerializer(tool, arguments, model_arguments, is_former=is_former)
        self.serialized = self._serializer.stored
        self._unabridged = whole = self._serializer.serialize_with_excluded_fields()
        is_abridged = whole.explicit != self.serialized.explicit or whole.shapes != self.serialized.shapes
        exceeds_0_8 = any(exclusions.exceeds_0_8 for exclusions in self._serializer.exclusions_by_name.values())
        self._hides_more_than_0_8 = is_abridged or exceeds_0_8
        if instance is not UNSET and not identity_ignores_self:
            self.serialized.digests[INSTANCE_KEY] = make_instance_tag(instance)
        self._has_keyed_secrets = bool(digest_keys) and self._serializer.has_secrets and needs_key(self.hasher.scheme)
        self._hash_secret = partial(digest_keys[0].digest if self._has_keyed_secrets else slow_digest, salt=name_in_log)
        self.model_input = (
            None if model_arguments is None else _ModelInput(model_arguments, self._serializer, self._hash_secret)
        )
        self._store_digests()
        self.fingerprint = fingerprint_arguments(tool, self.serialized)
        self.withholds_legacy_digests = False
        """Whether the digests that 0.7 compares, and the id that it derives from them, would expose a hidden value."""
        to_log = self.serialized if self._is_whole_in_log() else self._add_request_digests()
        if self._hides_more_than_0_8:
            to_log = replace(to_log, format=EXCLUDING_FORMAT)
        self.body = as_bytes(canonical_json(to_log.to_json()))

    def as_logged_by(self, name: str, scheme: str) -> "CallArguments":
        """Return the arguments as a call with that tool name and digest scheme logs them. Both affect the digests."""
        keys = self._digest_keys
        if self._has_keyed_secrets and scheme not in (keys[0].id, PLAIN):
            keys = tuple(key for key in keys if key.id == scheme)
        if (name, keys) == (self.name_in_log, self._digest_keys):
            return self
        if (name, keys) not in self._copies:
            self._copies[name, keys] = self._rebuild(name, keys, is_former=self._is_former)
        return self._copies[name, keys]

    def _rebuild(self, name: str, keys: tuple[DigestKey, ...], *, is_former: bool) -> "CallArguments":
        return CallArguments(
            self.tool,
            self.passed,
            name,
            instance=self.instance,
            identity_ignores_self=self._identity_ignores_self,
            model_arguments=self.model_arguments,
            sent=self.sent,
            conversation=self.conversation,
            digest_keys=keys,
            is_former=is_former,
        )

    @cached_property
    def former(self) -> "CallArguments | None":
        """The arguments as 0.8.0 logged them, if that differs. They may show excluded fields, so never store them."""
        if self._hides_more_than_0_8:
            with suppress(NoBodyError):  # that release could not make this call
                return self._rebuild(self.name_in_log, self._digest_keys, is_former=True)
        return None

    def in_form_of(self, name: str, logged_arguments: bytes | None) -> "CallArguments":
        """Return the arguments as a logged call of the tool `name` would have them, if it were this call."""
        needs_former = self._hides_more_than_0_8 and not StoredArguments.parse(logged_arguments).had_excluding_format
        arguments = (self.former or self) if needs_former else self
        return arguments.as_logged_by(name, parse_request(logged_arguments).scheme)

    def parse_logged(self, logged_arguments: bytes | None) -> StoredArguments:
        """Parse a logged call. An argument that differs only in the order of a set takes this call's JSON.

        A serializer can turn a set into any list or text, and 0.8.0 did not sort a set under an alias.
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

    def compute_target_in(self, scheme: str) -> bytes:
        return self.as_logged_by(self.name_in_log, scheme).fingerprint.encode()

    def has_values_of(self, logged_arguments: bytes) -> bool:
        logged = parse_request(logged_arguments)
        arguments = self.in_form_of(self.name_in_log, logged_arguments)
        current = arguments.hasher.hash_in(logged.scheme) if logged.scheme else NO_REQUEST
        if current is None or current.hidden != logged.hidden:
            return False
        return arguments.fingerprint == _fingerprint_with_defaults(self.tool, arguments.parse_logged(logged_arguments))

    def _is_whole_in_log(self) -> bool:
        """Whether `serialized` is the whole request, as for `book(seat=12)`, so that it needs no further digests.

        The call then has the same bytes as on 0.7, whose replicas take over only a call with the same bytes.
        """
        stored, serializer = self.serialized, self._serializer
        if self.has_validated_input or stored.verbatim_input_digest:
            return False  # validation, the framework or the application has changed or added something
        if self._hides_more_than_0_8 or self._has_objects_to_compare():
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

    def _add_request_digests(self) -> StoredArguments:
        """Return what to log. `serialized` keeps the digests that it omits, for comparison with older calls."""
        stored = self.serialized
        stored.request = self.hasher.stored
        self.withholds_legacy_digests = self._has_keyed_secrets or self._has_guessable_input_digest()
        if not self.withholds_legacy_digests:
            return stored
        digests = {key: digest for key, digest in stored.digests.items() if key != NORMALIZED_INPUT_KEY}
        to_log = replace(stored, digests=digests, verbatim_input_digest="")
        # Without them, 0.7 compares the logged arguments. Under a key it never runs the tool again.
        if self.tool.key is None and (self._has_keyed_secrets or self.request_parts.may_be_generated(stored.explicit)):
            to_log.format = REQUEST_ONLY_FORMAT
        return to_log

    def _has_guessable_input_digest(self) -> bool:
        if self.model_input is None or self._serializer.has_secrets or self.hasher.scheme == PLAIN:
            return False
        if not self.request_parts.names_with_hidden_fields and not self._digest_keys:
            return False  # a validator has changed a value that is not declared as hidden
        return bool(self.request_parts.find_hidden_texts(self.model_input.to_json()))

    def _build_callback_arguments(self) -> CallbackArguments:
        parameters = self.tool.parameters
        values = CallbackArguments(parameters.flatten(parameters.defaults | self.passed), self.instance)
        if parameters.kwargs_name is not None:
            values.lookup_only[parameters.kwargs_name] = self.passed.get(parameters.kwargs_name, {})
        return values

    def _store_digests(self) -> None:
        """Hash what distinguishes calls but is not logged: the LLM's input, and secrets."""
        if self.model_input is not None:
            self.model_input.add_digests_to(self.serialized)
        if unlogged := self._get_comparable_unlogged():
            unlogged_json = json.dumps(unlogged, sort_keys=True, default=repr)
            self.serialized.digests[SECRETS_DIGEST_KEY] = self._hash_secret(unlogged_json)

    def _get_comparable_unlogged(self) -> dict[str, list[Any]]:
        """Skip the unlogged arguments that the framework injected: an access token may change with each attempt."""
        serializer = self._serializer
        return {name: values for name, values in serializer.unlogged.items() if not serializer.is_injected(name)}

    @property
    def digest(self) -> str:
        """The digest from which 0.7 derives the id of a changed call. The LLM's input takes precedence."""
        digests = self.serialized.digests
        text = self.fingerprint
        if NORMALIZED_INPUT_KEY in digests:
            text = f"{digests[NORMALIZED_INPUT_KEY]} {digests.get(SECRETS_DIGEST_KEY)}"
        return sha256(text.encode()).hexdigest()[:32]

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


class _ArgumentSerializer:
    """Sorts `passed` into `stored` and `unlogged` on construction, and converts both to JSON."""

    def __init__(
        self, tool: FencedTool, passed: dict[str, Any], model_arguments: Mapping[str, Any] | None, *, is_former: bool
    ) -> None:
        self._is_former = is_former
        self.tool = tool
        self.passed = passed
        self.model_arguments = model_arguments
        self.stored = StoredArguments(signature=tool.parameters.digest)
        self.unlogged: dict[str, list[Any]] = {}  # what to hash of each argument that is unlogged or contains a secret
        self.has_nested_secrets = False
        self.has_opaque_values = False
        """Whether an argument has no JSON form."""
        self.exclusions_by_name: dict[str, Exclusions] = {}
        """Of each logged argument that has excluded fields. The entries of `**kwargs` are arguments too."""
        self._abridged: dict[str, Any] = {}
        self._store_values()
        self._collect_nested_secrets()

    @property
    def has_secrets(self) -> bool:
        return bool(self.unlogged) or _PYDANTIC_MASK in str(self.stored.explicit)

    def serialize_with_excluded_fields(self) -> StoredArguments:
        """Return the arguments as 0.8.0 logged them, as far as it could. They are for this process only."""
        if not self._abridged:
            return self.stored
        whole = StoredArguments(dict(self.stored.explicit), dict(self.stored.shapes))
        for name, value in self._abridged.items():
            with suppress(NoBodyError):
                whole.explicit[name], shape, _ = self._get_codec(name).serialize(value, exclusions=NO_EXCLUSIONS)
                whole.shapes.pop(name, None)
                if shape is not None:
                    whole.shapes[name] = shape
        return whole

    def _get_codec(self, name: str) -> ValueCodec:
        return self.tool.parameters.codecs.get(name, self.tool.parameters.untyped_codec)

    def _find_exclusions(self, name: str, value: Any) -> Exclusions:
        if self._is_former or type(value) in JSON_SCALARS:
            return NO_EXCLUSIONS
        exclusions = find_exclusions(value, self.tool.parameters.get_annotation(name))
        if exclusions:
            self._abridged[name] = value
            names = value if name == self.tool.parameters.kwargs_name else [name]
            self.exclusions_by_name |= dict.fromkeys(names, exclusions)
        return exclusions

    def is_injected(self, name: str) -> bool:
        """Return whether the framework or the application added this argument to those that the LLM sent."""
        return self.model_arguments is not None and name not in self.model_arguments

    def _store_values(self) -> None:
        parameters = self.tool.parameters
        for name, value in self.passed.items():
            if name == parameters.kwargs_name and isinstance(value, dict):
                self._store_kwargs(name, value)
            elif self.is_context(name, value):
                continue
            elif self.is_unlogged(name, value):
                self._add_unlogged(name, value)
            else:
                self._store(name, value)
        for name, default in parameters.stored_defaults.items():  # logged, since a deploy may change them
            if name not in self.passed:
                self.stored.defaults[name] = default

    def _store_kwargs(self, parameter: str, kwargs: dict[str, Any]) -> None:
        logged = {}
        for name, value in kwargs.items():
            if self.is_context(name, value):
                continue
            if self.is_unlogged(name, value):
                self._add_unlogged(name, value)
            else:
                logged[name] = value
        self._store(parameter, logged)

    def is_context(self, name: str, value: Any) -> bool:
        return name in self.tool.contexts or (type(value) not in JSON_SCALARS and is_context(value))

    def is_unlogged(self, name: str, value: Any) -> bool:
        return name in self.tool.unlogged or (type(value) not in JSON_SCALARS and is_secret(value))

    def _add_unlogged(self, name: str, value: Any) -> None:
        if isinstance(value, Iterator):
            as_json = self._describe_iterator(value)
        else:
            as_json = to_json_value(value.get_secret_value() if is_secret(value) else value)
        if as_json is not UNSET:  # an unserializable object, such as a connection, cannot be hashed
            self.unlogged[name] = [as_json, *map(to_json_value, iter_secrets(value))]
        else:
            self.has_opaque_values = True

    def _describe_iterator(self, iterator: Any) -> Any:
        """Return what 0.7 hashed of a file, cursor or generator, but leave its items for the tool.

        That release read them. For an async tool it did so twice, and hashed the empty rest.
        """
        if isinstance(iterator, io.IOBase) and (iterator.closed or not iterator.readable()):
            return UNSET
        if is_rewindable(iterator) and not inspect.iscoroutinefunction(self.tool.function):
            with suppress(OSError):  # a text file cannot tell its position while it is iterated
                position = iterator.tell()
                lines = to_json_value(iterator)
                iterator.seek(position)
                return lines
        return []

    def _store(self, name: str, value: Any) -> None:
        parameters = self.tool.parameters
        try:
            if type(value) not in JSON_SCALARS:
                read_lazy_fields(value)
            exclusions = self._find_exclusions(name, value)
            as_json, shape, type_tag = self._get_codec(name).serialize(value, exclusions=exclusions)
        except NoBodyError:
            if self.is_injected(name) and name in parameters.defaults:
                self.has_opaque_values = True
                return  # an optional dependency, such as a database handle
            raise NoBodyError(value, f"leave it out of the log with @fenced(unlogged={name!r})") from None
        self.stored.explicit[name] = as_json
        # A shape has the types that JSON loses, such as "Decimal". A type tag is a checksum of the value's types.
        if shape is not None:
            self.stored.shapes[name] = shape
        if type_tag:
            self.stored.type_tags[name] = type_tag

    def _collect_nested_secrets(self) -> None:
        """Pydantic stores nested secrets as asterisks, so calls that differ only in those would look equal."""
        for name, as_json in self.stored.explicit.items():
            if type(self.passed[name]) not in JSON_SCALARS and _PYDANTIC_MASK in str(as_json):
                self.has_nested_secrets = True
                if secrets := list(iter_secrets(self.passed[name])):
                    self.unlogged[name] = secrets


class _ModelInput:
    """Hashes the raw arguments that an LLM sent as 0.7 does, for its logged calls and its replicas.

    The LLM sends `{"item": "tea"}`, but the tool receives an `Order(item="tea", id=uuid4())`, whose id differs on
    a retry. The *normalized* digest ignores arguments that equal their defaults, and reads 20.0 as 20. The *verbatim*
    digest ignores nothing, so it still matches after a deploy has changed the defaults.
    """

    def __init__(
        self, raw_arguments: Mapping[str, Any], serializer: _ArgumentSerializer, hash_secret: Callable[[str], str]
    ) -> None:
        self._raw_arguments = raw_arguments
        self._serializer = serializer
        self._hash_secret = hash_secret

    def to_json(self) -> dict[str, Any]:
        """Return the input without the arguments that are unlogged, contain a secret, or are unserializable."""
        logged = {name: value for name, value in self._raw_arguments.items() if name not in self._serializer.unlogged}
        return {name: as_json for name, value in logged.items() if (as_json := to_json_value(value)) is not UNSET}

    def add_digests_to(self, stored: StoredArguments) -> None:
        """Add each digest only if the input differs from the tool's arguments, which are logged anyway."""
        as_json = self.to_json()
        normalized = fingerprint_arguments(self._serializer.tool, StoredArguments(explicit=as_json))
        if normalized != fingerprint_arguments(self._serializer.tool, stored):
            stored.digests[NORMALIZED_INPUT_KEY] = self._hash(normalized)
        if as_json != stored.explicit:
            stored.verbatim_input_digest = self.compute_verbatim_digest()

    def compute_verbatim_digest(self) -> str:
        return self._hash(_SORTED_ENCODER.encode(self.to_json()))[:16]

    def _hash(self, text: str) -> str:
        if self._serializer.has_secrets:
            return self._hash_secret(text)  # resists guessing a secret
        return sha256(text.encode()).hexdigest()[:32]


def to_json_value(value: Any) -> Any:
    """Return the value as JSON, or UNSET if it is not serializable."""
    try:
        return value if type(value) in JSON_SCALARS else json.loads(as_bytes([value]))[0]
    except NoBodyError:
        return UNSET


def fingerprint_arguments(tool: FencedTool, stored: StoredArguments) -> str:
    """Return a canonical string for the arguments, the same whether defaults were passed or omitted."""
    defaults = tool.defaults
    significant = {
        name: as_json
        for name, as_json in stored.explicit.items()
        if name not in defaults or to_json_value(defaults[name]) != as_json
    }
    # Add the digests of secrets and of a method's `self`, but not that of the LLM's raw input.
    significant |= {name: digest for name, digest in stored.digests.items() if name != NORMALIZED_INPUT_KEY}
    # Objects of two classes may have the same JSON, so include the type metadata that names classes.
    class_metadata = {name: shape for name, shape in stored.shapes.items() if get_snapshot(shape)}
    if class_metadata:
        significant[TYPES_KEY] = class_metadata
    text = _SORTED_ENCODER.encode(significant)
    if ".0" in text:
        return _SORTED_ENCODER.encode(json.loads(text, parse_float=_parse_number))
    return text


def _parse_number(text: str) -> float:
    """Parse 20.0 as 20, so that both have the same fingerprint."""
    number = float(text)
    return int(number) if number.is_integer() else number


def fingerprint_target(tool: FencedTool, arguments: bytes) -> bytes:
    """Fingerprint what a logged call acted on. If two calls share it, undoing one may remove the other's effect.

    A `book()` from when `seat` defaulted to 12 must equal today's `book(seat=12)`, so old defaults count as passed.
    """
    return _fingerprint_with_defaults(tool, StoredArguments.parse(arguments)).encode()


def _fingerprint_with_defaults(tool: FencedTool, stored: StoredArguments) -> str:
    for name, old_default in stored.defaults.items():
        # None means that the default could not be logged.
        if old_default is not None and old_default != tool.parameters.stored_defaults.get(name, old_default):
            stored.explicit[name] = old_default.as_json
    return fingerprint_arguments(tool, stored)

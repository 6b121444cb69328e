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
from epochfence.agents.values.classes import JSON_SCALARS, is_secret
from epochfence.agents.values.codec import StoredValue
from epochfence.agents.values.context_parameters import is_context
from epochfence.agents.values.redaction import MIN_SECRET_LENGTH, iter_secrets, redact_secrets
from epochfence.agents.values.request_parts import RequestParts
from epochfence.agents.values.serialization import pack_value
from epochfence.agents.values.shapes import get_snapshot
from epochfence.agents.values.stored_arguments import (
    INSTANCE_KEY,
    NORMALIZED_INPUT_KEY,
    REQUEST_ONLY_FORMAT,
    SECRETS_DIGEST_KEY,
    TYPES_KEY,
    StoredArguments,
)
from epochfence.agents.values.undo_arguments import FlattenedArguments
from epochfence.agents.values.whole_values import is_rewindable, read_lazy_fields
from epochfence.calls.equality import DigestKey, RequestHasher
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
        self._copies: dict[tuple[str, tuple[DigestKey, ...]], CallArguments] = {}

        self.values = self._build_callback_arguments()
        self._serializer = _ArgumentSerializer(tool, arguments, model_arguments)
        self.serialized = self._serializer.stored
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
        self.body = as_bytes(canonical_json(to_log.to_json()))

    def as_logged_by(self, name: str, scheme: str) -> "CallArguments":
        """Return the arguments as a call with that tool name and digest scheme logs them. Both affect the digests."""
        keys = self._digest_keys
        if self._has_keyed_secrets and scheme not in (keys[0].id, PLAIN):
            keys = tuple(key for key in keys if key.id == scheme)
        if (name, keys) == (self.name_in_log, self._digest_keys):
            return self
        if (name, keys) not in self._copies:
            self._copies[name, keys] = CallArguments(
                self.tool,
                self.passed,
                name,
                instance=self.instance,
                identity_ignores_self=self._identity_ignores_self,
                model_arguments=self.model_arguments,
                sent=self.sent,
                conversation=self.conversation,
                digest_keys=keys,
            )
        return self._copies[name, keys]

    @cached_property
    def request_parts(self) -> RequestParts:
        serializer = self._serializer
        passed = self.tool.parameters.flatten(self.passed)
        received = {name: value for name, value in passed.items() if not serializer.is_context(name, value)}
        unlogged = {name for name, value in received.items() if serializer.is_unlogged(name, value)}
        return RequestParts(self.tool, received, unlogged, self.sent)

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
        current = self.hasher.hash_in(logged.scheme) if logged.scheme else NO_REQUEST
        if current is None or current.hidden != logged.hidden:
            return False
        return self.compute_target_in(logged.scheme) == fingerprint_target(self.tool, logged_arguments)

    def _is_whole_in_log(self) -> bool:
        """Whether `serialized` is the whole request, as for `book(seat=12)`, so that it needs no further digests.

        The call then has the same bytes as on 0.7, whose replicas take over only a call with the same bytes.
        """
        stored, serializer = self.serialized, self._serializer
        if self.has_validated_input or stored.verbatim_input_digest:
            return False  # validation, the framework or the application has changed or added something
        if not (stored.type_tags or stored.shapes or serializer.unlogged or self.tool.unlogged):
            return True  # plain JSON
        has_added_unlogged = self.request_parts.added_hidden or self.request_parts.added_opaque_names
        if self._has_keyed_secrets or (has_added_unlogged and self.tool.key is not None):
            return False
        # The digest of the secrets is exact for texts and numbers that are parameters of their own.
        exact_names = {name for name in serializer.unlogged if self._is_hidden_scalar(name)}
        omitted_names = self.tool.unlogged - self.tool.parameters.flatten(self.passed).keys()
        return not omitted_names and self.request_parts.names_with_hidden_fields <= exact_names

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
        for name, as_json in self.serialized.explicit.items():
            value = self.passed[name]
            is_kwargs = name == parameters.kwargs_name
            with suppress(NoBodyError):
                logged_part = {key: value[key] for key in as_json} if is_kwargs else value
                current_json, _ = pack_value(logged_part)
                if current_json == as_json:
                    continue
            stored = StoredValue(deepcopy(as_json), self.serialized.shapes.get(name))
            rebuilt = parameters.codecs.get(name, parameters.untyped_codec).deserialize_checked(stored)
            originals[name] = value | rebuilt if is_kwargs else rebuilt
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


class _ArgumentSerializer:
    """Sorts `passed` into `stored` and `unlogged` on construction, and converts both to JSON."""

    def __init__(self, tool: FencedTool, passed: dict[str, Any], model_arguments: Mapping[str, Any] | None) -> None:
        self.tool = tool
        self.passed = passed
        self.model_arguments = model_arguments
        self.stored = StoredArguments(signature=tool.parameters.digest)
        self.unlogged: dict[str, list[Any]] = {}  # what to hash of each argument that is unlogged or contains a secret
        self.has_nested_secrets = False
        self._store_values()
        self._collect_nested_secrets()

    @property
    def has_secrets(self) -> bool:
        return bool(self.unlogged) or _PYDANTIC_MASK in str(self.stored.explicit)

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
            as_json, shape, type_tag = parameters.codecs.get(name, parameters.untyped_codec).serialize(value)
        except NoBodyError:
            if self.is_injected(name) and name in parameters.defaults:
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
    stored = StoredArguments.parse(arguments)
    for name, old_default in stored.defaults.items():
        # None means that the default could not be logged.
        if old_default is not None and old_default != tool.parameters.stored_defaults.get(name, old_default):
            stored.explicit[name] = old_default.as_json
    return fingerprint_arguments(tool, stored).encode()

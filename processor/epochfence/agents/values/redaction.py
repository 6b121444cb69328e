"""Find the secrets in a tool's arguments, and mask them in text."""

from collections.abc import Iterable, Iterator, Mapping
from decimal import Decimal
from typing import Any
from uuid import UUID

from epochfence.agents.values.classes import get_field_values, is_secret
from epochfence.agents.values.context_parameters import is_context

MIN_SECRET_LENGTH = 4  # shorter strings occur in ordinary text by chance
_USER_CONTEXT_ATTRIBUTES = ("deps", "context", "config", "state")


def iter_secrets(value: Any, ancestor_ids: tuple[int, ...] = (), *, in_sets: bool = False) -> Iterator[Any]:
    """Yield the plaintext of every Pydantic secret nested in a value. `ancestor_ids` guards against cycles.

    Masking needs `in_sets`. Digests must not use it: that would change the ids of calls that are already logged.
    """
    if id(value) in ancestor_ids:
        return
    if is_secret(value):
        yield value.get_secret_value()
    elif (fields := value if isinstance(value, dict) else get_field_values(value)) is not None:
        for name in sorted(fields, key=str):
            yield from iter_secrets(fields[name], (*ancestor_ids, id(value)), in_sets=in_sets)
    elif isinstance(value, list | tuple) or (in_sets and isinstance(value, set | frozenset)):
        for item in value:
            yield from iter_secrets(item, (*ancestor_ids, id(value)), in_sets=in_sets)


def redact_secrets(text: str, known_secrets: Iterable[Any], arguments: Iterable[Any]) -> str:
    """Mask verbatim occurrences of `known_secrets`, and of the Pydantic secrets nested in `arguments`."""
    # A framework's context object references the entire agent run, so search only its user-supplied attributes.
    searched = [
        [getattr(value, name, None) for name in _USER_CONTEXT_ATTRIBUTES] if is_context(value) else value
        for value in arguments
    ]
    secrets = [*known_secrets, *iter_secrets(searched, in_sets=True)]
    for secret in sorted(_iter_strings(secrets), key=len, reverse=True):
        if len(secret) >= MIN_SECRET_LENGTH:
            text = text.replace(secret, "***")
    return text


def _iter_strings(value: Any) -> Iterator[str]:
    """Yield every string, bytes value and number nested in a value, as a string."""
    fields = value if isinstance(value, Mapping) else get_field_values(value)
    if fields is not None:
        value = list(fields.values())
    if isinstance(value, list | tuple | set | frozenset):
        for item in value:
            yield from _iter_strings(item)
    elif isinstance(value, bytes):
        yield value.decode(errors="replace")
    elif isinstance(value, str | int | float | Decimal | UUID) and not isinstance(value, bool):
        yield str(value)

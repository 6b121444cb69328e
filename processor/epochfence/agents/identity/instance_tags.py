"""Identify the instance that a fenced method is called on.

`alice.charge(5)` and `bob.charge(5)` are different calls, so the log stores a *tag* for `self` that is stable across
processes: "id Account 7" if the instance has an id, otherwise "Account <digest of its attributes>".
"""

import json
import re
from contextlib import suppress
from hashlib import sha256
from typing import Any
from uuid import UUID

from epochfence.agents.values.classes import is_secret

ID_ATTRIBUTES = ("pk", "id", "uuid")
_ID_PREFIX = "id "
_PRIVATE = re.compile(r"^_|password|secret|token|key", re.IGNORECASE)
_IDENTIFIER_NAME = re.compile(r"(^|_)(id|no|nr|number|index|code|account|tenant)$", re.IGNORECASE)


def make_instance_tag(instance: Any) -> str:
    class_name = type(instance).__qualname__
    for name in ID_ATTRIBUTES:
        with suppress(Exception):  # a property may raise anything
            value = getattr(instance, name)
            if isinstance(value, str | int | UUID):
                return f"{_ID_PREFIX}{class_name} {value}"[:200]
    attributes = json.dumps(get_identifying_attributes(instance), sort_keys=True)
    return f"{class_name} {sha256(attributes.encode()).hexdigest()[:16]}"


def is_attribute_digest(tag: str | None) -> bool:
    """Return whether the tag is a digest. Attributes can change, so different digests may be the same instance."""
    return tag is not None and not tag.startswith(_ID_PREFIX)


def parse_instance_id(tag: str | None) -> str | None:
    if tag is None or is_attribute_digest(tag):
        return None
    return tag.removeprefix(_ID_PREFIX).partition(" ")[2]


def get_identifying_attributes(instance: Any) -> dict[str, str]:
    """Return the public string attributes and id-like integers. Other numbers, such as balances, change too often."""
    attributes = {}
    for name in _list_attribute_names(instance):
        if _PRIVATE.search(name):
            continue
        value = getattr(instance, name, None)
        if isinstance(value, str | UUID) or (isinstance(value, int) and _IDENTIFIER_NAME.search(name)):
            attributes[name] = str(value)
    return attributes


def has_ignored_attributes(instance: Any) -> bool:
    """Whether a private or secret attribute, which the tag ignores, could tell this instance from another."""
    private_fields = getattr(instance, "__pydantic_private__", None) or ()
    for name in (*_list_attribute_names(instance), *private_fields):
        value = getattr(instance, name, None)
        if is_secret(value) or (_PRIVATE.search(name) and type(value) in (str, bytes, int, UUID)):
            return True
    return False


def _list_attribute_names(instance: Any) -> tuple[str, ...]:
    return (*getattr(instance, "__dict__", ()), *getattr(type(instance), "__slots__", ()))

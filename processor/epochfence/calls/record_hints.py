"""Hints for a wrong attribute on a record that a `Fence` returns."""

import inspect
from functools import cache

from epochfence.system.usage_hints import Class, explain_attributes


def explain_fields(cls: Class) -> Class:
    """List a record's fields and properties in a note on its AttributeErrors. Not for compiled classes."""

    @cache  # `hasattr` gets here too
    def describe() -> str:
        properties = [name for name, member in vars(cls).items() if isinstance(member, property)]
        names = [*inspect.signature(cls).parameters, *properties]
        return f"{cls.__name__} has these attributes: {', '.join(names)}."

    return explain_attributes(describe)(cls)

"""Vary a tool's arguments for an undo trial (`mcp probe`)."""

import secrets
from collections.abc import Iterator
from typing import Any

from epochfence.mcp_proxy.transport.tool_hints import CONTENT_PARAMETERS

Arguments = dict[str, Any]


def vary_content(arguments: Arguments) -> Arguments:
    """Extend non-JSON content arguments with characters that some servers escape in their responses."""
    varied = dict(arguments)
    for name, value in arguments.items():
        if name in CONTENT_PARAMETERS and isinstance(value, str) and value[:1] not in "{[":
            varied[name] = f'{value}\n"é" \\ 2'
    return varied


def iter_string_variants(value: Any) -> Iterator[Any]:
    """Yield copies of a JSON value, each with a random suffix on one string. Lists keep only their first item."""
    if isinstance(value, str):
        yield f"{value}probe{secrets.token_hex(3)}"
    elif isinstance(value, list) and value:
        for variant in iter_string_variants(value[0]):
            yield [variant]
    elif isinstance(value, dict):
        for name, child in value.items():
            for variant in iter_string_variants(child):
                yield value | {name: variant}

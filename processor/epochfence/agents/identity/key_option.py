"""Parse and validate `@fenced(key=...)`, the business key that deduplicates a tool's calls.

The option is a parameter name, a tuple of names, or a function that takes the dict of all arguments.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from epochfence.agents.tool_options import ArgumentsCallback, FencedTool
from epochfence.errors import UsageError
from epochfence.text.names import suggest_name

KeyOption = str | tuple[str, ...] | ArgumentsCallback


@dataclass(frozen=True)
class NamedKey:
    """The key function for `key="order"` or `key=("order", "item")`."""

    names: tuple[str, ...]
    is_tuple: bool

    def __call__(self, arguments: dict[str, Any]) -> Any:
        values = tuple(arguments[name] for name in self.names)
        return values if self.is_tuple else values[0]


def to_key_function(option: KeyOption | None) -> ArgumentsCallback | None:
    if option is None or callable(option):
        return option
    names: tuple[Any, ...] = option if isinstance(option, tuple) else (option,)
    if not names or not all(isinstance(name, str) and name for name in names):
        raise UsageError(
            f"key is {option!r:.60}: it must be a parameter's name, a tuple of names, or a function. "
            'Write key="PARAMETER", or key=("FIRST", "SECOND")'
        )
    return NamedKey(names, is_tuple=isinstance(option, tuple))


def validate_key_option(tool: FencedTool) -> None:
    """Raise UsageError if `key` names an unknown parameter."""
    if isinstance(tool.key, NamedKey):
        for name in tool.key.names:
            if not tool.parameters.accepts(name):
                hint = suggest_parameters(tool, "key", tool.key.names, name)
                raise UsageError(f"key names {name!r}, but {tool.name} has no such parameter. {hint}")


def suggest_parameters(tool: FencedTool, option: str, names: Sequence[str], unknown: str) -> str:
    """Suggest a fix for `unknown`, one of an option's `names`. It may be a typo, or several names in one string."""
    parts = re.findall(r"\w+", " ".join(names))
    if len(parts) > len(names) and all(map(tool.parameters.accepts, parts)):
        return f"For several parameters, write a tuple: {option}={tuple(dict.fromkeys(parts))}"
    return suggest_name(unknown, tool.signature.parameters)

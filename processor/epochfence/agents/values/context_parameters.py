"""Recognises the parameters that a framework fills itself. They never reach the log. No framework is imported here."""

from collections.abc import Iterable
from typing import Any, get_args, get_origin

_CONTEXTS = {
    "agents": {"RunContextWrapper"},
    "fastmcp": {"Context", "UserSession"},
    "google": {"ReadonlyContext", "ToolContext"},
    "langchain_core": {"BaseCallbackManager", "BaseRunManager", "InjectedToolArg", "RunnableConfig"},
    "langgraph": {"BaseStore", "Runtime", "ToolRuntime"},
    "mcp": {"Context", "Resolve"},
    "pydantic_ai": {"RunContext"},
    "uncalled_for": {"Dependency"},
}
"""Top package -> names of its classes."""


def _is_of_a_framework(kinds: Iterable[type]) -> bool:
    return any(kind.__name__ in _CONTEXTS.get(kind.__module__.partition(".")[0], ()) for kind in kinds)


def is_context(value: object) -> bool:
    """Whether a value, or the default of a parameter, is a framework's."""
    return _is_of_a_framework(type(value).__mro__)


def declares_context(annotation: Any) -> bool:
    """Whether an annotation names a framework's context, also within `Annotated` or a union."""
    kind = get_origin(annotation) or annotation
    if _is_of_a_framework(kind.__mro__ if isinstance(kind, type) else type(kind).__mro__):
        return True
    return any(map(declares_context, get_args(annotation)))

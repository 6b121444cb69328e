"""Recognize parameters that an agent framework injects, such as `RunContext`. They are never logged.

Classes are matched by name, so that no framework has to be imported.
"""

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


def _is_of_a_framework(kinds: Iterable[type]) -> bool:
    return any(kind.__name__ in _CONTEXTS.get(kind.__module__.partition(".")[0], ()) for kind in kinds)


def is_context(value: object) -> bool:
    """Return whether an argument or parameter default is a framework's context object."""
    return _is_of_a_framework(type(value).__mro__)


def declares_context(annotation: Any) -> bool:
    """Return whether an annotation names a context class, including inside `Annotated` or a union."""
    kind = get_origin(annotation) or annotation
    if _is_of_a_framework(kind.__mro__ if isinstance(kind, type) else type(kind).__mro__):
        return True
    return any(map(declares_context, get_args(annotation)))

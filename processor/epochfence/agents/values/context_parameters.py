"""Recognize parameters that an agent framework injects, such as `RunContext`. They are never logged.

Classes are matched by name, so that no framework has to be imported.
"""

from collections.abc import Iterable
from typing import Any, get_args, get_origin

_CONTEXT_CLASSES_BY_PACKAGE = {
    "agents": {"RunContextWrapper"},
    "fastmcp": {"Context", "UserSession"},
    "google": {"ReadonlyContext", "ToolContext"},
    "langchain_core": {"BaseCallbackManager", "BaseRunManager", "InjectedToolArg", "RunnableConfig"},
    "langgraph": {"BaseStore", "Runtime", "ToolRuntime"},
    "mcp": {"Context", "Resolve"},
    "pydantic_ai": {"RunContext"},
    "uncalled_for": {"Dependency"},
}


def _has_context_class(classes: Iterable[type]) -> bool:
    return any(cls.__name__ in _CONTEXT_CLASSES_BY_PACKAGE.get(cls.__module__.partition(".")[0], ()) for cls in classes)


def is_context(value: object) -> bool:
    """Return whether an argument or parameter default is a framework's context object."""
    return _has_context_class(type(value).__mro__)


def declares_context(annotation: Any) -> bool:
    """Return whether an annotation names a context class, including inside `Annotated` or a union."""
    cls = get_origin(annotation) or annotation
    if _has_context_class(cls.__mro__ if isinstance(cls, type) else type(cls).__mro__):
        return True
    return any(map(declares_context, get_args(annotation)))

"""Inspect user code's signatures and annotations consistently across Python versions.

Since Python 3.14, an unquoted annotation may name a type that is defined later or imported only for type checking, and
reading it raises NameError by default. These helpers return a forward reference instead.
"""

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any, TypeVar

if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations

Wrapper = TypeVar("Wrapper", bound=Callable[..., Any])


def get_signature(function: Callable[..., Any]) -> inspect.Signature:
    if sys.version_info >= (3, 14):
        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)


def get_raw_annotations(owner: Callable[..., Any]) -> dict[str, Any]:
    """Return the annotations of a function or class, without evaluating string annotations."""
    if sys.version_info >= (3, 14):
        return get_annotations(owner, format=Format.FORWARDREF)
    return dict(getattr(owner, "__annotations__", {}))


def wraps(function: Callable[..., Any]) -> Callable[[Wrapper], Wrapper]:
    """Like `functools.wraps`, but preserve a manually assigned `__annotations__`, which it loses on Python 3.14+."""

    def update(wrapper: Wrapper) -> Wrapper:
        functools.update_wrapper(wrapper, function)
        if sys.version_info >= (3, 14):
            wrapper.__annotate__ = lambda annotation_format: get_annotations(function, format=annotation_format)
        return wrapper

    return update

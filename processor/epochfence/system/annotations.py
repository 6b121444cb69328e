"""Reads the signatures and annotations of a user's code in the same way on each Python.

Since Python 3.14 an annotation without quotes may name a type that is defined later, or imported only for type
checkers. By default, reading it raises NameError. Here it becomes a forward reference, like an annotation in quotes.
"""

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any, TypeVar

if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations

Wrapper = TypeVar("Wrapper", bound=Callable[..., Any])


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Like `inspect.signature`."""
    if sys.version_info >= (3, 14):
        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)


def written_annotations(owner: Callable[..., Any]) -> dict[str, Any]:
    """The annotations of a function or class. Those in quotes stay strings."""
    if sys.version_info >= (3, 14):
        return get_annotations(owner, format=Format.FORWARDREF)
    return dict(getattr(owner, "__annotations__", {}))


def wraps(function: Callable[..., Any]) -> Callable[[Wrapper], Wrapper]:
    """Like `functools.wraps`, which since Python 3.14 loses annotations that were assigned to `__annotations__`."""

    def update(wrapper: Wrapper) -> Wrapper:
        functools.update_wrapper(wrapper, function)
        if sys.version_info >= (3, 14):
            wrapper.__annotate__ = lambda wanted: get_annotations(function, format=wanted)
        return wrapper

    return update

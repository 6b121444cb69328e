"""A `no_effect` error in the log. A repeated call raises it again, with its class and its fields."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from epochfence.agents.values.serialization import Shape, needs_annotation, packed, unpacked
from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.clients.tool_errors.classification import is_refusal
from epochfence.clients.tool_errors.declaration import ErrorTest, is_users_class
from epochfence.clients.tool_errors.messages import is_withheld, message_of, reason_of
from epochfence.text.secret_masking import without_credentials

_OF_OS_ERROR = ("errno", "strerror", "filename")
_LARGEST_PART_BYTES = 16_384
"""A refusal that is too large for the log would leave its call in doubt, so larger parts are left out."""


def stored_error(error: BaseException, declared: tuple[ErrorTest, ...], *, has_messages: bool = True) -> dict[str, Any]:
    """Convert an exception to JSON. `has_messages` is the setting `error_messages`, for a library's text."""
    kind = type(error)
    base = next((test for test in declared if isinstance(test, type) and isinstance(error, test)), kind)
    names = {"error": base.__name__, "class": kind.__qualname__, "module": kind.__module__}
    is_of_library = _is_librarys_refusal(error)
    if is_withheld(error) or (is_of_library and not has_messages):
        return names | {"message": "", "args": []}

    message = text_for_model(error)
    args, shape = _storable(list(error.args)) or ([message], None)
    attributes = vars(error) | {name: getattr(error, name) for name in _OF_OS_ERROR if isinstance(error, OSError)}
    parts = {name: _storable(value) for name, value in attributes.items() if not name.startswith("__")}
    fields = {name: part for name, part in parts.items() if part is not None and not needs_annotation(part[1])}
    if is_of_library:
        args = _without_credentials(args)
        fields = _without_credentials(fields)
    return names | {"message": message, "args": args, "shape": shape, "fields": fields}


def text_for_model(error: BaseException) -> str:
    """The author's own message as it is, or the reason in a library's error."""
    if _is_librarys_refusal(error):
        return reason_of(error)
    return message_of(error)[:_LARGEST_PART_BYTES]


def _is_librarys_refusal(error: BaseException) -> bool:
    return not is_users_class(type(error)) and is_refusal(error)


def _without_credentials(form: Any) -> Any:
    if isinstance(form, dict):
        return {name: _without_credentials(item) for name, item in form.items()}
    if isinstance(form, list | tuple):
        return [_without_credentials(item) for item in form]
    return without_credentials(form) if isinstance(form, str) else form


def _storable(value: Any) -> tuple[Any, Shape] | None:
    if isinstance(value, Iterator):  # such as the body of urllib's error, which the caller still wants to read
        return None
    with suppress(NoBodyError, RecursionError):
        pair = packed(value)
        if len(as_bytes(list(pair))) <= _LARGEST_PART_BYTES:
            return pair
    return None


def rebuilt_error(stored: dict[str, Any], declared: tuple[ErrorTest, ...]) -> BaseException | None:
    """The exception that a function has raised earlier. None if today's code does not declare or know its class."""
    for kind in _classes_for(stored, declared):
        with suppress(Exception):  # the class needs an object that the log does not have
            return _instance_of(kind, stored)
    return None


def _classes_for(stored: dict[str, Any], declared: tuple[ErrorTest, ...]) -> Iterator[type[BaseException]]:
    """The classes that the error may get, the best first. Nothing is imported for a name in the log."""
    for test in declared:
        if not isinstance(test, type):
            name = (stored.get("module"), stored.get("class"))
            yield from (kind for kind in _subclasses(Exception) if (kind.__module__, kind.__qualname__) == name)
        elif test.__name__ == stored.get("error"):
            yield from (kind for kind in _subclasses(test) if kind.__qualname__ == stored.get("class"))
            yield test


def _instance_of(kind: type[BaseException], stored: dict[str, Any]) -> BaseException:
    args = unpacked(stored["args"], stored.get("shape"))
    error = kind.__new__(kind, *args)
    error.args = tuple(args)
    for name, (form, shape) in stored.get("fields", {}).items():
        if form is not None or name not in _OF_OS_ERROR:
            with suppress(AttributeError):
                setattr(error, name, unpacked(form, shape))
    if not is_users_class(kind):
        str(error)  # raises if a needed field is missing
    return error


def _subclasses(kind: type[BaseException]) -> Iterator[type[BaseException]]:
    yield kind
    for below in kind.__subclasses__():
        yield from _subclasses(below)

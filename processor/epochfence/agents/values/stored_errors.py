"""Serialize a tool's `no_effect` exception, so that a retry of the call can raise it again.

`no_effect` declares the exceptions that prove a call did nothing. The restored exception has the same class, attributes
and HTTP status. Since exceptions can echo secrets, what is logged depends on the call's unlogged arguments:

| unlogged arguments | exception from the tool's author | exception from a backend library |
|---|---|---|
| none | everything | everything but credentials |
| a client object | everything but credentials and the client's strings | numbers and error codes |
| a data value | the class | the class and the status |

Older releases read `args` and `fields`, and ignore `bases`, `objects` and `response`.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import Any

from epochfence.agents.values.error_masking import KeptText, Mask, attributes_of, fragments_in
from epochfence.agents.values.serialization import Shape, needs_annotation, packed, unpacked
from epochfence.agents.values.stored_responses import StoredMapping, restore_response, stored_response
from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.clients.tool_errors.authorship import is_authors_class, is_raised_by_author
from epochfence.clients.tool_errors.classification import classify
from epochfence.clients.tool_errors.declaration import ErrorTest
from epochfence.clients.tool_errors.messages import is_withheld, may_repeat_unlogged_value, message_of, reason_of
from epochfence.clients.tool_errors.responses import http_response_of
from epochfence.clients.tool_errors.table import ErrorKind, class_names, package_of
from epochfence.text.secret_masking import without_credentials

_OF_OS_ERROR = ("errno", "strerror", "filename")
_LARGEST_PART_BYTES = 16_384
"""Larger fields are dropped. If the log rejected the error as oversized, the call's outcome would be unknown."""


def stored_error(
    error: BaseException, declared: tuple[ErrorTest, ...], *, has_messages: bool = True, clients: Iterable[Any] = ()
) -> dict[str, Any]:
    """Convert an exception to JSON.

    `declared` is the tool's `no_effect` option. `logs_messages` is the `error_messages` setting, which applies to
    library messages. `clients` are the unlogged arguments.
    """
    base = next((test for test in declared if isinstance(test, type) and isinstance(error, test)), type(error))
    stored = {"error": base.__name__, **_names_of(error), "message": "", "args": []}
    is_of_backend = _is_of_backend(error)
    if may_repeat_unlogged_value(error) or (is_of_backend and not has_messages):
        return stored | _status_alone(error)

    response = http_response_of(error)
    mask = Mask(headers=None if response is None else response.headers)
    if is_withheld(error):
        mask = replace(mask, fragments=fragments_in(clients), keeps=_kept_beside_client(error))
    else:
        stored["message"] = text_for_model(error)
    stored |= _plain_parts(error, mask if is_of_backend or is_withheld(error) else None)
    return stored | _other_parts(error, mask, has_messages=has_messages)


def text_for_model(error: BaseException) -> str:
    """Return the tool author's own message, or the reason extracted from a library's exception."""
    message = message_of(error)[:_LARGEST_PART_BYTES]
    if not _is_of_backend(error):
        return message
    if error.__cause__ is None or not is_raised_by_author(error):
        return reason_of(error)
    if classify(error).has_reason:
        return f"{without_credentials(message)} ({reason_of(error.__cause__)})"
    return without_credentials(message)


def refusal_text(error: BaseException | None) -> str:
    """Return the backend's reason for refusing a request, or "" if the error is not a refusal."""
    return text_for_model(error) if error is not None and classify(error).has_reason else ""


def _is_of_backend(error: BaseException) -> bool:
    """Return whether this is a library's exception class that describes a failed request."""
    kind, response = classify(error)
    tells_of_request = response is not None or kind is not ErrorKind.UNKNOWN
    return tells_of_request and not is_authors_class(type(error))


def _kept_beside_client(error: BaseException) -> KeptText:
    """Choose how much text to log when the call has an unlogged client.

    Fields set by the tool's author are trusted. A backend may echo anything, so only its codes are logged. Built-in
    exceptions have just a free-form message, which is reduced to ordinary words.
    """
    if is_authors_class(type(error)):
        return "all"
    if not is_raised_by_author(error) or http_response_of(error) is not None:
        return "codes"
    return "words" if package_of(type(error)) == "builtins" else "all"


def _names_of(error: BaseException) -> dict[str, Any]:
    """Record the class and its bases. botocore creates classes lazily, so another process may have only the bases."""
    kind = type(error)
    names: dict[str, Any] = {"class": kind.__qualname__, "module": kind.__module__}
    bases = [[base.__module__, base.__qualname__] for base in kind.__mro__[1:] if package_of(base) == package_of(kind)]
    if bases and _is_of_backend(error):
        names["bases"] = bases
    return names


def _fields_of(error: BaseException) -> dict[str, Any]:
    of_os_error = {name: getattr(error, name) for name in _OF_OS_ERROR if isinstance(error, OSError)}
    return {name: value for name, value in (attributes_of(error) | of_os_error).items() if not name.startswith("__")}


def _status_alone(error: BaseException) -> dict[str, Any]:
    response = stored_response(error, None)
    if response is None:
        return {}
    status = response["status"]
    names = [name for name, value in _fields_of(error).items() if isinstance(value, int) and value == status]
    return {"response": response, "fields": dict.fromkeys(names, (status, None))}


def _plain_parts(error: BaseException, mask: Mask | None) -> dict[str, Any]:
    """Serialize `args` and the attributes that can be restored without a custom class."""
    args, shape = _storable(list(error.args), mask) or _storable([text_for_model(error)], mask) or ([], None)
    parts = {name: _storable(value, mask, name) for name, value in _fields_of(error).items()}
    fields = {name: part for name, part in parts.items() if part is not None and not needs_annotation(part[1])}
    return {"args": args, "shape": shape, "fields": fields}


def _other_parts(error: BaseException, mask: Mask, *, has_messages: bool) -> dict[str, Any]:
    """Serialize the response, and attributes that hold an enum, a model, a Stripe object or another exception."""
    objects: dict[str, Any] = {}
    for name, value in _fields_of(error).items():
        if isinstance(value, BaseException):
            if has_messages:
                inner_mask = replace(mask, keeps="codes" if is_withheld(error) else "all")
                inner = _names_of(value) | _plain_parts(value, inner_mask)
                objects[name] = {"error": inner | {"response": stored_response(value, inner_mask)}}
        elif "stripe.StripeObject" in class_names(value):
            if record := _storable(value.to_dict(), mask):
                objects[name] = {"record": record[0]}
        elif (plain := _storable(value, None)) and needs_annotation(plain[1]):
            exact = _storable(value, mask, name, exact=True)
            if exact is not None and not needs_annotation(exact[1]):
                objects[name] = {"value": exact}
    parts = {"objects": objects, "response": stored_response(error, mask if has_messages else None)}
    return {name: part for name, part in parts.items() if part}


def _storable(value: Any, mask: Mask | None, name: str = "", *, exact: bool = False) -> tuple[Any, Shape] | None:
    # Do not consume a stream that the caller may still read, such as the body of a urllib error.
    if isinstance(value, Iterator):
        return None
    with suppress(NoBodyError, RecursionError):
        form, shape = packed(value if mask is None else mask.apply(value, name), exact=exact)
        if mask is not None and (exact or needs_annotation(shape)):
            # Strings inside custom objects can be masked only after packing.
            form = mask.apply(form, name)
        if len(as_bytes([form, shape])) <= _LARGEST_PART_BYTES:
            return form, shape
    return None


# ---- deserialization -------------------------------------------------------------------------------------------------


def rebuilt_error(stored: dict[str, Any], declared: tuple[ErrorTest, ...]) -> BaseException | None:
    """Restore a logged exception. Return None if its class is no longer declared or loaded."""
    for kind in _classes_for(stored, declared):
        with suppress(Exception):  # the class needs an object that the log does not have
            error = _instance_of(kind, stored)
            if is_authors_class(kind) or _is_printable(error):
                return error
            return _instance_of(_stand_in_for(kind), stored)
    return None


def _classes_for(stored: dict[str, Any], declared: tuple[ErrorTest, ...]) -> Iterator[type[BaseException]]:
    """Yield the classes to try, best match first. Names from the log are never imported."""
    bases = [test for test in declared if isinstance(test, type) and test.__name__ == stored.get("error")]
    subclasses = dict.fromkeys(kind for base in bases for kind in _subclasses(base))
    namesakes = [kind for kind in subclasses if kind.__qualname__ == stored.get("class")]
    has_predicate = not all(isinstance(test, type) for test in declared)
    yield from _merged([kind for kind in namesakes if kind.__module__ == stored.get("module")])
    if has_predicate:
        yield from _find_loaded([stored.get("module"), stored.get("class")])
    # Match by name alone if a deploy moved the class and the name is unambiguous, or if an old record has no module.
    if "module" not in stored or len({kind.__module__ for kind in namesakes}) == 1:
        yield from _merged(namesakes)
    yield from bases
    if has_predicate:
        yield from _loaded_classes(stored)


def _loaded_classes(stored: dict[str, Any]) -> Iterator[type[BaseException]]:
    for name in ([stored.get("module"), stored.get("class")], *stored.get("bases", ())):
        yield from _find_loaded(name)


def _find_loaded(name: list[Any]) -> list[type[BaseException]]:
    return _merged([kind for kind in _subclasses(Exception) if [kind.__module__, kind.__qualname__] == name])


def _merged(namesakes: list[type[BaseException]]) -> list[type[BaseException]]:
    """Combine botocore's per-session, per-service classes into one subclass, so that `except` matches any of them."""
    if len(namesakes) > 1 and all(kind.__module__ == "botocore.errorfactory" for kind in namesakes):
        return [_stand_in_for(*namesakes)]
    return namesakes


class _StandIn:
    """Overrides a library's `__str__` and `__repr__`, which may need attributes that were not logged."""

    __str__ = BaseException.__str__
    __repr__ = BaseException.__repr__


def _new_stand_in(*kinds: type[BaseException]) -> type[BaseException]:
    first = kinds[0]
    return type(first.__name__, (_StandIn, *kinds), {"__module__": first.__module__})


_stand_in_for: Callable[..., type[BaseException]] = cache(_new_stand_in)


def _is_printable(error: BaseException) -> bool:
    with suppress(Exception):
        str(error)
        repr(error)
        return True
    return False


def _instance_of(kind: type[BaseException], stored: dict[str, Any]) -> BaseException:
    args = unpacked(stored["args"], stored.get("shape"))
    error = kind.__new__(kind, *args)
    object.__setattr__(error, "args", tuple(args))  # also for a frozen dataclass
    for name, (form, shape) in stored.get("fields", {}).items():
        if form is not None or name not in _OF_OS_ERROR:
            with suppress(AttributeError):
                object.__setattr__(error, name, unpacked(form, shape))
    for name, part in stored.get("objects", {}).items():
        with suppress(Exception):  # the field's class no longer exists
            object.__setattr__(error, name, _rebuilt_object(part))
    if stored.get("response"):
        with suppress(Exception):  # another version of the library
            restore_response(error, stored["response"])
    return error


def _rebuilt_object(part: dict[str, Any]) -> Any:
    if "error" in part:
        return _instance_of(next(_loaded_classes(part["error"])), part["error"])
    if "record" in part:
        return StoredMapping(part["record"])
    return unpacked(*part["value"])


def _subclasses(kind: type[BaseException]) -> Iterator[type[BaseException]]:
    if _StandIn not in kind.__bases__:
        yield kind
        for below in kind.__subclasses__():
            yield from _subclasses(below)

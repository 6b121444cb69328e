"""Explain common mistakes in the use of the clients, which would otherwise fail deep inside them, or not at all.

Errors keep the class that Python raises for the same mistake. An argument that is only suspicious gets one warning.
"""

import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import _AsyncGeneratorContextManager
from functools import lru_cache, wraps
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from epochfence.errors import UsageError
from epochfence.logger import Logger
from epochfence.text.time_units import suspect_seconds

log = Logger()

Value = TypeVar("Value")
Parameters = ParamSpec("Parameters")

_warned_durations: set[str] = set()


class WrongArgumentError(UsageError, AttributeError):
    """An argument lacks the interface that its parameter needs."""


def require_attribute(value: object, attribute: str, name: str, expected: str) -> None:
    """Check an argument by duck typing. The message has only its type, because a config or URL may hold a password."""
    if not hasattr(value, attribute):
        raise WrongArgumentError(f"invalid {name} of type {type(value).__name__}: pass {expected}")


def require_async_connection(connection: object) -> None:
    expected = "the connection from `async with connect(...) as connection`, or use the clients of `blocking`"
    require_attribute(connection, "decisions_topic_id", "connection", expected)


def require_settings(settings: object) -> None:
    expected = "epochfence.settings.load_settings(bootstrap_servers=..., kafka={...}), or None for the defaults"
    require_attribute(settings, "topic_prefix", "settings", expected)


def warn_if_seconds(name: str, value_ms: object) -> None:
    """Warn if a parameter in milliseconds seems to hold seconds."""
    if isinstance(value_ms, int | float) and name not in _warned_durations:
        warn_of_unit(name, suspect_seconds(name, value_ms))


def warn_of_unit(name: str, suspicion: str | None) -> None:
    """Log a result of `text.time_units`, once per parameter name and process."""
    if suspicion is not None and name not in _warned_durations:
        _warned_durations.add(name)
        log.warning("a duration may be in the wrong unit", what_to_do=suspicion)


@lru_cache(maxsize=256)
def warn_of_argument(problem: str) -> None:
    log.warning("an argument looks wrong", what_to_do=problem)


def warn_if_wrong_signature(tool: str, function: object) -> None:
    """Warn if a plain function cannot take one argument. `inspect.signature` would be too slow for every call."""
    if not inspect.isfunction(function):
        return
    code = function.__code__
    takes_none = code.co_argcount == 0 and not code.co_flags & inspect.CO_VARARGS
    if takes_none or code.co_argcount - len(function.__defaults__ or ()) > 1:
        warn_of_argument(f"the function of {tool} must take one argument, `run`. Read its input from run.arguments")


class AsyncOnly:
    """Makes `with` on an async context manager name the fix. Type checkers still see no `__enter__`."""

    if not TYPE_CHECKING:

        def __enter__(self):
            raise TypeError("use `async with`, not `with`. Without asyncio, use epochfence.clients.blocking")

        def __exit__(self, *exc_info):
            """Never called, but `with` looks it up before it calls `__enter__`."""


class _AsyncOnlyContext(AsyncOnly, _AsyncGeneratorContextManager):  # type: ignore[type-arg]
    pass


def async_only_contextmanager(
    function: Callable[Parameters, AsyncIterator[Value]],
) -> "Callable[Parameters, _AsyncGeneratorContextManager[Value]]":
    """`contextlib.asynccontextmanager` with the error message of `AsyncOnly`."""

    @wraps(function)
    def create(*args: Any, **kwargs: Any) -> _AsyncOnlyContext:
        return _AsyncOnlyContext(function, args, kwargs)  # type: ignore[arg-type]

    return create

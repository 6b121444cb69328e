"""Explain common mistakes in the use of the clients, which would otherwise fail deep inside them, or not at all.

Errors keep the class that Python raises for the same mistake. An argument that is only suspicious gets one warning.
"""

from functools import lru_cache

from epochfence.errors import UsageError
from epochfence.logger import Logger
from epochfence.system.introspection import accepts_arguments

log = Logger()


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


@lru_cache(maxsize=256)
def warn_of_argument(problem: str) -> None:
    log.warning("an argument looks wrong", what_to_do=problem)


def require_run_parameter(tool: str, function: object) -> None:
    if not accepts_arguments(function, 1):
        raise UsageError(f"the function of {tool} must take one argument, `run`. Read its input from run.arguments")

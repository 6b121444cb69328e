"""Writes the program's own log. This is not the log of events and decisions.

It goes to structlog if the program has configured it, otherwise to the standard library. Without configuration
structlog prints to standard output. That could put a warning into the middle of a program's JSON.

Log lines contain texts of senders, tools and brokers, and may go to a terminal. So these texts are made printable
before any renderer gets them.
"""

import logging
import math
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from itertools import starmap
from typing import TYPE_CHECKING, Any, TextIO, cast

from epochfence.text.printable import printable

if TYPE_CHECKING:
    from types import ModuleType

REPEAT_AFTER_S = 30.0
"""The time between two lines about a failure that lasts."""

_later: list[Callable[[], None]] = []
"""Configures the logs before the first line. See `configure_logs_later`."""


@cache
def _structlog() -> "ModuleType":
    """structlog, which takes half the time of a start to import. Most programs never log a line."""
    import structlog

    while _later:
        _later.pop()()
    return structlog


def _is_configured() -> bool:
    """A program that has not imported structlog has not configured it. The import would stop an event loop."""
    return bool(_later or "structlog" in sys.modules) and _structlog().is_configured()


def _write_to_logging(method: str, event: str, values: dict[str, Any]) -> None:
    """Give a line in the format logfmt to the standard library."""
    logger = logging.getLogger("epochfence")
    level = logging.ERROR if method == "exception" else logging.getLevelNamesMapping()[method.upper()]
    if logger.isEnabledFor(level):
        fields = {"event": event} | values | ({"exception": traceback.format_exc()} if method == "exception" else {})
        logger.log(level, " ".join(starmap(_field, fields.items())), stacklevel=3)


def _field(key: str, value: object) -> str:
    if value is True:
        return key
    text = ""
    if value is not None:
        text = "false" if value is False else str(value)
    if any(special in text for special in ' ="'):
        text = '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
    return f"{key}={text}".replace("\n", "\\n")


class Log:
    """A logger that checks at each event whether the program has configured structlog."""

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name.startswith("_"):
            raise AttributeError(name)

        def write_line(event: str, **values: Any) -> Any:
            event = printable(event)
            values = {key: _printable(value) for key, value in values.items()}
            if _is_configured():
                return getattr(_structlog().get_logger(), name)(event, **values)
            return _write_to_logging(name, event, values)

        return write_line


def _printable(value: Any) -> Any:
    """Make text safe for a terminal. Renderers print the repr() of other values."""
    if isinstance(value, str | BaseException):
        return printable(str(value))
    return value


class PrintableLines(logging.Filter):
    """A filter for loggers of the standard library that other programs use, such as librdkafka."""

    def filter(self, record: logging.LogRecord) -> bool:
        """Let the record pass with invisible characters escaped."""
        record.msg = printable(record.getMessage().rstrip("\n"))
        record.args = None
        return True


class Throttle:
    """Lets one line about a lasting failure pass in each interval."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Let the next line pass."""
        self._passed_s = -math.inf

    def admit(self) -> bool:
        """Count a line, and return whether it may be written."""
        if time.monotonic() - self._passed_s < REPEAT_AFTER_S:
            return False
        self._passed_s = time.monotonic()
        return True


CONNECTION_FAILURES = Throttle()


def _demote_repeated_failure(record: logging.LogRecord) -> bool:
    """Each client of librdkafka logs each failed connection. All but one in each interval become DEBUG lines."""
    if not record.getMessage().startswith(("FAIL ", "REQTMOUT ")):
        return True
    if record.levelno >= logging.WARNING and CONNECTION_FAILURES.admit():
        return True
    record.levelno = logging.DEBUG
    record.levelname = "DEBUG"
    return logging.getLogger(record.name).isEnabledFor(logging.DEBUG)


logging.getLogger("epochfence.librdkafka").addFilter(_demote_repeated_failure)


# ---- the processor's own log ------------------------------------------------------------------------------------


WARNING = logging.WARNING
_SHOWN_LIBRDKAFKA = logging.ERROR
"""librdkafka reports each failed connection as an error. The processor logs the important ones itself."""


class _StandardError:
    """The standard error of the moment. The program may close or replace it, and logging still raises no error."""

    def write(self, text: str) -> None:
        """Write the text, if standard error is open."""
        with suppress(AttributeError, ValueError, OSError):
            sys.stderr.write(text)

    def flush(self) -> None:
        """Flush standard error, if it is open."""
        with suppress(AttributeError, ValueError, OSError):
            sys.stderr.flush()


def configure_logs(level: int = logging.INFO, to: Any = None) -> None:
    """Send structlog's events and librdkafka's serious errors to standard error."""
    structlog = _structlog()
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            structlog.processors.JSONRenderer(),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        logger_factory=structlog.PrintLoggerFactory(cast(TextIO, _StandardError()) if to is None else to),
        cache_logger_on_first_use=True,
    )
    logging.getLogger("epochfence.librdkafka").setLevel(_SHOWN_LIBRDKAFKA)


def configure_logs_later(level: int, to: Any) -> None:
    """Call `configure_logs` with these arguments before the first log line. A program that logs nothing saves the
    import."""
    if "structlog" in sys.modules:
        configure_logs(level, to)
    else:
        _later.append(partial(configure_logs, level, to))

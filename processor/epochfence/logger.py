"""Diagnostic logging, as opposed to the event log.

Messages go to structlog if the application has configured it, and otherwise to `logging`. Unconfigured, structlog
prints to stdout, which could corrupt a program's JSON output.

Log values may contain untrusted text and end up in a terminal, so they are escaped before rendering. A call's id
is shown by its alias if it has a key's values.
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
from types import ModuleType
from typing import Any, TextIO, cast

from epochfence.text.formatting import printable
from epochfence.text.key_masking import mask_keys, to_alias

THROTTLE_INTERVAL_S = 30.0

_deferred_setup: list[Callable[[], None]] = []
"""Callbacks from `configure_logs_lazily`, run when structlog is first loaded."""


@cache
def _load_structlog() -> ModuleType:
    """Import structlog on demand. It accounts for half of the startup time, and most runs log nothing."""
    import structlog

    while _deferred_setup:
        _deferred_setup.pop()()
    return structlog


def _is_configured() -> bool:
    """Return whether structlog is configured, avoiding a slow import that would block the event loop."""
    return bool(_deferred_setup or "structlog" in sys.modules) and _load_structlog().is_configured()


def _write_to_logging(method: str, event: str, values: dict[str, Any]) -> None:
    logger = logging.getLogger("epochfence")
    level = logging.ERROR if method == "exception" else logging.getLevelNamesMapping()[method.upper()]
    if logger.isEnabledFor(level):
        fields = {"event": event} | values | ({"exception": traceback.format_exc()} if method == "exception" else {})
        logger.log(level, " ".join(starmap(_format_logfmt_field, fields.items())), stacklevel=3)


def _format_logfmt_field(key: str, value: object) -> str:
    if value is True:
        return key
    text = ""
    if value is not None:
        text = "false" if value is False else str(value)
    if any(special in text for special in ' ="'):
        text = '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
    return f"{key}={text}".replace("\n", "\\n")


class Logger:
    """A structlog-style logger that chooses between structlog and `logging` on every call."""

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name.startswith("_"):
            raise AttributeError(name)

        def write_line(event: str, **values: Any) -> Any:
            event = printable(event)
            values = {key: _escape_value(_mask_value(key, value)) for key, value in values.items()}
            if _is_configured():
                return getattr(_load_structlog().get_logger(), name)(event, **values)
            return _write_to_logging(name, event, values)

        return write_line


def _mask_value(name: str, value: Any) -> Any:
    if isinstance(value, str | BaseException):
        return to_alias(str(value)) if name.endswith("call_id") else mask_keys(str(value))
    if type(value) is list or type(value) is tuple:
        return type(value)(mask_keys(item) if isinstance(item, str) else item for item in value)
    return value


def _escape_value(value: Any) -> Any:
    """Escape strings and exceptions. Other values are left to the renderer, which prints their repr()."""
    return printable(str(value)) if isinstance(value, str | BaseException) else value


class EscapingFilter(logging.Filter):
    """Escapes non-printable characters in the records of third-party loggers, such as librdkafka's."""

    def filter(self, record: logging.LogRecord) -> bool:
        record.msg = printable(record.getMessage().rstrip("\n"))
        record.args = None
        return True


class Throttle:
    """Limits logging of a persistent failure to once per THROTTLE_INTERVAL_S."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._last_logged_s = -math.inf

    def allow(self) -> bool:
        """Return whether a message may be logged now, and if so start a new interval."""
        if time.monotonic() - self._last_logged_s < THROTTLE_INTERVAL_S:
            return False
        self._last_logged_s = time.monotonic()
        return True


CONNECTION_FAILURE_THROTTLE = Throttle()


def _demote_repeated_failure(record: logging.LogRecord) -> bool:
    """Demote all but one connection failure per interval to DEBUG, as every librdkafka client logs every failure."""
    if not record.getMessage().startswith(("FAIL ", "REQTMOUT ")):
        return True
    if record.levelno >= logging.WARNING and CONNECTION_FAILURE_THROTTLE.allow():
        return True
    record.levelno = logging.DEBUG
    record.levelname = "DEBUG"
    return logging.getLogger(record.name).isEnabledFor(logging.DEBUG)


logging.getLogger("epochfence.librdkafka").addFilter(_demote_repeated_failure)


WARNING = logging.WARNING
_LIBRDKAFKA_LOG_LEVEL = logging.ERROR
"""librdkafka reports each failed connection as an error. The processor logs the important ones itself."""


class _StderrProxy:
    """Writes to whatever `sys.stderr` currently is, and ignores errors if it was closed."""

    def write(self, text: str) -> None:
        with suppress(AttributeError, ValueError, OSError):
            sys.stderr.write(text)

    def flush(self) -> None:
        with suppress(AttributeError, ValueError, OSError):
            sys.stderr.flush()


def configure_logs(level: int = logging.INFO, stream: Any = None) -> None:
    """Log JSON lines to `stream` (default: stderr), and restrict librdkafka's logging to errors."""
    structlog = _load_structlog()
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            structlog.processors.JSONRenderer(),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        logger_factory=structlog.PrintLoggerFactory(cast(TextIO, _StderrProxy()) if stream is None else stream),
        cache_logger_on_first_use=True,
    )
    logging.getLogger("epochfence.librdkafka").setLevel(_LIBRDKAFKA_LOG_LEVEL)


def configure_logs_lazily(level: int, stream: Any) -> None:
    """Defer `configure_logs` until the first message, so that a silent run never imports structlog."""
    if "structlog" in sys.modules:
        configure_logs(level, stream)
    else:
        _deferred_setup.append(partial(configure_logs, level, stream))

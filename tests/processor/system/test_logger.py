"""Standard output is the program's, whoever logs."""

import re
import subprocess
import sys

import pytest
import structlog

from epochfence.logger import Logger
from tests.support.processes.verbs import environment

WARN = """
from epochfence.clients.gateway import log
log.info("of no interest", a=1)
log.warning("an answer waits", call_id="c 1", attempts=2)
"""
CONFIGURED = (
    """
import structlog, sys
from epochfence.clients.gateway import log
to_stderr = structlog.PrintLoggerFactory(sys.stderr)
structlog.configure(processors=[structlog.processors.JSONRenderer()], logger_factory=to_stderr)
"""
    + WARN
)


def said(program: str) -> tuple[str, str]:
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, env=environment(), check=True
    )
    return done.stdout, done.stderr


def test_a_clients_warning_is_on_standard_error_where_the_program_has_configured_nothing() -> None:
    assert said(WARN) == ("", 'event="an answer waits" call_id="c 1" attempts=2\n')


def test_a_warning_does_not_stop_the_event_loop_to_import_structlog() -> None:
    assert said(WARN + "import sys; print('structlog' in sys.modules)")[0] == "False\n"


def test_a_line_without_structlog_has_its_format(caplog: pytest.LogCaptureFixture) -> None:
    values = {"a": True, "b": False, "c": None, "d": 'a "b" \\', "e": "x=1", "f": "\\", "g": [1, 2], "h": ""}
    Logger().warning("an event", **values)
    assert caplog.messages == [structlog.processors.LogfmtRenderer()(None, "", {"event": "an event"} | values)]


def test_the_logging_of_the_program_is_obeyed_even_if_configured_after_the_import() -> None:
    out, err = said(CONFIGURED)
    assert (out, len(err.splitlines())) == ("", 2)
    assert '"attempts": 2' in err


HOSTILE = r"\x1b[2J\x9b31m\u202e\n"
SENDERS = f"""
import logging
from epochfence.clients.gateway import log
from epochfence.log.kafka.options import LIBRDKAFKA_LOGGER
log.warning("an answer waits", call_id="{HOSTILE}", error=ValueError("{HOSTILE}"), partitions=[0, 1])
LIBRDKAFKA_LOGGER.error("FAIL %s", "{HOSTILE}")
"""


def test_a_text_of_a_sender_cannot_move_the_cursor_with_any_logger() -> None:
    by_structlog = (
        "import structlog, sys\nstructlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))\n"
    )
    by_logging = "import logging\nlogging.basicConfig()\n"
    for configured in ("", by_structlog, by_logging, by_structlog + by_logging):
        out, err = said(configured + SENDERS)
        lines = [re.sub("\x1b\\[[0-9;]*m", "", line) for line in err.splitlines()]  # colours of structlog's own
        assert out == ""
        assert len(lines) == 1 + ("logging" in configured)
        assert all(line.isprintable() for line in lines)
        assert all(r"\x1b[2J" in line.replace("\\\\", "\\") for line in lines)
        assert "partitions=[0, 1]" in lines[0].replace('"', "")


CLOSED = """
import sys
from epochfence.logger import Logger, configure_logs
configure_logs()
Logger().warning("heard")
sys.stderr.close()
Logger().warning("not heard")
print("goes on")
"""


def test_a_closed_standard_error_ends_nobodys_work() -> None:
    out, err = said(CLOSED)
    assert out == "goes on\n"
    assert "heard" in err
    assert "not heard" not in err

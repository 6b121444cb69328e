"""Commands cope with the `poll`, `killpg` and `make` of macOS."""

import re
import select
import subprocess
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from epochfence.cli import _streams
from epochfence.clients import alert_receivers


def test_a_closed_pipe_is_noticed_although_only_pollout_reports_it(monkeypatch):
    poll = Mock()
    poll.poll = lambda _: [(1, select.POLLHUP)] if poll.register.call_args.args[1] & select.POLLOUT else []
    monkeypatch.setattr(select, "poll", lambda: poll)
    monkeypatch.setattr(_streams, "_get_raw_stdout", Mock())
    with pytest.raises(_streams.ReaderLeftError):
        _streams.raise_if_pipe_closed()


def test_an_alert_command_that_times_out_may_be_a_zombie(monkeypatch):
    process = Mock(communicate=Mock(side_effect=[subprocess.TimeoutExpired("page", 1), None]))
    monkeypatch.setattr(subprocess, "Popen", Mock(return_value=process))
    monkeypatch.setattr("os.killpg", Mock(side_effect=PermissionError))
    for name in ("printable", "format_alert_text", "encode_alert_json"):
        monkeypatch.setattr(alert_receivers, name, str)
    with pytest.raises(alert_receivers.NotTakenError, match="timed out"):
        alert_receivers.CommandReceiver("page")(MagicMock())


def test_makefile_loops_stop_at_a_failure_without_shellflags():
    makefile = (Path(__file__).parents[4] / "Makefile").read_text().replace("\\\n", "")
    bodies = re.findall(r".*; do (.*?);\s*done", makefile)
    assert bodies
    assert [command for body in bodies for command in body.split(";") if not command.endswith("|| exit")] == []

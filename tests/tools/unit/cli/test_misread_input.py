"""Input that is ignored or misread gets its fix, and its correct neighbour gets no warning."""

import pytest
from typer.testing import CliRunner

from epochfence.agents import Fence, fenced
from epochfence.cli.main import app
from epochfence.clients import confluent


@pytest.mark.parametrize(
    ("command", "wrong", "right", "fix"),
    [
        ("undo --conversation trip", "--wait 5", "--wait 0 --apply", "--wait does nothing without --apply"),
        ("undo --conversation trip --agent", "shoop", "shop", "Leave out --agent"),
        ("audit export out --partition 0 --from-offset 5 --to-offset", "2", "9", "must be greater"),
    ],
)
def test_command_lines(tmp_path, monkeypatch, command, wrong, right, fix):
    @fenced(undo=lambda undo: None)
    def book() -> None: ...

    def run(words):
        result = CliRunner().invoke(app, f"{command} {words}")
        return f"{result.stderr} {result.exception}"

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("EPOCHFENCE_LOG", f"file:{tmp_path}/log")
    monkeypatch.setattr("epochfence.cli.undo.configure_logs", lambda: None)
    with Fence.start([book], name="shop", tenant=None) as fence, fence.step("trip", step=1, tool_call_id="a"):
        book()
    assert fix in run(wrong)
    assert fix not in run(right)


def test_stopping_no_broker_names_the_directory(tmp_path):
    result = CliRunner().invoke(app, ["broker", "stop", "--directory", str(tmp_path)])
    assert (result.exit_code, result.stdout) == (0, "it did not run\n")
    assert str(tmp_path) in result.stderr


def test_an_event_time_in_seconds_is_refused():
    call = {"type": "tool_call", "call_id": "a", "tool": "ship", "timeout_ms": 5_000}
    confluent.EventSerializer("shop")(call | {"occurred_at_ms": 1_790_000_000_000})
    with pytest.raises(confluent.SerializationError, match="milliseconds since 1970"):
        confluent.EventSerializer("shop")(call | {"occurred_at_ms": 1_790_000_000})

"""A misread or ignored word is reported."""

import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner

from epochfence.cli.main import app
from epochfence.clients.alert_receivers import find_command_fault


@pytest.fixture(autouse=True)
def _missing_log(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("EPOCHFENCE_LOG", "file:missing")
    Path("x.tar.gz").touch()


def run(line):
    result = CliRunner().invoke(app, shlex.split(line), prog_name="epochfence")
    return f"{result.output}{result.exception}"


@pytest.mark.parametrize(
    ("line", "fix"),
    [
        ("audit find --tool a --tool b", "--tool takes one value"),
        ("undo --conversation a --conversation b --apply", "--conversation takes one value"),
        ("audit find --tool a --anywhere", "no effect without TEXT"),
        ("audit verify --from x.tar.gz", "Unpack it"),
        ("audit export s3://bucket/a", "not a URL"),
        ("undo --after 7", "--after and --agent need --conversation"),
        ("simulate --seed 3", "without --policies"),
        ("watch --once --exec 'echo $CALL_NAME'", "$CALL_NAME, which is not set"),
        ("watch --once --exec 'echo ${call_id}'", "$CALL_ID"),
        ("watch --once --exec https://127.0.0.1/hook", "curl"),
    ],
)
def test_a_mistake_gets_its_fix(line, fix):
    assert fix in run(line)


@pytest.mark.parametrize("line", ["audit find --tool a --limit 1 --limit 2", "audit find --json s3://a,b"])
def test_a_correct_line_gets_no_hint(line):
    assert run(line) == run("audit find a")


@pytest.mark.parametrize(
    "command",
    [
        'echo "${CALL_TEXT}" $PATH $$ $1 ${CALL_OPTIONAL:-a} \\$LATER',
        "read line; CALL_A=1; echo $line $CALL_A",
        """echo "it's $CALL_ID" | awk '{print $NF}'""",
        ". ./secrets; notify $TOKEN",
        "jq {text} | awk '{print $NF}'",
    ],
)
def test_a_correct_alert_command_is_accepted(command):
    assert find_command_fault(command) is None

"""An error about an option shows that option's own form, and a misread or ignored word is reported."""

import shlex
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from epochfence.cli._command_tree import _walk_commands, list_subcommands
from epochfence.cli._option_forms import describe_form
from epochfence.cli.main import app
from epochfence.text.alert_hints import suspect_variable

ROOT = typer.Context(typer.main.get_command(app), info_name="epochfence")
COMMANDS = [context for context in _walk_commands(ROOT) if not list_subcommands(context)]


@pytest.fixture(autouse=True)
def _missing_log(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("EPOCHFENCE_LOG", "file:missing")
    Path("x.tar.gz").touch()


def run(line):
    result = CliRunner().invoke(app, shlex.split(line), prog_name="epochfence")
    return f"{result.output}{result.exception}"


@pytest.mark.parametrize("context", COMMANDS, ids=lambda context: context.command_path)
def test_every_option_shows_its_own_valid_form(context):
    command = context.command_path.removeprefix("epochfence ")
    for option in context.command.params:
        if option.param_type_name != "option" or option.hidden:
            continue
        form = describe_form(option)
        assert form in run(f"{command} {option.opts[0]}{'=1' if option.is_flag else ''}")
        if not option.is_flag and (sample := shlex.split(form.split("`")[1])[1]) != option.metavar:
            option.process_value(context, [sample] if option.multiple else sample)


@pytest.mark.parametrize(
    ("line", "fix"),
    [
        ("archive a --older-than 90 d", "`--older-than 90d`"),
        ("audit what-if --move a b", "=before:"),
        ("audit what-if --without a b", "repeat the option"),
        ("archive a --older-than 9d --without-bodies --journal a,b", "Commas do not separate values: --journal"),
        ("audit timeline 7 --mermaid a.mmd", "`> FILE`"),
        ("audit report a.html", "--html FILE"),
        ("audit conversation --id a", "Write ID without an option name"),
        ("audit find order 4711", "Give one TEXT, in quotes"),
        ("audit find --since --json", "--json was read as the value of --since"),
        ("audit find --tool a --tool b", "only the last --tool"),
        ("audit find --tool a --anywhere", "no effect without TEXT"),
        ("audit find a --from 2h", "use --since"),
        ("audit verify --from x.tar.gz", "Unpack it"),
        ("audit verify x.tar.gz", "unpack it"),
        ("audit export s3://bucket/a", "not a URL"),
        ("undo --after 7", "--after and --agent need --conversation"),
        ("undo --conversation a b", "'b' was read as CALL_ID"),
        ("undo --conversation a,b", "one id, not a list"),
        ("simulate --seed 3", "without --policies"),
        ("simulate --inject no-fence", "--control"),
        ("watch --once --exec 'echo $CALL_NAME'", "$CALL_NAME, which is not set"),
        ("watch --once --exec 'echo {call_id}'", "$CALL_ID"),
    ],
)
def test_a_mistake_gets_its_fix(line, fix):
    assert fix in run(line)


@pytest.mark.parametrize("line", ["audit find --tool a --tool a --limit 1 --limit 2", "audit find --json s3://a,b"])
def test_a_correct_line_gets_no_hint(line):
    assert run(line) == run("audit find a")


@pytest.mark.parametrize(
    "command",
    [
        'echo "${CALL_TEXT}" $PATH $$ $1 ${OPTIONAL:-a} \\$LATER',
        "read line; A=1; echo $line $A",
        """echo "it's $CALL_ID" | awk '{print $NF}'""",
        ". ./secrets; notify $TOKEN",
        "jq {text} | awk '{print $NF}'",
    ],
)
def test_a_correct_alert_command_gets_no_warning(command):
    assert suspect_variable(command) is None


def test_part_of_a_password_is_not_quoted_as_a_variable():
    warning = suspect_variable('notify --password "p@$sw0rd"')
    assert "single quotes" in warning
    assert "sw0rd" not in warning

"""What users of other tools expect: help, completion, options in any position, and errors that name the fix."""

import os
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from epochfence.cli._shared_options import move_shared_options
from epochfence.cli.main import app, main
from epochfence.errors import UsageError, format_install_command
from epochfence.settings import load_settings


@pytest.fixture(autouse=True)
def no_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("EPOCHFENCE_")]:
        monkeypatch.delenv(name)


def run(line: str, exit_code: int = 0) -> str:
    result = CliRunner().invoke(app, line.split(), catch_exceptions=False)
    assert result.exit_code == exit_code, result.output
    return result.output


@pytest.mark.parametrize("command", ["", "fold", "topics", "topics apply", "mcp", "mcp serve"])
def test_three_ways_to_the_same_help(command: str) -> None:
    assert run(f"{command} -h") == run(f"help {command}") == run(f"{command} --help")


def test_version() -> None:
    assert run("version") == run("--version") == run("--log file:a version")


def test_a_shared_option_works_in_any_position() -> None:
    expected = run("topics print --prefix shop.")
    assert run("--prefix shop. topics print") == run("topics --prefix=shop. print") == expected
    assert run("--prefix other. topics print --prefix shop.") == expected


@pytest.mark.parametrize(
    ("typed", "parsed"),
    [
        ("--log a audit --json find -- --log", "audit find --log a --json -- --log"),
        ("mcp --config a -- server --config b", "--config a mcp -- server --config b"),
        ("--config a mcp --listen=a:1 -- server --log b", "--config a mcp --listen=a:1 -- server --log b"),
        ("mcp -- --config a", "mcp -- --config a"),
        ("--prefix audit undo help", "undo --prefix audit help"),
    ],
)
def test_only_options_before_the_subcommand_move(typed: str, parsed: str) -> None:
    assert move_shared_options(typed.split(), lambda name: name in ("audit", "mcp")) == parsed.split()


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("topics print --bootstrap-server a", "--bootstrap-servers"),
        ("help topics aply", "Did you mean 'apply'? See `epochfence topics --help`."),
        ("--log file:a topics print", "No such option"),
        ("fold events.jsonl", "Example: `"),
        ("audit report --html", "See `epochfence audit report --help`."),
        ("completion", "bash, zsh, fish"),
    ],
)
def test_a_parser_error_is_one_line_with_a_hint(line: str, hint: str) -> None:
    (message,) = run(line, exit_code=2).splitlines()
    assert hint in message


def test_completion(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    assert "_EPOCHFENCE_COMPLETE=complete_bash" in run("completion bash")
    monkeypatch.setenv("_EPOCHFENCE_COMPLETE", "complete_bash")
    monkeypatch.setenv("COMP_WORDS", "epochfence --prefix a topics ap")
    monkeypatch.setenv("COMP_CWORD", "4")
    monkeypatch.setenv("COLUMNS", "80")  # so that it is restored afterwards
    monkeypatch.setattr("epochfence.cli.main.app", lambda: app(prog_name="epochfence"))
    with pytest.raises(SystemExit):
        main()
    assert capsys.readouterr().out == "apply\n"


def test_fish_gets_one_line_per_option(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("_EPOCHFENCE_COMPLETE", "complete_fish")
    monkeypatch.setenv("_TYPER_COMPLETE_FISH_ACTION", "get-args")
    monkeypatch.setenv("_TYPER_COMPLETE_ARGS", "epochfence send --boot")
    monkeypatch.setenv("COLUMNS", "40")
    monkeypatch.setattr("epochfence.cli.main.app", lambda: app(prog_name="epochfence"))
    with pytest.raises(SystemExit):
        main()
    assert [line.split("\t")[0] for line in capsys.readouterr().out.splitlines()] == ["--bootstrap-servers"]


def test_a_width_of_zero_is_ignored(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("COLUMNS", "0")
    monkeypatch.setattr(sys, "argv", ["epochfence", "-h"])
    with pytest.raises(SystemExit):
        main()
    assert "Inspect calls" in capsys.readouterr().out


@pytest.mark.parametrize("value", ["trips.db", "postgresql://me:secret@db/trips"])
def test_an_invalid_log_names_its_source(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(UsageError, match=r"invalid --log: .*file:PATH") as raised:
        run(f"--log {value} send")
    assert "secret" not in str(raised.value)
    with pytest.raises(UsageError, match="invalid keyword log: "):
        load_settings(log=value)
    monkeypatch.setenv("EPOCHFENCE_LOG", value)
    with pytest.raises(UsageError, match="invalid EPOCHFENCE_LOG: "):
        run("send")
    monkeypatch.setenv("EPOCHFENCE_BOOTSTRAP_SERVERS", "kafka:9092")
    with pytest.raises(UsageError, match="unset EPOCHFENCE_LOG"):
        load_settings()


def test_explore_ignores_the_case_of_choices() -> None:
    assert "REPLAY" in run("explore --policy replay --orphans report --states 1")


def test_an_extra_is_installed_into_the_environment_of_pipx(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "pipx_metadata.json").touch()
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    assert format_install_command("console").startswith(f"pipx inject {tmp_path.name} 'starlette")

"""Typer suggests only commands that are loaded, and ours are loaded when they are used."""

from typer.testing import CliRunner

from epochfence.cli.main import app


def test_a_mistyped_subcommand_gets_a_suggestion():
    result = CliRunner().invoke(app, ["tabel"])
    assert result.exit_code == 2
    assert "Did you mean 'table'?" in result.output

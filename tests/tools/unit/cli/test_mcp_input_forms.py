"""An error about an input of `mcp probe` or `mcp serve` shows that input's own correct form."""

import shlex

import pytest
from typer.testing import CliRunner

from epochfence.cli.main import app

MISTAKES_BY_FORM = {
    "inline, as one JSON object": [f"probe a.toml set {text}" for text in ("a.json", "[1]")],
    "--read 'get_seat {": [
        f"probe a.toml set {{}} --read {text}" for text in ("'get a=1'", "get({})", "{}", "--apply")
    ],
    "mcp https://HOST/mcp": ["127.0.0.1:0/mcp", "'python server.py'", "serve"],
}


@pytest.mark.parametrize(("form", "line"), [(form, line) for form, lines in MISTAKES_BY_FORM.items() for line in lines])
def test_error_shows_the_correct_form(form: str, line: str) -> None:
    result = CliRunner().invoke(app, ["mcp", *shlex.split(line)])
    assert result.exit_code
    assert form in f"{result.output}{result.exception}"

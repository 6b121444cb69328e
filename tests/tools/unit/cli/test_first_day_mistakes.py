"""Habits from other tools and formats get a message with the fix."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from epochfence.cli.main import app
from epochfence.errors import UsageError
from epochfence.mcp_proxy.config import parse_config
from epochfence.settings import load_settings

SERVER = '[server]\nname = "kv"\ncommand = ["sh", "-c", "$SERVER"]\n'


@pytest.mark.parametrize(
    ("line", "fix"),
    [
        ("topics apply 4", "--partitions 12"),
    ],
)
def test_command_line(line, fix):
    assert fix in CliRunner().invoke(app, line.split()).output


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ("slot = SECRET", "slot"),
        ('[kafka]\n"sasl.password"=SECRET=a\n', '"sasl.password"'),
        ('slot = "SECRET', "slot"),
        ("SECRET==\n", None),
        ("SECRET=\n", None),
        ('slot = """\nSECRET = \\q\n"""', None),
    ],
)
def test_syntax_error_names_the_key_but_no_value(text, key, tmp_path, monkeypatch):
    (tmp_path / "a.toml").write_text(text)
    monkeypatch.setenv("EPOCHFENCE_CONFIG", str(tmp_path / "a.toml"))
    with pytest.raises(UsageError, match=f"invalid TOML for `{key}`:" if key else "invalid TOML:") as raised:
        load_settings()
    assert "SECRET" not in str(raised.value)


def test_setting_in_an_mcp_config():
    with pytest.raises(UsageError, match="settings file"):
        parse_config(f'{SERVER}log = "file:a"', Path("kv.toml"))


@pytest.mark.parametrize(("line", "fix"), [("archive old --older-than 2026-12-01", "90d or 12w")])
def test_time_examples_suit_the_option(line, fix):
    with pytest.raises(UsageError, match=fix):
        CliRunner().invoke(app, line.split(), catch_exceptions=False)

"""The proxy's advice on command-line mistakes, and its warning about malformed ledger entries."""

from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs
from typer.testing import CliRunner

from epochfence.calls.call_log import CallLog
from epochfence.cli.main import app
from epochfence.clients.ledgers import LedgerEntry
from epochfence.mcp_proxy.fence.ledger_warnings import warn_on_malformed_entries
from epochfence.mcp_proxy.ledger_entries import AccountEntry, accounts_ledger


@pytest.mark.parametrize(
    ("arguments", "exit_code", "advice"),
    [
        ("npx -y server --token secret", 2, "epochfence mcp -- COMMAND"),
        ("serve python server.py", 2, "epochfence mcp -- COMMAND"),
        ("chek x.toml", 2, "is not a subcommand"),
        ("stauts", 1, "is not a subcommand"),
        ("check x.toml", 2, "mcp check x.toml --apply -- COMMAND"),
        ("check .", 2, "fence.toml"),
        ("missing/x.toml", 1, "--apply -- COMMAND"),
    ],
)
def test_command_line_mistake_gets_its_fix(arguments, exit_code, advice, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("EPOCHFENCE_CONFIG", "")  # so that it is restored
    error = CliRunner().invoke(app, ["mcp", *arguments.split()]).exception
    assert advice in str(error)
    assert "secret" not in str(error)
    assert error.exit_code == exit_code


def test_help_shows_the_main_use():
    assert "mcp -- COMMAND" in CliRunner().invoke(app, ["mcp", "--help"]).output


def test_malformed_ledger_entry_is_logged_without_its_content():
    ledger = warn_on_malformed_entries(accounts_ledger("key/secret"))
    entry = AccountEntry("alice", None, None)
    with capture_logs() as logs:
        assert ledger.parse(entry.to_fields()) == entry
        assert CallLog(Mock(), "agent", 1000).ledger(ledger)._parse(LedgerEntry(3, b'{"account": "secret"}', 0)) is None
    assert [(line["event"], line["kind"], line["log_level"]) for line in logs] == [
        ("skipped a malformed ledger entry", "accounts", "warning")
    ]
    assert "secret" not in str(logs)

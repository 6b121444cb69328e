"""`epochfence mcp check` and `mcp status` on the server of `tests.support.mcp_peers.mcp_server`. No log is needed."""

import json
import subprocess
import sys
from pathlib import Path

from epochfence.mcp_proxy.config import read_config
from tests.support.mcp_peers import mcp_server
from tests.support.processes.verbs import command_line, environment


def mcp(folder: Path, *arguments: str) -> "subprocess.CompletedProcess[str]":
    variables = {**environment(), "XDG_STATE_HOME": str(folder / "state")}
    command = command_line("mcp", *arguments)
    return subprocess.run(command, env=variables, cwd=folder, capture_output=True, text=True, timeout=60, check=False)


def server(folder: Path) -> list[str]:
    return [sys.executable, str(Path(mcp_server.__file__)), str(folder / "data")]


def test_a_new_config_is_shown_and_written_with_apply(tmp_path: Path) -> None:
    shown = mcp(tmp_path, "check", "seats.toml", "--", *server(tmp_path))
    assert shown.returncode == 0, shown.stderr
    assert "with --apply, this is written to seats.toml" in shown.stdout
    assert not (tmp_path / "seats.toml").exists()
    assert mcp(tmp_path, "check", "--apply", "seats.toml", "--", *server(tmp_path)).returncode == 0
    config = read_config(tmp_path / "seats.toml")
    assert (config.server.name, config.server.other_tools) == ("seats", "finish")
    assert config.server.command == server(tmp_path)
    assert (config.tools, (tmp_path / "seats.toml").stat().st_mode & 0o777) == ({}, 0o600)


def test_each_tool_is_listed_with_what_it_still_needs(tmp_path: Path) -> None:
    text = f"""[server]
name = "seats"
command = {json.dumps(server(tmp_path))}
reads = ["big"]
[tools.book]
undo = "cancel_booking"
undo_arguments = {{ reference = "$.result.json.reference" }}
lookup = "read"
lookup_arguments = {{ name = "$.arguments.seat" }}
settle_s = 5
[tools.mail]
key = "$.arguments.to"
harmless = "no such address"
failed = false
"""
    (tmp_path / "fence.toml").write_text(text)
    checked = mcp(tmp_path, "check", "--json", "--apply", "fence.toml")
    tools = {one["tool"]: (one["fenced"], one["needs"]) for one in map(json.loads, checked.stdout.splitlines())}
    assert (checked.returncode, (tmp_path / "fence.toml").read_text()) == (0, text)
    assert tools["book"] == (True, ["harmless", "failed", "lookup_absent", "deferred"])
    assert (tools["mail"], tools["write"]) == ((True, []), (True, ["reads"]))
    assert tools["read"] == tools["big"] == (False, [])


def test_a_config_that_does_not_fit_the_server_is_reported(tmp_path: Path) -> None:
    text = f"""[server]
name = "seats"
command = {json.dumps(server(tmp_path))}
[tools.book]
undo = "free_seat"
undo_arguments = {{ seat = "$.arguments.set", row = 1 }}
[tools.mail]
undo = "unsend"
[tools.read]
[tools.nothing]
"""
    (tmp_path / "fence.toml").write_text(text)
    checked = mcp(tmp_path, "check", "fence.toml")
    assert checked.returncode == 1
    for warning in (
        "[tools.book]: `undo_arguments`: free_seat takes no 'row'",
        "[tools.book]: $.arguments.set: there is no 'set' in the tool's arguments",
        "[tools.mail]: `undo`: the server has no tool 'unsend'",
        "[tools.read]: it is said to only read",
        "[tools.nothing]: the server has no such tool",
    ):
        assert warning in checked.stdout
    tools = [json.loads(line) for line in mcp(tmp_path, "check", "--json", "fence.toml").stdout.splitlines()]
    assert {one["tool"] for one in tools if one["warnings"]} == {"book", "mail", "read", "nothing"}


def test_a_server_that_ends_is_told_in_a_line(tmp_path: Path) -> None:
    checked = mcp(tmp_path, "check", "none.toml", "--", sys.executable, "-c", "")
    assert checked.returncode == 1
    assert checked.stderr.startswith("epochfence: the server disconnected without responding. Run its command")


def test_a_config_is_written_only_for_a_server_that_answers(tmp_path: Path) -> None:
    failed = mcp(tmp_path, "check", "seats.toml", "--apply", "--", "no-such-server")
    assert failed.returncode == 1
    assert "'no-such-server' cannot be started" in failed.stderr
    assert not (tmp_path / "seats.toml").exists()
    assert mcp(tmp_path, "check", "seats.toml", "--apply", "--", *server(tmp_path)).returncode == 0
    again = mcp(tmp_path, "check", "seats.toml", "--", *server(tmp_path))
    assert again.stdout.startswith("TOOL")
    other = mcp(tmp_path, "check", "seats.toml", "--", "another-server")
    assert other.returncode == 2
    assert "seats.toml exists and names another server" in other.stderr


def test_without_any_config_nothing_is_owed(tmp_path: Path) -> None:
    assert mcp(tmp_path, "status").stdout == "no config was used here\n"


def test_a_client_in_a_folder_that_was_deleted_is_told(tmp_path: Path) -> None:
    (tmp_path / "fence.toml").write_text('[server]\nname = "seats"\ncommand = ["none"]\n')
    (tmp_path / "gone").mkdir()
    begin = "import os, sys; os.rmdir(os.getcwd()); os.execv(sys.argv[1], sys.argv[1:])"
    told = subprocess.run(
        [sys.executable, "-c", begin, *command_line("mcp", str(tmp_path / "fence.toml"))],
        env={**environment(), "XDG_STATE_HOME": str(tmp_path / "state")},
        cwd=tmp_path / "gone",
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert told.returncode == 2
    assert told.stderr == "epochfence: the working directory was deleted: start the client in another one\n"

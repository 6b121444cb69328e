"""`epochfence mcp status` while calls are owed, and a first run with nothing but the config."""

import json
import socket
import subprocess
from pathlib import Path

import pytest

from tests.support.mcp_peers.mcp_client import Client, Fence, log_in_file, words
from tests.support.processes.verbs import command_line, environment
from tests.support.waiting import until

pytestmark = pytest.mark.integration

BOOK = """
[tools.book]
timeout_s = 0.5
undo = "cancel_booking"
undo_arguments = { reference = "$.result.structuredContent.reference" }
"""


def late(client: Client, tool: str, **arguments: str) -> str:
    """Call a tool that does not answer in time. A slow machine may not even begin it."""
    while "was not started" in (said := words(client.call(tool, **arguments))):
        pass
    return said


def test_status_shows_an_owed_undo_until_it_is_done(tmp_path: Path) -> None:
    with Fence(tmp_path / "own", BOOK, linger_s=600, **log_in_file(tmp_path)) as fence, fence.client() as client:
        late(client, "book", seat="1", say_when="said")
        running = fence.verb("status")
        assert "its daemon runs, open calls: 1" in running.stdout
        assert f"is being undone   by {socket.gethostname()[:40]}-" in running.stdout
        assert running.returncode == 0
        fence.let("said")
        until(lambda: "open calls: 0" in fence.verb("status").stdout, "the seat to be free")


def test_status_shows_a_call_without_an_undo_until_a_person_has_looked(tmp_path: Path) -> None:
    log = log_in_file(tmp_path)
    with Fence(tmp_path / "own", "[tools.mail]\ntimeout_s = 0.5\n", **log) as fence, fence.client() as client:
        late(client, "mail", to="somebody", say_when="never")
        until(lambda: "a person must look" in fence.verb("status").stdout, "a person to be asked")
        asked = fence.verb("status", "--json")
        assert asked.returncode == 1
        (call,) = json.loads(asked.stdout)["calls"]
        assert call["tool"] == "seats/mail"

        def resolve() -> bool:
            command = command_line("resolve", call["call_id"], "--no-effect")
            run = subprocess.run(command, env={**environment(), **log}, capture_output=True, timeout=60, check=False)
            assert run.returncode == 0 or b"can still land" in run.stderr, run.stderr
            return run.returncode == 0

        until(resolve, "the landing window to end")
        assert "open calls: 0" in fence.verb("status").stdout


def test_status_does_not_say_that_a_call_runs_or_is_being_undone_without_a_daemon(tmp_path: Path) -> None:
    tools = BOOK + "[tools.mail]\n"
    with Fence(tmp_path / "own", tools, linger_s=600, **log_in_file(tmp_path)) as fence, fence.client() as client:
        client.begin("mail", to="somebody", say_when="never")
        until(lambda: fence.done() != [], "the mail to be sent")
        late(client, "book", seat="1", say_when="never")
        fence.kill_daemon()
        status = fence.verb("status", "--json")
        with fence.client():
            pass  # its daemon ends the server of the killed one
    calls = json.loads(status.stdout)["calls"]
    states = sorted((one["tool"], one["state"]) for one in calls)
    assert (status.returncode, states) == (1, [("seats/book", "is not undone yet"), ("seats/mail", "was cut off")])
    assert all("start the client" in one["waits"] for one in calls)


def test_a_first_run_needs_nothing_but_the_config(tmp_path: Path) -> None:
    """The log is a file where the user's data is, and a processor runs as long as it is needed."""
    places = {"XDG_DATA_HOME": str(tmp_path / "data"), "EPOCHFENCE_BROKER_DIR": str(tmp_path / "no-broker")}
    with Fence(tmp_path / "own", BOOK, linger_s=600, **places) as fence, fence.client() as client:
        late(client, "book", seat="1", say_when="said")
        fence.let("said")
        until(lambda: fence.held() == [], "the seat to be free")
        assert (tmp_path / "data" / "epochfence" / "agent.epochfence").exists()

"""`epochfence mcp -- COMMAND` and `epochfence mcp URL`, as a client starts them."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from epochfence.mcp_proxy.authoring.generated_config import write_default_config
from epochfence.mcp_proxy.client_environment import SERVER_VARIABLE
from epochfence.mcp_proxy.config import read_config
from tests.support.mcp_peers import mcp_server
from tests.support.mcp_peers.user_home import User
from tests.support.waiting import until


@pytest.fixture
def user(tmp_path: Path) -> Iterator[User]:
    user = User(tmp_path)
    yield user
    user.kill_daemons()


def test_the_next_client_gets_the_answer_of_a_dead_one_and_the_next_daemon_tells_of_a_lost_call(user: User) -> None:
    with user.client() as dying, user.client() as client:
        dying.begin("book", seat="1", take_when="go")
        until(lambda: "begin 1" in mcp_server.done(user.data), "the call")
        dying.die()
        client.result(client.ask("ping"))  # the daemon has read the other client's end before this
        again = client.begin("book", seat="1", take_when="go")
        (user.data / "go").touch()
        assert "The tool has run once" in client.result(again)["content"][-1]["text"]
        client.begin("book", seat="2", take_when="never")
        until(lambda: "begin 2" in mcp_server.done(user.data), "the call")
        user.kill_daemons()
    with user.client() as client:
        assert "was not run again" in client.call("book", seat="2", take_when="never")["content"][0]["text"]
        until(lambda: "a person must look" in user.verb("mcp", "status").stdout, "the alarm")
    assert [line for line in mcp_server.done(user.data) if "begin" in line] == ["begin 1", "begin 2"]


@pytest.mark.parametrize(
    ("command", "name"),
    [
        (["npx", "-y", "@modelcontextprotocol/server-memory@1.2"], "server-memory"),
        (["docker", "run", "-i", "--rm", "-e", "TOKEN=secret", "--env", "secret", "mcp/git:latest"], "git"),
        (["uvx", "--from", "secret", "mcp-server-sqlite", "--key", "secret"], "mcp-server-sqlite"),
        (["python3", "-m", "notes.server"], "notes.server"),
        (["https://user:secret@mcp.example.com/secret"], "mcp.example.com"),
        (["npx"], "server"),
    ],
)
def test_the_name_in_the_log_is_that_of_the_server(tmp_path, monkeypatch, command: list[str], name: str) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv(SERVER_VARIABLE, "")
    path = write_default_config(command)
    assert "secret" not in path.read_text()
    server = read_config(path).server
    assert (server.name[:-9], server.command or [server.url], path.stat().st_mode & 0o777) == (name, command, 0o600)


@pytest.mark.parametrize(
    ("words", "code", "why"),
    [
        (["--"], 2, "name a config, a URL, or the server's command line"),
        (["fence.toml", "--", "server", "-v"], 2, "either the config fence.toml or a server"),
        (["serve", "--", "missing.toml"], 1, "missing.toml"),
        (["--", "no-such-server", "--help"], 1, "'no-such-server' cannot be started"),
        (["http://[1"], 2, "no valid host"),
    ],
)
def test_wrong_words_are_told(user: User, words: list[str], code: int, why: str) -> None:
    told = user.verb("mcp", *words)
    assert (told.returncode, why in told.stderr) == (code, True), told.stderr

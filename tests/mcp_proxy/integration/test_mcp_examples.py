"""The configs in examples/mcp: each can be read, and those of servers that run here are tried against them."""

import json
import re
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from epochfence.mcp_proxy.config import read_config
from tests.support.mcp_peers import held_answers, node_packages
from tests.support.mcp_peers.api_backend import ApiBackend
from tests.support.mcp_peers.api_servers import SERVERS, create_fence
from tests.support.mcp_peers.mcp_client import Client, Fence, log_in_file, words
from tests.support.processes.verbs import ROOT, command_line, environment
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="programs")]

CONFIGS = sorted((ROOT / "examples" / "mcp").glob("*.toml"))


def test_there_are_ten() -> None:
    assert len(CONFIGS) == 10


@pytest.mark.parametrize("path", CONFIGS, ids=lambda path: path.stem)
def test_a_config_can_be_read_and_says_what_it_cannot_undo(path: Path) -> None:
    assert read_config(path).server.name == path.stem
    assert "# Cannot be undone: " in path.read_text("utf-8")


def with_example(fence: Fence, name: str) -> Fence:
    text = (ROOT / "examples" / "mcp" / f"{name}.toml").read_text("utf-8")
    fence.config.write_text(re.sub(r"(?m)^command = .*", lambda _: f"command = {json.dumps(fence.server)}", text))
    return fence


@contextmanager
def serving(fence: Fence) -> Iterator[Client]:
    """Check that the config fits its server and needs no further pattern. Afterwards, no call may be open."""
    checked = fence.verb("check", "--json")
    tools = [json.loads(line) for line in checked.stdout.splitlines()]
    assert (bool(tools), checked.returncode) == (True, 0), checked.stdout + checked.stderr
    assert {need for tool in tools for need in tool["needs"]} <= {"reads"}
    with fence, fence.client() as client:
        client.result(client.ask("tools/list"))
        yield client
        until(lambda: "open calls: 0" in fence.verb("status").stdout, "all calls to end", 60)


def run(fence: Fence, *arguments: str) -> "subprocess.CompletedProcess[str]":
    variables = environment() | fence.variables
    return subprocess.run(command_line(*arguments), env=variables, capture_output=True, text=True, timeout=90)


def find_calls(fence: Fence) -> list[dict[str, Any]]:
    return [json.loads(line) for line in run(fence, "audit", "find", "--since", "1h", "--json").stdout.splitlines()]


def undo(fence: Fence, *tools: str) -> None:
    """Undo the successful call of each tool, in this order."""
    done = {call["tool"].partition("/")[2]: call["call_id"] for call in find_calls(fence) if call["outcome"] == "done"}
    for tool in tools:
        undone = run(fence, "undo", done[tool], "--apply")
        assert undone.returncode == 0, undone.stdout + undone.stderr


def test_memory_undoes_only_what_each_call_has_added(tmp_path: Path) -> None:
    old = {"name": "Ada", "entityType": "person", "observations": ["old"]}
    file = tmp_path / "memory.jsonl"
    file.write_text(json.dumps({"type": "entity", **old}))
    fence = Fence(
        tmp_path, "", server=node_packages.server("server-memory"), MEMORY_FILE_PATH=str(file), **log_in_file(tmp_path)
    )
    with serving(with_example(fence, "memory")) as client:
        assert "not found" in words(
            client.call("add_observations", observations=[{"entityName": "Cy", "contents": []}])
        )
        client.call("create_entities", entities=[old, old | {"name": "Bob"}])
        client.call("create_relations", relations=[{"from": "Ada", "to": "Cy", "relationType": "knows"}])
        client.call("add_observations", observations=[{"entityName": "Ada", "contents": ["old", "new"]}])
        undo(fence, "add_observations", "create_relations", "create_entities")
        assert client.call("read_graph")["structuredContent"] == {"entities": [old], "relations": []}


def test_filesystem_moves_and_writes_back_but_spares_a_later_edit(tmp_path: Path) -> None:
    notes = tmp_path / "files" / "notes.txt"
    notes.parent.mkdir()
    notes.write_text("old")
    server = node_packages.server("server-filesystem", str(notes.parent))
    fence = with_example(Fence(tmp_path, "", server=server, **log_in_file(tmp_path)), "filesystem")
    with serving(fence) as client:
        assert "Access denied" in words(client.call("write_file", path=str(tmp_path / "outside"), content="new"))
        client.call("write_file", path=str(notes), content="new")
        client.call("move_file", source=str(notes), destination=f"{notes}.moved")
        undo(fence, "move_file")
        notes.write_text("edited by hand")
        (write,) = [
            call["call_id"] for call in find_calls(fence) if call["outcome"] == "done" and "write" in call["tool"]
        ]
        assert (run(fence, "undo", write, "--apply").returncode, notes.read_text()) == (1, "edited by hand")
        forced = run(fence, "resolve", write, "--force")
        assert forced.returncode == 0, forced.stderr
    assert {file.name: file.read_text() for file in notes.parent.iterdir()} == {"notes.txt": "old"}


def test_notion_puts_a_page_into_the_trash(tmp_path: Path) -> None:
    """The server is real, and its API is a stand-in."""
    notion = SERVERS["notion"]
    with ApiBackend() as backend:
        fence = with_example(create_fence(tmp_path, notion, backend, ""), "notion")
        with serving(fence) as client:
            client.call(notion.tool, **notion.arguments)
            undo(fence, notion.tool)
            assert (backend.objects, len(backend.trash)) == ({}, 1)


def from_pypi(folder: Path, name: str, held_tool: str, *arguments: str) -> Fence:
    """A server at the version that its example names. The answers of `held_tool` wait while the file `hold` exists."""
    (version,) = re.findall(rf"mcp-server-{name} ([\d.]+\d)", (ROOT / "examples" / "mcp" / f"{name}.toml").read_text())
    uvx = [str(Path(sys.prefix, "bin", "uvx")), "--constraints", str(ROOT / "constraints" / "toolkits.txt")]
    uvx += ["--with", "gitpython==3.1.60"]  # its newest versions refuse the Git of most distributions
    server = [*uvx, f"mcp-server-{name}@{version}", *arguments]
    subprocess.run([*server, "--help"], capture_output=True, timeout=300, check=True)  # installs it
    holding = [sys.executable, held_answers.__file__, held_tool, str(folder / "hold")]
    return with_example(Fence(folder, "", server=[*holding, *server], **log_in_file(folder)), name)


def time_out_and_retry(fence: Fence, client: Client, has_effect: Any, tool: str, **arguments: Any) -> str:
    (fence.folder / "hold").touch()
    try:
        number = client.begin(tool, **arguments)
        until(has_effect, "the write", 60)
        cancellation = {"requestId": number, "reason": "Request timed out"}
        client.say({"method": "notifications/cancelled", "params": cancellation})
        retry = client.begin(tool, **arguments)
    finally:
        (fence.folder / "hold").unlink()
    return words(client.result(retry))


@pytest.mark.rotating(one_in=2)
def test_sqlite_passes_its_reads_and_does_not_double_a_lost_write(tmp_path: Path) -> None:
    fence = from_pypi(tmp_path, "sqlite", "write_query", "--db-path", str(tmp_path / "data.db"))
    with serving(fence) as client, closing(sqlite3.connect(tmp_path / "data.db")) as database:
        client.call("create_table", query="CREATE TABLE orders (item)")
        assert "no such table" in words(client.call("write_query", query="INSERT INTO missing VALUES (1)"))

        def count() -> int:
            return int(database.execute("SELECT count(*) FROM orders").fetchall()[0][0])

        told = time_out_and_retry(fence, client, count, "write_query", query="INSERT INTO orders VALUES ('tea')")
        assert ("The tool has run once" in told, count()) == (True, 1)
        assert words(client.call("read_query", query="SELECT * FROM orders")) == "[{'item': 'tea'}]"
        assert "sqlite/read_query" not in {call["tool"] for call in find_calls(fence)}


@pytest.mark.rotating(one_in=2)
def test_git_does_not_double_a_lost_commit(tmp_path: Path) -> None:
    def git(*arguments: str) -> str:
        return subprocess.check_output(["git", "-C", str(repository), *arguments], text=True)

    (repository := tmp_path / "repository").mkdir()
    (repository / "notes.txt").touch()
    for line in (
        "init -q",
        "config user.name test",
        "config user.email test@example.com",
        "commit -q --allow-empty -m a",
    ):
        git(*line.split())
    fence = from_pypi(tmp_path, "git", "git_commit")
    with serving(fence) as client:
        added = client.call("git_add", repo_path=str(repository), files=["notes.txt"])
        assert not added["isError"], added

        def count() -> int:
            return int(git("rev-list", "--count", "HEAD")) - 1

        told = time_out_and_retry(fence, client, count, "git_commit", repo_path=str(repository), message="b")
        assert ("The tool has run once" in told, count()) == (True, 1)

"""`epochfence mcp probe` on the server of `tests.support.mcp_peers.mcp_server`, with no cluster."""

import re
from pathlib import Path

import pytest

from tests.support.mcp_peers import mcp_server
from tests.support.mcp_peers.mcp_client import Fence
from tests.support.processes.verbs import run_verb

pytestmark = pytest.mark.integration

TOOLS = """
[tools.book]
undo = "cancel_booking"
undo_arguments = { reference = "$.result.structuredContent.reference" }
[tools.mail]
[tools.write]
before = "read"
before_arguments = { name = "$.arguments.name" }
undo = "write"
undo_arguments = { name = "$.arguments.name", text = "$.before.text" }
"""


def test_a_late_call_is_left_standing_without_the_fence_alone(tmp_path: Path) -> None:
    with Fence(tmp_path, TOOLS) as fence:
        shown = run_verb("mcp", "probe", str(fence.config), "book", '{"seat": "12"}')
        assert b"with --apply, book is called up to 11 times" in shown.stdout
        assert not fence.data.exists()
        fence.data.mkdir()
        fence.let("odd")  # a server that prints its log among its answers
        probed = run_verb("mcp", "probe", str(fence.config), "book", '{"seat": "12"}', "--apply")
        assert probed.returncode == 0, probed.stderr
        without, fenced = probed.stdout.decode().split("With the fence")
        assert "the effect was LEFT STANDING" in without
        assert "is told: book was not done" in fenced
        assert re.search(r"server  gets cancel_booking .*\n.*cancel_booking says: free\n  the undo has run", fenced)
        assert "has proved nothing" in fenced
        assert "nothing was left" not in fenced
        calls = [one.partition(" ")[0] for one in mcp_server.done(fence.data) if "/" not in one]
        assert calls == ["begin", "book", "cancel"] * 2
        assert fence.held() == []


def test_content_that_the_probe_overwrites_is_written_back(tmp_path: Path) -> None:
    with Fence(tmp_path, TOOLS) as fence:
        fence.data.mkdir()
        (fence.data / "note").write_text("old")
        probed = run_verb("mcp", "probe", str(fence.config), "write", '{"name": "note", "text": "new"}', "--apply")
        assert (fence.data / "note").read_text() == "old"
        assert probed.returncode == 0, probed.stderr
        assert fence.done().count("write note") == 6, "three calls, each with its undo"
        assert b"nothing was left" in probed.stdout


def test_an_effect_that_the_probe_could_not_undo_is_told(tmp_path: Path) -> None:
    with Fence(tmp_path, TOOLS) as fence:
        fence.data.mkdir()
        fence.let("no-undo")
        probed = run_verb("mcp", "probe", str(fence.config), "book", '{"seat": "12"}', "--apply", timeout_s=30)
        assert (probed.returncode, fence.held()) == (1, ["12"])
        assert b"nothing was left" not in probed.stdout
        assert b"the provider is away. Undo this call of book yourself" in probed.stderr


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (["mail", "{}"], b"nothing undoes 'mail'. Set `undo` in [tools.mail] first"),
        (["read", "{}"], b"has no table for 'read'. Add [tools.read] with an `undo`"),
        (["write", '{"name": "new", "text": "x"}'], b"$.before.text has no value, so the probe could not undo"),
        (["book", "[1]"], b"the arguments must be a JSON object"),
    ],
)
def test_a_probe_that_cannot_run_is_refused(tmp_path: Path, arguments: list[str], why: bytes) -> None:
    with Fence(tmp_path, TOOLS) as fence:
        refused = run_verb("mcp", "probe", str(fence.config), *arguments, "--apply")
        assert refused.returncode == 2
        assert why in refused.stderr
        assert not (fence.data / "new").exists()

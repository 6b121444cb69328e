"""The configs in examples/mcp: each can be read, and those of servers that are here fit them."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from epochfence.mcp_proxy.config import read_config
from tests.support.mcp_peers import node_packages
from tests.support.processes.verbs import ROOT, command_line, environment

pytestmark = pytest.mark.integration

CONFIGS = sorted((ROOT / "examples" / "mcp").glob("*.toml"))


def test_there_are_ten() -> None:
    assert len(CONFIGS) == 10


@pytest.mark.parametrize("path", CONFIGS, ids=lambda path: path.stem)
def test_a_config_can_be_read_and_says_what_it_cannot_undo(path: Path) -> None:
    assert read_config(path).server.name == path.stem
    assert "# Cannot be undone: " in path.read_text("utf-8")


@pytest.mark.parametrize("name", ["memory", "filesystem"])
def test_a_config_fits_its_server(name: str, tmp_path: Path) -> None:
    command = node_packages.server(f"server-{name}", *([str(tmp_path)] if name == "filesystem" else []))
    text = (ROOT / "examples" / "mcp" / f"{name}.toml").read_text("utf-8")
    (tmp_path / "fence.toml").write_text(
        re.sub(r"(?m)^command = .*", f"command = {json.dumps(command)}", text), "utf-8"
    )
    checked = subprocess.run(
        command_line("mcp", "check", "--json", str(tmp_path / "fence.toml")),
        env={**environment(), "XDG_STATE_HOME": str(tmp_path)},
        capture_output=True,
        timeout=60,
        check=False,
    )
    tools = [json.loads(line) for line in checked.stdout.splitlines()]
    assert tools, checked.stderr
    assert [one["tool"] for one in tools if one["has_effect"] and not one["fenced"]] == []
    assert {warning for one in tools for warning in one["warnings"]} == set()

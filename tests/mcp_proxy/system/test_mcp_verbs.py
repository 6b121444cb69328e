"""The verbs of `epochfence mcp` with a file or an address that they cannot use."""

import socket
from pathlib import Path

from tests.support.mcp_peers.mcp_client import Fence
from tests.support.processes.verbs import run_verb


def test_check_does_not_report_a_config_that_it_could_not_write(tmp_path: Path) -> None:
    fence = Fence(tmp_path, "")
    fence.config = tmp_path / "missing" / "fence.toml"
    ran = fence.verb("check", "--apply", "--", *fence.server)
    assert "written to" not in ran.stdout
    assert ran.returncode == 2
    assert ran.stderr.endswith(
        f"epochfence: cannot write {fence.config}: No such file or directory. "
        "Check that its directory exists and is writable\n"
    )


def test_the_status_of_a_missing_config_is_wrong_use(tmp_path: Path) -> None:
    ran = run_verb("mcp", "status", str(tmp_path / "none.toml"))
    assert (ran.returncode, ran.stdout) == (2, b"")


def test_a_port_that_cannot_be_used_is_wrong_use(tmp_path: Path) -> None:
    fence = Fence(tmp_path, "", EPOCHFENCE_MCP_TOKEN="t")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        for address in (f"127.0.0.1:{port}", f"127.0.0.1:{port + 65_536}"):
            ran = fence.verb("serve", "--listen", address)
            assert ran.returncode == 2, ran.stderr
            assert address in ran.stderr.splitlines()[-1]

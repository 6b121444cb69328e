"""`mcp check` and `mcp probe` show each tool that counts as a read by its name alone."""

import json
import subprocess
import sys

import pytest

from epochfence.mcp_proxy.authoring.drafts import format_new_config
from tests.support.processes.verbs import environment

SERVER = """
import json, sys

tools = [{"name": name} for name in ("list_item_for_sale", "toggle_read", "check_out", "get_ticket", "send")]
tools.append({"name": "get_item", "annotations": {"readOnlyHint": True}})
tools.append({"name": "get_lock", "annotations": {"readOnlyHint": False}})
for request in map(json.loads, sys.stdin):
    result = {"protocolVersion": "2025-11-25", "capabilities": {"tools": {}}, "tools": tools}
    if "id" in request:
        print(json.dumps({"jsonrpc": "2.0", "id": request["id"], "result": result}), flush=True)
"""


@pytest.fixture
def mcp(tmp_path):
    config, server = tmp_path / "fence.toml", tmp_path / "server.py"
    server.write_text(SERVER)
    config.write_text(format_new_config(config, [sys.executable, str(server)]) + "[tools.send]\n[tools.get_ticket]\n")

    def run(verb, *words):
        command = [sys.executable, "-m", "epochfence", "mcp", verb, str(config), *words]
        variables = environment() | {"XDG_STATE_HOME": str(tmp_path / "state")}
        return subprocess.run(command, env=variables, cwd=tmp_path, capture_output=True, text=True, timeout=60)

    return run


def test_check_marks_those_without_a_table(mcp):
    marked = [line.split()[0] for line in mcp("check").stdout.splitlines() if "by its name alone" in line]
    assert marked == ["list_item_for_sale", "toggle_read", "check_out"]
    tools = map(json.loads, mcp("check", "--json").stdout.splitlines())
    assert [tool["tool"] for tool in tools if tool["read_by_name"]] == marked


def test_probe_names_those_that_it_may_call(mcp):
    probed = mcp("probe", "send", "--apply", "--ignore", "get_ticket")
    assert "by their name alone, and may be called: list_item_for_sale, toggle_read. " in probed.stderr

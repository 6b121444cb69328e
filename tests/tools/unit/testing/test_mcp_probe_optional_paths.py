"""`mcp probe` with an undo that takes an optional value from the result."""

import asyncio
import json
import sys
from pathlib import Path

import pytest

from epochfence.mcp_proxy.authoring.check import format_new_config
from epochfence.testing.probing.mcp import probe
from tests.support.mcp_peers import store_server

TABLE = """
[tools.create_contact]
undo = "delete_contact"
undo_arguments = { id = "$.result.structuredContent.id", revision = "$.result.structuredContent.revision?" }
"""


def test_the_call_is_undone_if_the_result_lacks_an_optional_value(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(probe, "DEADLINE_S", 0)
    store, config = tmp_path / "store.json", tmp_path / "fence.toml"
    store.write_text(json.dumps({"old": "years of work"}))
    command = [sys.executable, store_server.__file__, str(store), "contacts"]
    config.write_text(format_new_config(config, command).replace("reads = []", store_server.READS) + TABLE)

    contact_probe = probe.McpProbe(config, "create_contact", {"text": "Ada", "mode": "new"}, lambda _: None)
    asyncio.run(contact_probe.run_unfenced())

    assert contact_probe.is_proven
    assert json.loads(store.read_text()) == {"old": "years of work"}

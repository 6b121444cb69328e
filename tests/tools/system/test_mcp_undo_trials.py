"""`mcp probe` on right and wrong undos, on a server with the habits of public ones."""

import asyncio
import json
import shlex
import sys
from pathlib import Path
from typing import Any

import pytest

from epochfence.errors import EpochfenceError, UsageError
from epochfence.mcp_proxy.authoring import check
from epochfence.mcp_proxy.fence.undo_plan import ToolRequest
from epochfence.testing.probing.mcp import probe
from tests.support.mcp_peers import store_server
from tests.support.mcp_peers.mcp_client import Fence, log_in_file

STORE = {"old": "years of work", "rows": ["a", "b", "c"]}
OLD_WRITE_BACK = """
[tools.put]
before = "get"
before_arguments = { key = "$.arguments.key" }
undo = "put"
undo_arguments = { key = "$.arguments.key", value = "$.before.text" }
"""
TABLES = {
    "put": OLD_WRITE_BACK
    + """
before_absent = "Key not found: .*"
undo_new = "delete"
undo_new_arguments = { key = "$.arguments.key" }
absent = "no such key"
""",
    "create_note": """
[tools.create_note]
harmless = "already|retired"
before = "read_note"
before_arguments = { path = "$.arguments.path" }
before_absent = "does not exist"
undo_new = "delete_note"
undo_new_arguments = { path = "$.arguments.path" }
""",
    "add_tags": """
[tools.add_tags]
harmless = "already"
undo = "remove_tags"
undo_arguments = { tags = "$.result.structuredContent.tags" }
""",
    "create_contact": """
[tools.create_contact]
undo = "delete_contact"
undo_arguments = { id = "$.result.structuredContent.id" }
""",
}


class Store:
    """A server with its state, and its config."""

    def __init__(self, folder: Path, *habits: str, tools: str = "".join(TABLES.values())) -> None:
        self.file, self.config = folder / "store.json", folder / "fence.toml"
        self.file.write_text(json.dumps(STORE))
        self.command = [sys.executable, store_server.__file__, str(self.file), *habits]
        head = check.format_new_config(self.config, self.command)
        self.config.write_text(head.replace("reads = []", store_server.READS) + tools)

    @property
    def state(self) -> Any:
        return json.loads(self.file.read_text())

    def probe(self, tool: str, **arguments: Any) -> probe.McpProbe:
        """The half of the probe that judges the undo."""
        acted = probe.McpProbe(self.config, tool, arguments, lambda _: None)
        asyncio.run(acted.run_unfenced())
        assert self.state == STORE
        return acted


@pytest.fixture(autouse=True)
def _own_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(probe, "DEADLINE_S", 0)


@pytest.mark.parametrize(
    ("tool", "arguments"),
    [
        ("put", {"key": "new", "value": "v"}),
        ("put", {"key": "old", "value": "v"}),
        ("create_note", {"path": "new"}),
        ("add_tags", {"tags": ["new"]}),
        ("create_contact", {"text": "Ada"}),
    ],
)
def test_a_right_undo_is_proven(tmp_path: Path, tool: str, arguments: dict[str, Any]) -> None:
    assert Store(tmp_path, "tags", "contacts").probe(tool, **arguments).is_proven


def test_an_undo_with_only_constants_is_not_sent(tmp_path: Path) -> None:
    store = Store(tmp_path, "contacts", tools=TABLES["create_contact"].replace("$.result.structuredContent.id", "old"))
    with pytest.raises(UsageError, match="only constants"):
        store.probe("create_contact", text="Ada")


def test_a_wrong_undo_is_reported_under_the_name_of_its_check(tmp_path: Path) -> None:
    table = store_server.READS + '\n[tools.put]\nundo = "delete"\nundo_arguments = { key = "$.arguments.key" }\n'
    with Fence(tmp_path, table, server=Store(tmp_path).command, **log_in_file(tmp_path)) as fence:
        probed = fence.verb("probe", "put", '{"key": "new", "value": "v"}', "--apply")
    assert probed.returncode == 1
    for part in ("FAILED undo-spares-equal-call", "server: gets delete", "usual fix:", "2 by the tool, 1 by its undo"):
        assert part in probed.stdout, probed.stdout + probed.stderr


@pytest.mark.parametrize(
    ("habit", "tools", "call", "why"),
    [
        ("plain", OLD_WRITE_BACK, ("put", {"key": "new", "value": "v"}), "seems to have found nothing"),
        ("german", OLD_WRITE_BACK, ("put", {"key": "new", "value": "v"}), "before_absent = .Unter .. steht nichts"),
        ("framed", OLD_WRITE_BACK, ("put", {"key": "old", "value": "v"}), "would store more than the old value"),
        (
            "plain",
            '[tools.insert_rows]\nundo = "delete_rows"\nundo_arguments = { start = "$.arguments.start" }\n',
            ("insert_rows", {"start": 1, "count": 3}),
            "does not pass 'count' on",
        ),
        (
            "overwrites",
            '[tools.create_note]\nundo = "delete_note"\nundo_arguments = { path = "$.arguments.path" }\n',
            ("create_note", {"path": "new"}),
            "WRONG for an object that existed",
        ),
    ],
)
def test_a_wrong_undo_of_an_older_config_is_found_and_destroys_nothing(
    tmp_path: Path, habit: str, tools: str, call: tuple[str, dict[str, Any]], why: str
) -> None:
    store = Store(tmp_path, habit, tools=tools)
    with pytest.raises(EpochfenceError, match=why):
        store.probe(call[0], **call[1])
    assert store.state == STORE


@pytest.mark.parametrize(
    ("before", "call", "after"),
    [
        (STORE, ("add_tags", {"tags": ["new"]}), STORE | {"rows": ["a", "b", "c", "new"]}),
        ({"rows": []}, ("add_tags", {"tags": ["new"]}), {"rows": []}),
        (STORE, ("create_contact", {"text": "years of work"}), STORE),
        (STORE, ("create_contact", {"text": "Ada"}), STORE),
    ],
    ids=["a list with old items", "a list that was empty", "a known contact", "a new contact"],
)
def test_an_answer_that_names_old_things_proves_nothing_and_they_stay(tmp_path: Path, before, call, after) -> None:
    store = Store(tmp_path, "tags", "all-tags", "contacts", "known-contacts")
    store.file.write_text(json.dumps(before))
    with pytest.raises(EpochfenceError, match="the undo is WRONG"):
        store.probe(call[0], **call[1])
    assert store.state == after


def test_a_probe_does_not_remove_an_old_thing_whose_id_is_a_number(tmp_path: Path) -> None:
    store = Store(tmp_path, "contacts", "known-contacts", "numbers")
    store.file.write_text(json.dumps({"7": "Ada"}))
    with pytest.raises(EpochfenceError, match="It was not sent"):
        store.probe("create_contact", text="Ada")
    assert store.state["7"] == "Ada"


def test_only_a_read_without_required_arguments_warns(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    reads = [ToolRequest("get", {}), ToolRequest("get", {"key": "new"})]
    acted = probe.McpProbe(Store(tmp_path).config, "put", {"key": "new", "value": "v"}, lambda _: None, reads)
    with pytest.raises(EpochfenceError, match="disconnected"):  # this server crashes on a missing argument
        asyncio.run(acted.run_unfenced())
    [warning] = [line for line in capfd.readouterr().err.splitlines() if "--read" in line]
    assert """arguments: key. Write --read 'get {"key": "..."}'""" in warning


@pytest.mark.parametrize(
    ("undo", "arguments", "fix", "calls"),
    [
        ("delete_contact", 'name = "$.result.json.id"', "needs 'id'", 0),
        ("delete_contakt", 'id = "$.result.json.id"', "Did you mean", 0),
        ("delete_contact", 'id = "$.result.json.number"', "The answer has ..result.structuredContent.id", 1),
    ],
)
def test_no_write_follows_once_the_undo_is_known_to_be_impossible(tmp_path: Path, undo, arguments, fix, calls) -> None:
    table = f'[tools.create_contact]\nundo = "{undo}"\nundo_arguments = {{ {arguments} }}\n'
    store = Store(tmp_path, "contacts", tools=table)
    acted = probe.McpProbe(store.config, "create_contact", {"text": "Ada"}, lambda _: None)
    with pytest.raises(EpochfenceError, match=fix):
        asyncio.run(acted.run_unfenced())
    report = acted.build_report()
    left = store.state.keys() - STORE.keys()
    assert len(left) == report.calls == calls
    assert all(name in report.left_behind for name in left)
    assert set(report.passed) <= {"effect-is-visible"}


@pytest.mark.parametrize(
    ("habit", "line", "passed"),
    [
        ("once", """create_note '{"path": "new"}'""", 2),
        ("plain", """put '{"key": "old", "value": "years of work"}'""", 3),
        ("plain", """put '{"key": "new", "value": "v"}' --read 'create_note {"path": "old"}'""", 1),
        ("plain", """put '{"key": "new", "value": "v"}' --read 'get {"key": "old"}'""", 4),
        ("query", """query '{"key": "old", "value": "v"}' --read 'query {"key": "old"}'""", 4),
    ],
    ids=["late call refused", "late call changes nothing", "read refused", "read of a neighbor", "one tool for both"],
)
def test_only_checks_that_really_happened_pass(tmp_path: Path, habit: str, line: str, passed: int) -> None:
    store = Store(
        tmp_path, habit, tools=OLD_WRITE_BACK.replace("put", "query") if habit == "query" else "".join(TABLES.values())
    )
    text = store.config.read_text()
    with Fence(tmp_path, "", server=store.command, **log_in_file(tmp_path)) as fence:
        fence.config.write_text(text)
        probed = fence.verb("probe", *shlex.split(line), "--apply")
    assert f"0 failed, {passed} passed" in probed.stdout, probed.stdout + probed.stderr
    assert ("INCOMPLETE" in probed.stdout) == (passed == 1)
    assert "--read" not in probed.stderr
    assert ("probe with another value" in probed.stdout) == ("years of work" in line)


def test_a_late_call_that_is_accepted_but_ignored_does_not_pass(tmp_path: Path, monkeypatch) -> None:
    store = Store(tmp_path, "once", "quiet")
    acted = probe.McpProbe(store.config, "create_note", {"path": "new"}, lambda _: None)
    asyncio.run(acted.run_unfenced())
    monkeypatch.setattr(probe, "DEADLINE_S", 1)  # with 0, the fence never starts the call
    assert not asyncio.run(acted.run_fenced())
    assert "undo-late-effect" not in acted.build_report().passed


DELETE_BY_NAME = '[tools.create_note]\nundo = "delete_note"\nundo_arguments = { path = "$.arguments.path" }\n'


@pytest.mark.parametrize(
    ("read_arguments", "message", "calls"),
    [
        ({}, "The probe changed nothing", 0),
        ({"folder": "typo"}, "not undone", 1),
        ({"folder": "notes"}, "seems to exist", 0),
    ],
    ids=["invalid read", "read of the wrong folder", "working read"],
)
def test_an_existing_object_survives_if_no_read_saw_it_appear(tmp_path: Path, read_arguments, message, calls) -> None:
    store = Store(tmp_path, "blind", "overwrites", tools=DELETE_BY_NAME)
    arguments, reads = {"path": "old", "content": STORE["old"]}, [ToolRequest("browse", read_arguments)]
    acted = probe.McpProbe(store.config, "create_note", arguments, lambda _: None, reads)
    with pytest.raises(EpochfenceError, match=message):
        asyncio.run(acted.run_unfenced())
    assert store.state == STORE
    assert len(acted.open_calls) == calls


def test_an_existing_object_survives_if_only_a_read_by_name_shows_it(tmp_path: Path) -> None:
    store = Store(tmp_path, "overwrites", tools=DELETE_BY_NAME)
    with pytest.raises(EpochfenceError, match="not undone"):
        store.probe("create_note", path="old", content=STORE["old"])
    assert store.state == STORE


def test_a_wrong_undo_names_every_read_that_differs(tmp_path: Path) -> None:
    store = Store(tmp_path, "overwrites", tools=DELETE_BY_NAME)
    acted = probe.McpProbe(store.config, "create_note", {"path": "old", "content": "other"}, lambda _: None)
    with pytest.raises(EpochfenceError):
        asyncio.run(acted.run_unfenced())
    report = " ".join(str(acted.build_report()).split())
    assert 'get {"key": "old"}' in report
    assert 'read_note {"path": "old"}' in report


def test_a_read_may_fail_until_the_call_creates_its_object(tmp_path: Path) -> None:
    store, reads = Store(tmp_path, tools=DELETE_BY_NAME), [ToolRequest("read_note", {"path": "new"})]
    acted = probe.McpProbe(store.config, "create_note", {"path": "new"}, lambda _: None, reads)
    asyncio.run(acted.run_unfenced())
    assert acted.is_proven
    assert store.state == STORE


def test_a_read_that_deletes_is_never_sent(tmp_path: Path) -> None:
    store, reads = Store(tmp_path), [ToolRequest("delete", {"key": "old"})]
    acted = probe.McpProbe(store.config, "put", {"key": "new", "value": "v"}, lambda _: None, reads)
    with pytest.raises(UsageError, match="--read delete seems to delete"):
        asyncio.run(acted.run_unfenced())
    assert store.state == STORE


def test_a_read_that_changes_the_state_is_reported(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    reads = [ToolRequest("lock_table", {})]
    acted = probe.McpProbe(Store(tmp_path).config, "put", {"key": "new", "value": "v"}, lambda _: None, reads)
    asyncio.run(acted.run_unfenced())
    assert "--read lock_table seems to write: list_rows" in capfd.readouterr().err
    assert "--read lock_table" in acted.build_report().left_behind

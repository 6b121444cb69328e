"""From `check --apply` over `probe` to an active undo, on a server with the habits of public ones."""

import asyncio
import json
import shlex
import sys
from pathlib import Path
from typing import Any

import pytest

from epochfence.errors import EpochfenceError, UsageError
from epochfence.mcp_proxy.authoring import check, probe
from epochfence.mcp_proxy.authoring.config_warnings import ConfigWarnings
from epochfence.mcp_proxy.authoring.drafts import format_new_config
from epochfence.mcp_proxy.config import ToolConfig, read_config
from epochfence.mcp_proxy.fence.undo_plan import NeedsPersonError, ToolRequest, build_undo_request
from epochfence.mcp_proxy.state_directory import get_daemon_files
from tests.support.mcp_peers import store_server
from tests.support.mcp_peers.mcp_client import Fence, log_in_file, words

STORE = {"old": "years of work", "rows": ["a", "b", "c"]}
OLD_WRITE_BACK = """
[tools.put]
before = "get"
before_arguments = { key = "$.arguments.key" }
undo = "put"
undo_arguments = { key = "$.arguments.key", value = "$.before.text" }
"""


class Store:
    """A server with its state, and a config that `check --apply` has written. `tools`: tables that it had before."""

    def __init__(self, folder: Path, *habits: str, tools: str = "") -> None:
        self.file, self.config = folder / "store.json", folder / "fence.toml"
        self.file.write_text(json.dumps(STORE))
        self.command = [sys.executable, store_server.__file__, str(self.file), *habits]
        self.config.write_text(format_new_config(self.config, self.command) + tools)
        self.check()

    @property
    def state(self) -> Any:
        return json.loads(self.file.read_text())

    def check(self) -> dict[str, ToolConfig]:
        check.apply_draft(self.config, "", asyncio.run(check.assess_tools(self.config)))
        return read_config(self.config).tools

    def probe(self, tool: str, **arguments: Any) -> ToolConfig:
        """The half of the probe that judges the undo. Returns the table after the next check."""
        acted = probe.McpProbe(self.config, tool, arguments, lambda _: None)
        asyncio.run(acted.run_unfenced())
        acted.save_proof()
        assert self.state == STORE
        return self.check()[tool]


@pytest.fixture(autouse=True)
def _own_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(probe, "DEADLINE_S", 0)


def answer(text: str) -> dict[str, Any]:
    return {"content": [{"type": "text", "text": text}]}


def test_a_guess_becomes_active_by_the_commands_that_its_comment_names(tmp_path: Path) -> None:
    store = Store(tmp_path)
    assert [name for name, tool in store.check().items() if tool.has_undo] == []
    assert store.check()["delete_note"].resource == {"file": ["$.arguments.path"]}
    assert {tool.in_doubt for tool in store.check().values()} == {"finish"}
    comment = next(line for line in store.config.read_text().splitlines() if "mcp probe" in line and " put " in line)
    text = store.config.read_text()
    with Fence(tmp_path, "", server=store.command, **log_in_file(tmp_path)) as fence:
        fence.config.write_text(text)
        probed = fence.verb("probe", *shlex.split(comment)[5:])
        assert probed.returncode == 0, probed.stderr
        assert "nothing was left" in probed.stdout
        assert "0 failed, 4 passed" in probed.stdout
        assert fence.verb("check", "--apply").returncode == 0
        assert "added to" not in fence.verb("check").stdout
        with fence.client() as client:
            refused = client.call("create_note", path="old", content="new")
            assert (refused["isError"], words(refused)) == (True, "there is such a note already")
    assert store.state == STORE
    assert [name for name, tool in store.check().items() if tool.has_undo] == ["put"]
    assert store.check()["put"].resource == store.check()["delete"].resource == {"key": ["$.arguments.key"]}
    assert [name for name, tool in store.check().items() if tool.in_doubt == "undo"] == ["put"]
    assert comment not in store.config.read_text()


def test_a_wrong_undo_is_reported_under_the_name_of_its_check(tmp_path: Path) -> None:
    table = '[tools.put]\nundo = "delete"\nundo_arguments = { key = "$.arguments.key" }\n'
    with Fence(tmp_path, table, server=Store(tmp_path).command, **log_in_file(tmp_path)) as fence:
        probed = fence.verb("probe", "put", '{"key": "new", "value": "v"}', "--apply")
    assert probed.returncode == 1
    for part in ("FAILED undo-spares-equal-call", "server: gets delete", "usual fix:", "2 by the tool, 1 by its undo"):
        assert part in probed.stdout, probed.stdout + probed.stderr


@pytest.mark.parametrize("key", ["new", "old"])
@pytest.mark.parametrize("habit", ["german", "framed", "as-json"])
def test_a_proven_write_back_stores_the_old_value_or_deletes(
    tmp_path: Path, habit: str, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    proven = Store(tmp_path, habit).probe("put", key=key, value="v")
    monkeypatch.setattr(store_server, "HABITS", [habit])

    def undo(store: dict[str, str]) -> object:
        return build_undo_request(
            proven, {"arguments": {"key": "k/1"}, "before": answer(store_server.get(store, "k/1"))}
        )

    assert undo({}) == ("delete", {"key": "k/1"})
    value = 'first "line"\nKey not found: k/1\n(end)'
    assert undo({"k/1": value}) == ("put", {"key": "k/1", "value": value})
    assert proven.absent == "Error: no such key .*"


def test_a_write_back_that_cannot_delete_is_not_tried_on_a_new_thing(tmp_path: Path) -> None:
    store = Store(tmp_path, "no-delete")
    with pytest.raises(UsageError, match="Probe another object: one that exists"):
        store.probe("put", key="new", value="v")
    proven = store.probe("put", key="old", value="v")
    with pytest.raises(NeedsPersonError, match="nothing to write back"):
        build_undo_request(proven, {"arguments": {"key": "k"}, "before": answer("Key not found: k")})


@pytest.mark.parametrize("habit", ["refuses", "overwrites"])
def test_a_proven_create_never_removes_a_thing_that_was_there(tmp_path: Path, habit: str) -> None:
    store = Store(tmp_path, habit)
    with pytest.raises(UsageError, match="one that does not exist"):
        store.probe("create_note", path="old", content="new")
    proven = store.probe("create_note", path="new.md", content="new")
    call = {"arguments": {"path": "a"}}
    assert build_undo_request(proven, call | {"before_error": "the note a does not exist"}) == (
        "delete_note",
        {"path": "a"},
    )
    for before in ({"before": answer("years of work")}, {"before_error": "the disk is busy"}, {}):
        with pytest.raises(NeedsPersonError):
            build_undo_request(proven, call | before)


def test_a_proven_undo_by_position_takes_the_count_and_needs_the_success(tmp_path: Path) -> None:
    proven = Store(tmp_path).probe("insert_rows", start=1, count=3)
    done = {"result": answer("Inserted 2 rows")}
    for arguments in ({"start": 0, "count": 2}, {"start": 0}):
        assert build_undo_request(proven, {"arguments": arguments} | done) == ("delete_rows", arguments)
    for end in ({}, {"result": answer("The sheet is protected")}):
        with pytest.raises(NeedsPersonError):
            build_undo_request(proven, {"arguments": {"start": 0}} | end)


def test_a_guess_that_is_wrong_for_an_existing_thing_stays_a_comment(tmp_path: Path) -> None:
    store = Store(tmp_path)
    with pytest.raises(EpochfenceError, match="WRONG for an object that existed before the call: list_rows"):
        store.probe("lock_table")
    assert store.state == STORE
    assert not store.check()["lock_table"].has_undo


def test_without_a_tool_that_reads_a_guess_is_not_tried(tmp_path: Path) -> None:
    store = Store(tmp_path, "no-rows")
    with pytest.raises(EpochfenceError, match="has proved nothing"):
        store.probe("insert_rows", start=1, count=3)
    ignoring = probe.McpProbe(
        Store(tmp_path).config, "insert_rows", {"start": 1}, lambda _: None, ignored_tools=["list_rows"]
    )
    with pytest.raises(EpochfenceError, match="has proved nothing"):
        asyncio.run(ignoring.run_unfenced())
    assert store.state == STORE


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


def test_serve_warns_once_of_an_older_guess_and_always_of_a_mistake(tmp_path: Path) -> None:
    tools = OLD_WRITE_BACK + '[tools.create_ntoe]\nundo = "delete_note"\nundo_arguments = { path = "result.path" }\n'
    with Fence(tmp_path, tools, server=Store(tmp_path).command, **log_in_file(tmp_path)) as fence:
        errors = []
        for _ in range(2):
            with fence.client() as client:
                client.result(client.ask("tools/list"))
            errors.append(client.errors.decode())
    assert ["[tools.put]: no probe on this machine has tried the undo" in one for one in errors] == [True, False]
    assert (
        "[tools.create_ntoe]: the server has no such tool, so this table fences nothing. Did you mean 'create_note'?"
        in errors[1]
    )
    assert "'result.path' is sent as literal text" in errors[1]


def test_an_undo_from_the_answer_is_active_only_after_its_probe_and_for_its_switches(tmp_path: Path) -> None:
    store = Store(tmp_path, "tags", "contacts")
    assert [name for name, tool in store.check().items() if tool.has_undo] == []
    assert store.probe("add_tags", tags=["new"]).undo_arguments == {"tags": "$.result.structuredContent.tags"}
    proven = store.probe("create_contact", text="Ada", mode="new")
    made = {"result": {"structuredContent": {"id": "7"}}}
    assert build_undo_request(proven, made | {"arguments": {"text": "Bo", "mode": "new"}}) == (
        "delete_contact",
        {"id": "7"},
    )
    with pytest.raises(NeedsPersonError, match='only known for calls with mode = "new"'):
        build_undo_request(proven, made | {"arguments": {"text": "Bo", "mode": "merge"}})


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
    assert not store.check()[call[0]].has_undo


def test_a_probe_does_not_remove_an_old_thing_whose_id_is_a_number(tmp_path: Path) -> None:
    store = Store(tmp_path, "contacts", "known-contacts", "numbers")
    store.file.write_text(json.dumps({"7": "Ada"}))
    with pytest.raises(EpochfenceError, match="It was not sent"):
        store.probe("create_contact", text="Ada")
    assert store.state["7"] == "Ada"


def test_a_write_back_that_would_lose_an_expiry_does_not_become_active(tmp_path: Path) -> None:
    proven = Store(tmp_path, "expiry").probe("put", key="new", value="v")
    assert (proven.undo, proven.undo_new) == (None, "delete")
    older = Store(tmp_path, "expiry", tools=OLD_WRITE_BACK)
    (put,) = [finding for finding in asyncio.run(check.assess_tools(older.config)) if finding.tool.name == "put"]
    assert "the server has 'expire', and the undo writes an old value back without its expiry" in put.warnings


@pytest.mark.parametrize("is_probed", [False, True])
def test_serve_warns_once_of_an_undo_from_the_answer_unless_it_is_proven(tmp_path: Path, is_probed: bool) -> None:
    tools = '[tools.add_tags]\nundo = "remove_tags"\nundo_arguments = { tags = "$.result.structuredContent.tags" }\n'
    store = Store(tmp_path, "tags", tools=tools)
    if is_probed:
        store.probe("add_tags", tags=["new"])
    said: list[str] = []
    for _ in range(2):
        place = get_daemon_files(store.config).create()
        ConfigWarnings(store.config, read_config(store.config), place, said.append).report_static_mistakes()
    assert ["An unproven undo can destroy data" in line for line in said] == [True] * (not is_probed)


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
        ("delete_contact", 'id = "$.result.id"', "Begin with", 0),
        ("delete_contact", 'id = "result.json.id"', "literal text", 0),
        ("delete_contact", 'id = "{{id}}"', "literal text", 0),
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
    store = Store(tmp_path, habit, tools=OLD_WRITE_BACK.replace("put", "query") if habit == "query" else "")
    text = store.config.read_text()
    with Fence(tmp_path, "", server=store.command, **log_in_file(tmp_path)) as fence:
        fence.config.write_text(text)
        probed = fence.verb("probe", *shlex.split(line), "--apply")
    assert f"0 failed, {passed} passed" in probed.stdout, probed.stdout + probed.stderr
    assert probed.returncode == ("INCOMPLETE" in probed.stdout) == (passed == 1)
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


@pytest.mark.parametrize(
    ("table", "call", "fix"),
    [
        ('undo = "delete_contact"\nundo_arguments = { id = "old" }', ("create_contact", {"text": "Ada"}), "constants"),
        ("", ("create_note", {"path": "old", "content": 5}), "`content` takes one value, as a string"),
    ],
)
def test_a_refusal_is_blamed_on_the_right_input(tmp_path: Path, table, call, fix, capfd) -> None:
    store = Store(tmp_path, "contacts", tools=f"[tools.{call[0]}]\n{table}\n")
    with pytest.raises(EpochfenceError) as raised:
        store.probe(call[0], **call[1])
    assert fix in f"{raised.value}{capfd.readouterr().err}"

"""The verbs on a log in a file, as a person types them: no broker, no Java, nothing started before."""

import json
import os
import re
import shlex
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from epochfence.errors import LogError
from epochfence.log.file.database import DEFAULT_PARTITIONS, LogFile
from epochfence.operations.compaction import exclusive_access
from epochfence.operations.diagnostics import doctor
from epochfence.settings import Settings
from tests.support.logs.file_clock import FastLog
from tests.support.logs.file_log import address, end_processors
from tests.support.processes.verbs import command_line, environment, run_verb, start_verb
from tests.support.waiting import until

CALL = '{"type":"tool_call","call_id":"7","tool":"reserve","timeout_ms":1000,"orphans":"REPORT"}\n'
LATE = '{"type":"timeout","call_id":"7","epoch":1}\n'
ANSWER = (
    '{"type":"result","call_id":"7","epoch":1,"incarnation":0,"outcome":"SUCCESS","payload":"seat 12","event_id":"r"}\n'
)
LATE_TOOL = """
import asyncio

from epochfence.clients import Compensator, FileJournal, Planner, connect


async def reserve(run):  # a tool that answers too late
    await asyncio.sleep(2)
    return b"seat 12"


async def release(undo):  # undoes a call of `reserve`
    print("released", undo.arguments)


async def main():
    async with connect("file:agent.epochfence") as log:
        async with (
            Compensator(log, {"reserve": release}, journal=FileJournal("agent.journal"), settle_ms=None),
            Planner(log) as planner,
        ):
            print(await planner.run(reserve, b"seat 12", timeout_ms=1_000))  # Compensating(…)


asyncio.run(main())
"""


def verb(folder: Path, *words: str, stdin: str = "", code: int = 0) -> str:
    ran = run_verb(*words, "--log", address(folder), stdin=stdin.encode())
    assert ran.returncode == code, ran.stderr.decode()
    return ran.stdout.decode()


def test_the_ghost_write_by_hand(folder: Path) -> None:
    assert verb(folder, "send", stdin=CALL + LATE + ANSWER).startswith("acknowledged 3 events")
    decided = [json.loads(line) for line in verb(folder, "decisions", "--json").splitlines()]
    assert [(one["verdict"], one["reason"]) for one in decided] == [
        ("OPEN", "NONE"),
        ("FENCE", "NONE"),
        ("REJECT", "STALE_EPOCH"),
    ]
    assert "COMPENSATING" in verb(folder, "table", "7")
    assert "VERIFIED" in verb(folder, "audit", "verify").splitlines()
    assert "STALE_EPOCH" in verb(folder, "audit", "timeline", "7")
    assert "late results" in verb(folder, "audit", "report")
    assert "nothing to repair" in verb(folder, "repair")
    assert "found no problem" in verb(folder, "doctor")
    verb(folder, "audit", "export", str(folder / "export"))
    assert b"VERIFIED" in run_verb("audit", "verify", "--from", str(folder / "export")).stdout


def test_send_does_not_warn_of_an_old_event_that_a_file_accepts(folder: Path) -> None:
    old = json.dumps({**json.loads(CALL), "occurred_at_ms": 1_700_000_000_000})
    sent = run_verb("send", "--log", address(folder), stdin=old.encode())
    assert (sent.returncode, sent.stderr) == (0, b"")
    assert "OPEN" in verb(folder, "decisions")


def test_an_operator_says_that_an_effect_is_undone(folder: Path) -> None:
    compensated = '{"type":"compensation","call_id":"7","epoch":2,"incarnation":0,"outcome":"OK"}\n'
    verb(folder, "send", stdin=CALL + LATE + compensated + ANSWER)
    assert "1 call of reserve" in verb(folder, "doctor", code=1)
    assert "COMMITTED" in verb(folder, "resolve", "7", "--no-effect", "--json")
    assert "found no problem" in verb(folder, "doctor")


def test_the_file_is_alone_again_when_nobody_uses_it(folder: Path) -> None:
    verb(folder, "send", stdin=CALL)
    until(lambda: [path.name for path in folder.iterdir()] == ["agent.epochfence"], "the end of the processor")
    verb(folder, "decisions")
    assert [path.name for path in folder.iterdir()] == ["agent.epochfence"]


def test_run_decides_until_it_is_told_to_stop_and_decisions_follow(folder: Path) -> None:
    with start_verb("run", "--log", address(folder), "--slot", "blue") as processor:
        assert processor.stdout is not None
        assert processor.stdout.readline() == b"ready slot=blue-0 partitions=0,1,2,3\n"
        with start_verb("decisions", "--log", address(folder), "--follow", "--json", "--limit", "1") as follower:
            verb(folder, "send", stdin=CALL)
            assert json.loads(follower.communicate(timeout=60)[0])["verdict"] == "OPEN"
        processor.send_signal(signal.SIGTERM)
        assert processor.wait(60) == 0
    assert [path.name for path in folder.iterdir()] == ["agent.epochfence"]


def test_the_version_the_doctor_and_a_start_agree_on_whether_the_hot_path_is_compiled(folder: Path) -> None:
    state = re.search(r"hot path (compiled|interpreted)", run_verb("--version").stdout.decode())[1]
    with start_verb("run", "--log", address(folder)) as processor:
        assert processor.stdout.readline().startswith(b"ready")
        doctor = run_verb("doctor", "--log", address(folder))
        report = run_verb("doctor", "--json", "--log", address(folder))
        processor.send_signal(signal.SIGTERM)
        logged = [json.loads(line) for line in processor.communicate(timeout=60)[1].splitlines()]
    assert json.loads(report.stdout)["hot_path"] == state
    assert b"hot path" not in doctor.stdout + doctor.stderr
    assert [line["hot_path"] for line in logged if line["event"] == "ready"] == [state]


def test_a_verb_that_needs_a_cluster_says_so_and_two_logs_are_refused(folder: Path) -> None:
    settings = folder / "epochfence.toml"
    settings.write_text(f'log = "{address(folder)}"\n')
    refused = run_verb("topics", "check", "--config", str(settings))
    assert (refused.returncode, refused.stderr.count(b"needs a Kafka cluster")) == (2, 1)
    both = run_verb("table", "--log", address(folder), "--bootstrap-servers", "127.0.0.1:1")
    assert (both.returncode, both.stderr.count(b"give one of them")) == (2, 1)
    settings.write_text(f'log = "{address(folder)}"\nbootstrap_servers = "127.0.0.1:1"\n')
    both = run_verb("table", "--config", str(settings))
    assert (both.returncode, both.stderr.count(b"give one of them")) == (2, 1)


def test_where_no_log_is_named_it_is_a_file_in_the_users_data_folder(folder: Path) -> None:
    kept = {**environment(), "XDG_DATA_HOME": str(folder), "EPOCHFENCE_BROKER_DIR": str(folder / "no-broker")}
    command = command_line("send")
    ran = subprocess.run(command, input=CALL.encode(), env=kept, cwd=folder, capture_output=True, check=True)
    path = folder / "epochfence" / "agent.epochfence"
    assert ran.stderr.count(os.fsencode(address(path.parent))) == 1
    assert path.is_file()
    assert path.stat().st_mode & 0o077 == 0
    end_processors(path)


def test_a_planner_and_a_compensator_need_only_a_file(folder: Path) -> None:
    command = [sys.executable, "-c", LATE_TOOL]
    ran = subprocess.run(command, env=environment(), cwd=folder, capture_output=True, text=True, check=True)
    assert "released b'seat 12'" in ran.stdout
    assert "Compensat" in ran.stdout
    assert ran.stderr == ""
    (call,) = map(json.loads, verb(folder, "table", "--json").splitlines())
    assert "STALE_EPOCH" in verb(folder, "audit", "timeline", call["call_id"])


def test_a_damaged_table_is_refused_and_repaired(folder: Path) -> None:
    path = folder / "agent.epochfence"
    verb(folder, "send", stdin=CALL + CALL.replace('"7"', '"8"'))
    end_processors(path)
    with closing(sqlite3.connect(path)) as database, database:
        for number in range(DEFAULT_PARTITIONS):
            database.execute(f"UPDATE \"epoch-table-{number}\" SET value = x'00' WHERE \"key\" IN (x'37', x'38')")
    refused = run_verb("send", "--log", address(folder), stdin=LATE.encode())
    assert refused.returncode == 4
    assert b"`epochfence repair`" in refused.stderr
    assert "epoch-table again" in verb(folder, "repair", code=1)
    assert "done: " in verb(folder, "repair", "--apply")
    assert verb(folder, "send", stdin=LATE).startswith("acknowledged 1 event")
    assert "COMPENSATING" in verb(folder, "table", "7")
    assert "VERIFIED" in verb(folder, "audit", "verify").splitlines()


def log_with_damaged_pages(folder: Path, pattern: str) -> Path:
    """A log in which the first page of each table or index whose name matches is overwritten."""
    path = folder / "agent.epochfence"
    with FastLog(path) as log:
        log.calls([str(number) for number in range(8)], 100)
    with closing(sqlite3.connect(path)) as database:
        ((page_bytes,),) = database.execute("PRAGMA page_size")
        pages = database.execute("SELECT rootpage FROM sqlite_master WHERE name GLOB ?", (pattern,)).fetchall()
    with path.open("r+b") as file:
        for (page,) in pages:
            file.seek((page - 1) * page_bytes)
            file.write(b"\xff" * page_bytes)
    return path


@pytest.mark.parametrize(
    ("words", "code"), [("audit verify", 4), ("table", 4), ("send", 4), ("repair", 4), ("doctor", 1)]
)
def test_a_damaged_page_is_blamed_on_the_log(folder: Path, words: str, code: int) -> None:
    log_with_damaged_pages(folder, "epoch-table-?")
    ran = run_verb(*words.split(), "--log", address(folder), stdin=CALL.encode())
    said = " ".join((ran.stdout + ran.stderr).decode().split())
    assert "agent.epochfence is damaged" in said
    assert "Traceback" not in said
    assert ran.returncode == code


def test_the_doctor_keeps_the_exit_code_of_a_log_that_cannot_be_opened(folder: Path) -> None:
    log_with_damaged_pages(folder, "topics")
    assert run_verb("doctor", "--log", address(folder)).returncode == 4


def test_each_read_of_a_damaged_page_raises_a_log_error(folder: Path) -> None:
    with LogFile(log_with_damaged_pages(folder, "*-[0-9]")) as log:
        for read in (
            lambda: log.end_offset("decisions", 0),
            lambda: list(log.read_table(0)),
            lambda: list(log.read_unfinished(0)),
            lambda: log.query_table(0, "true"),
            lambda: log.is_in_table(0, b"7"),
            lambda: log.count_closed(0),
            lambda: log.list_closed_before(0, 1),
            lambda: log.read_retained_decisions(0, -1),
        ):
            with pytest.raises(LogError, match="is damaged"):
                read()


def test_the_doctor_reports_damage_that_it_meets_in_a_large_file(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log_with_damaged_pages(folder, "closed-?")
    monkeypatch.setattr(doctor, "_INTEGRITY_CHECK_MAX_BYTES", 0)
    assert not doctor.run_checks(Settings(), address(folder)).is_healthy


def test_a_repair_waits_for_no_processor(folder: Path) -> None:
    with start_verb("run", "--log", address(folder)) as processor:
        assert processor.stdout is not None
        assert processor.stdout.readline().startswith(b"ready")
        refused = run_verb("repair", "--apply", "--log", address(folder))
        assert (refused.returncode, refused.stderr.count(b"this log is locked by a processor")) == (2, 1)
        processor.send_signal(signal.SIGTERM)


def test_a_repair_reports_that_another_command_holds_the_lock(tmp_path: Path) -> None:
    path = tmp_path / "log"
    LogFile(path, writable=True, prefix="epochfence.").close()
    with exclusive_access(path):
        refused = run_verb("repair", "--apply", "--log", f"file:{path}")
    assert refused.returncode == 2
    assert b"this log is locked by another command" in refused.stderr


def fail_to_compensate(folder: Path, epoch: int) -> None:
    event = {"type": "compensation", "call_id": "7", "epoch": epoch, "incarnation": 0, "outcome": "FAILED"}
    verb(folder, "send", stdin=json.dumps(event) + "\n")


@pytest.fixture
def escalated(folder: Path) -> Path:
    verb(folder, "send", stdin=CALL.replace("}", ',"max_epochs":2}') + LATE)
    fail_to_compensate(folder, 2)
    until(lambda: "ESCALATED" in verb(folder, "table", "7"), "the call to be escalated")
    return folder


def test_resolve_fails_if_the_compensation_fails_again(escalated: Path) -> None:
    with start_verb("resolve", "--tool", "reserve", "--apply", "--log", address(escalated)) as resolving:
        until(lambda: "COMPENSATING" in verb(escalated, "table", "7"), "the new compensation")
        fail_to_compensate(escalated, 3)
        assert b"0 of 1 call undone" in resolving.communicate(timeout=60)[1]
    assert resolving.returncode == 1


def test_resolve_with_done_does_not_promise_a_compensation(escalated: Path) -> None:
    chosen = ("resolve", "--tool", "reserve", "--no-effect")
    *_, promise, command = verb(escalated, *chosen).splitlines()
    assert "This command records that none of them has an effect any more" in promise
    assert command.endswith(" --no-effect --apply")
    verb(escalated, *chosen, "--apply")


def test_the_commands_in_a_report_name_its_log(escalated: Path) -> None:
    settings = escalated / "other.toml"
    settings.write_text(f'log = "{address(escalated)}"\n')
    for option, value in (("--log", address(escalated)), ("--config", str(settings))):
        lines = run_verb("audit", "report", option, value).stdout.decode().splitlines()
        assert [shlex.split(line)[1:] for line in lines if line.startswith("  epochfence ")] == [
            ["resolve", "--tool", "reserve", option, value],
            ["audit", "timeline", "7", option, value],
        ]

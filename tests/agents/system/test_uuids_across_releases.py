"""An earlier release's calls end with the UUID that the backend has. So do ours under the previous release."""

import signal
import subprocess
import sys

import pytest

from tests.releases.earlier_version import (
    VERSION_0_5_0,
    VERSION_0_6_0,
    VERSION_0_7_1,
    VERSION_0_10_0,
    environment_of,
    unpack_commit,
)
from tests.support.logs.file_log import end_processors
from tests.support.processes.verbs import environment

PROGRAM = """
import os, signal, sys, threading
from pathlib import Path
from epochfence.agents import Fence, fenced, this_call

ONE_CUSTOMER = {"tenant": None} if hasattr(Fence, "free_key") else {}  # earlier releases have no tenants

IS_FIRST = sys.argv[1] == "first"
all_are_open = threading.Barrier(4, lambda: os.kill(os.getpid(), signal.SIGKILL))

def row(call):
    return Path("rows", call.uuid)

def tool(name, stays_open, **options):
    @fenced(name=name, undo=lambda undo: row(undo).unlink(missing_ok=True), timeout=8, settle=0, **options)
    def write() -> str:
        row(this_call()).write_text(name)
        if IS_FIRST and stays_open:
            all_are_open.wait()
        return name
    return write

def find(call):
    return row(call).read_text() if row(call).exists() else None

committed = [tool("plain", False), tool("keyed", False, key=lambda args: 7)]
left_open = [
    tool("retried", True, idempotent=True, in_doubt="finish"),
    tool("keyed and retried", True, idempotent=True, in_doubt="finish", key=lambda args: 7),
    tool("looked up", True, lookup=find, in_doubt="finish"),
    tool("abandoned", True),
]
tools = committed + left_open

def call(tool):
    with fence.step("chat", step=tools.index(tool), tool_call_id="a"):
        return tool()

with Fence.start(tools, connection="file:log.epochfence", **ONE_CUSTOMER) as fence:
    if IS_FIRST:
        list(map(call, committed))
        for each in left_open:
            threading.Thread(target=call, args=[each]).start()
        threading.Event().wait()
    answers = sorted(map(call, tools[:-1]))
    rows = sorted(row.read_text() for row in Path("rows").iterdir() if row.name != sys.argv[2])
    assert answers == rows, (answers, rows)
    fence.rollback_blocking("chat")
"""


@pytest.mark.rotating(one_in=3)
@pytest.mark.parametrize(
    ("release", "is_old_first"),
    [
        *((release, True) for release in (VERSION_0_5_0, VERSION_0_6_0, VERSION_0_7_1, VERSION_0_10_0)),
        (VERSION_0_10_0, False),
    ],
)
@pytest.mark.usefixtures("held_rules")
def test_open_and_committed_calls_are_retried_looked_up_and_undone(tmp_path, is_old_first, release):
    def run(variables, *arguments):
        command = [sys.executable, "-c", PROGRAM, *arguments]
        return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=140)

    versions = [environment_of(unpack_commit(release, tmp_path / "old")), environment()]
    maker, other = versions if is_old_first else reversed(versions)
    rows = tmp_path / "rows"
    rows.mkdir()
    try:
        first = run(maker, "first")
        assert first.returncode == -signal.SIGKILL, first.stderr
        (abandoned,) = (row.name for row in rows.iterdir() if row.read_text() == "abandoned")
        second = run(other, "second", abandoned)
    finally:
        end_processors(tmp_path / "log.epochfence")
    assert (second.returncode, list(rows.iterdir())) == (0, []), second.stderr

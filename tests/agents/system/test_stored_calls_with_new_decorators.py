"""Release 0.8.0 writes a log. This version opens it with tools that have moved to the four decorators."""

import json
import signal
import subprocess
import sys

import pytest

from tests.releases.earlier_version import VERSION_0_8_0, environment_of, unpack_commit
from tests.support.logs.file_log import end_processors
from tests.support.processes.verbs import environment

TOOLS = """
import json, os, signal, sys
from epochfence import agents
from epochfence.agents import Fence, fenced, this_call

ONE_CUSTOMER = {"tenant": None} if hasattr(Fence, "free_key") else {}  # earlier releases have no tenants

def note(*words):
    with open("requests", "a") as file:
        print(json.dumps(words), file=file)

def choose(kind, old_options, **options):
    is_old = not hasattr(agents, "fenced_create")
    return fenced(**old_options | options) if is_old else getattr(agents, f"fenced_{kind}")(**options)

def ask(fence, chat, step, tool, *args):
    with fence.step(chat, step=step, tool_call_id="a"):
        return tool(*args)

@choose("create", {}, undo=lambda undo: note("cancel", undo.uuid == undo.result))
def book(seat: int) -> str:
    note("book", seat)
    return this_call().uuid

OVERWRITE = {"resource": lambda args: args["path"], "before": lambda args: "old", "settle": int(sys.argv[1])}

@choose("overwrite", {}, undo=lambda undo: note("restore", undo.before), **OVERWRITE)
def write(path: str) -> str:
    note("write", path)
    return "written"

@choose("idempotent", {"undo": None, "in_doubt": "finish", "idempotent": True}, key="invoice")
def pay(invoice: int) -> str:
    note("pay", invoice)
    return "paid"

@choose("irreversible", {"undo": None, "in_doubt": "finish"}, key="to")
def mail(to: str) -> str:
    note("mail", to)
    return "sent"

with Fence.start([book, write, pay, mail], connection="file:log.epochfence", **ONE_CUSTOMER) as fence:
"""
EACH_TOOL = """
    print(ask(fence, "trip", 1, book, 12), ask(fence, "trip", 2, write, "plan.md"))
    print(ask(fence, "other", os.getpid(), pay, 7), ask(fence, "other", -os.getpid(), mail, "ann"))
"""


@pytest.fixture
def run(tmp_path):
    old = environment_of(unpack_commit(VERSION_0_8_0, tmp_path / "old"))

    def run(body, *, settle_s, is_old=False):
        """Return the process, and the requests that have reached the backend so far."""
        command = [sys.executable, "-c", TOOLS + body, str(settle_s)]
        variables = old if is_old else environment()
        done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=100)
        assert done.returncode in (0, -signal.SIGKILL), done.stderr
        return done, list(map(json.loads, (tmp_path / "requests").read_text().splitlines()))

    yield run
    end_processors(tmp_path / "log.epochfence")


def test_its_calls_are_recognized_and_rolled_back(run):
    old, old_requests = run(EACH_TOOL, settle_s=0, is_old=True)
    new, requests = run(EACH_TOOL + '    fence.rollback_blocking("trip")', settle_s=0)
    assert len(old_requests) == 4
    assert new.stdout == old.stdout
    assert requests == [*old_requests, ["restore", "old"], ["cancel", True]]


def test_a_settling_undo_ends_without_a_second_write_and_releases_its_lock(run):
    rolled_back = """
    ask(fence, "trip", 1, write, "plan.md")
    assert fence.rollback_blocking("trip").settling
    os.kill(os.getpid(), signal.SIGKILL)
"""
    _, old_requests = run(rolled_back, settle_s=600, is_old=True)
    new, requests = run('    print(ask(fence, "next", 1, write, "plan.md"))', settle_s=600)
    assert old_requests == [["write", "plan.md"], ["restore", "old"]]
    assert (new.stdout, requests) == ("written\n", [*old_requests, ["write", "plan.md"]])

"""Tenants on a file: a log of 0.9.0 adopts them, and an operator selects one."""

import json
import shlex
import signal
import subprocess
import sys
from contextvars import ContextVar

import pytest

from epochfence.agents import Fence, NotDone, fenced_create, fenced_idempotent, fenced_irreversible, this_call
from epochfence.agents.checking import check_tools
from tests.releases.earlier_version import VERSION_0_9_0, environment_of, unpack_commit
from tests.support.logs.file_log import end_processors
from tests.support.processes.verbs import ROOT, environment, run_verb
from tests.support.waiting import until

TOOLS = """
import contextlib, json, os, signal, sys, threading
from contextvars import ContextVar
from epochfence.agents import Fence, NotDone, fenced_create, fenced_idempotent, this_call

def send(*request):
    with open("requests", "a") as file:
        print(json.dumps(request), file=file)

@fenced_idempotent(key="order")
def pay(order: int) -> str:
    send("pay", order, customer.get())
    return f"receipt of {customer.get()}"

def cancel(undo):
    if not hasattr(undo, "tenant"):
        raise ConnectionError
    send("cancel", undo.args["seat"], undo.tenant)

@fenced_create(undo=cancel, timeout=1, settle=0)
def book(seat: str) -> None:
    if seat == "owed":
        raise ConnectionResetError
    os.kill(os.getpid(), signal.SIGKILL)

customer = ContextVar("customer")

def ask(fence, tenant, chat, tool, argument):
    customer.set(tenant)
    with fence.step(chat, step=f"{os.getpid()} {argument}", tool_call_id="a"):
        try:
            return tool(argument)
        except Exception as error:
            return type(error).__name__
"""
OLD = """
with Fence.start([pay, book], connection="file:log.epochfence") as fence:
    ask(fence, "acme", "acme/1", pay, 7)
    ask(fence, "acme", "acme/1", book, "owed")
    ask(fence, "acme", "acme/1", book, "in doubt")
"""
NEW = """
from tests.support.waiting import until
former = {"name": "acme", "function": lambda chat: chat.partition("/")[0], "unknown": None}[sys.argv[1]]
alerts = set()
options = {"tenant": customer.get, "former_tenant": former, "on_attention": lambda call: alerts.add(call.call_id)}
with Fence.start([pay, book], connection="file:log.epochfence", **options) as fence:
    asks = [("birch", "birch/1"), ("acme", "acme/2"), ("birch", "acme/1"), ("acme", "acme/1")]
    print(json.dumps([ask(fence, tenant, chat, pay, 7) for tenant, chat in asks]))
    cancelled = lambda: {line for line in open("requests") if "cancel" in line}  # an undo can run twice
    until(lambda: len(alerts) + len(cancelled()) >= 2, "both bookings end", 90)
    until(lambda: len(alerts) == 2 or not fence.health().pending_undos, "no undo is left", 90)
"""
UNDONE = {("cancel", "owed", "acme"), ("cancel", "in doubt", "acme"), ("pay", 7, "birch")}
KNOWN = ["receipt of birch", "KeyConflictError", "OtherTenantError", "receipt of acme"]


@pytest.mark.parametrize(
    ("former", "answers", "new_requests"),
    [
        ("name", KNOWN, UNDONE),
        ("function", KNOWN, UNDONE),
        ("unknown", ["KeyTakenError", "KeyTakenError", "OtherTenantError", "OtherTenantError"], set()),
    ],
)
def test_a_log_of_0_9_0_adopts_tenants(tmp_path, former, answers, new_requests):
    """It has a payment that is done, an undo that is owed, and a call in doubt."""

    def run(body, variables):
        command = [sys.executable, "-c", TOOLS + body, former]
        return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=200)

    try:
        assert run(OLD, environment_of(unpack_commit(VERSION_0_9_0, tmp_path / "old"))).returncode == -signal.SIGKILL
        end_processors(tmp_path / "log.epochfence")
        variables = environment()
        new = run(NEW, variables | {"PYTHONPATH": f"{variables['PYTHONPATH']}:{ROOT}"})
    finally:
        end_processors(tmp_path / "log.epochfence")
    assert (new.returncode, json.loads(new.stdout or "null")) == (0, answers), new.stderr
    first, *requests = [tuple(json.loads(line)) for line in (tmp_path / "requests").read_text().splitlines()]
    assert (first, set(requests)) == (("pay", 7, "acme"), new_requests)
    assert requests.count(("pay", 7, "birch")) <= 1


# ---- operators ------------------------------------------------------------------------------------------------------

TENANTS = ["acme", "acme 2", "-<b>'x"]
customer = ContextVar("customer")
tickets = {}


@fenced_irreversible(key="order", timeout=1, settle=0)
def mail(order: int) -> None:
    raise ConnectionResetError


@fenced_create(undo=lambda undo: tickets.pop(undo.uuid, None))
def open_ticket(title: str) -> None:
    tickets[this_call().uuid] = this_call().tenant


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    """Each tenant has an escalated mail, and a ticket that mentions Acme. The agent keeps running."""
    path = tmp_path_factory.mktemp("tenants") / "log.epochfence"
    alerts = {}

    def on_attention(call):
        alerts[call.tenant] = str(call)

    tools = [mail, open_ticket]
    with Fence.start(tools, connection=f"file:{path}", tenant=customer.get, on_attention=on_attention) as fence:
        for number, tenant in enumerate(TENANTS):
            customer.set(tenant)
            with fence.step(f"chat-{number}", step=1, tool_call_id="a"):
                open_ticket("about acme")
                with pytest.raises(NotDone):
                    mail(7)
        until(lambda: len(alerts) == len(TENANTS), "each mail is escalated", 60)
        assert all(f"of tenant {tenant} in" in alerts[tenant] for tenant in TENANTS)
        yield f"file:{path}"
    end_processors(path)


def command(log, *words, code=0):
    done = run_verb(*words, "--log", log)
    assert done.returncode == code, done.stderr
    return done.stdout.decode() + ("" if "--json" in words else done.stderr.decode())


@pytest.mark.parametrize("tenant", TENANTS[::2])
@pytest.mark.parametrize("text", [[], ["7"]])
def test_find_selects_a_tenant_exactly(log, tenant, text):
    calls = list(map(json.loads, command(log, "audit", "find", *text, f"--tenant={tenant}", "--json").splitlines()))
    assert {call["tenant"] for call in calls} == {tenant}
    assert {"order": 7} in [call["arguments"] for call in calls]


def test_a_report_counts_one_tenant_and_its_commands_stay_with_it(log):
    assert json.loads(command(log, "audit", "report", "--tenant=acme", "--json"))["tenant"] == "acme"
    text = command(log, "audit", "report", "--tenant=acme 2")
    assert "1 call of mail has an effect that may still stand" in text
    assert "'--tenant=acme 2'" in text


def test_resolve_and_undo_touch_one_tenant(log):
    listing = command(log, "resolve", "--tenant=acme 2", "--keep")
    printed = next(line for line in listing.splitlines() if "--reviewed" in line)
    words = shlex.split(printed)[1:]
    assert run_verb(*(word for word in words if not word.startswith("--tenant"))).returncode == 2
    assert run_verb(*words).returncode == 0
    kept = command(log, "audit", "find", "--outcome", "kept", "--json")
    assert [json.loads(line)["tenant"] for line in kept.splitlines()] == ["acme 2"]

    command(log, "undo", "--conversation", "chat-1", "--tenant=acme", "--apply", code=2)
    ticket = json.loads(command(log, "audit", "find", "--tool=open_ticket", "--tenant=acme 2", "--json"))["call_id"]
    command(log, "undo", ticket, "--tenant=acme", "--apply", code=2)
    assert sorted(tickets.values()) == sorted(TENANTS)
    command(log, "undo", ticket, "--tenant=acme 2", "--apply")
    assert "acme 2" not in tickets.values()


def test_check_tools_notices_a_key_that_becomes_shared(log):
    def declare(**options):
        @fenced_idempotent(name="mail", **{"key": "order"} | options)
        def send(order: int) -> None: ...

        return [send, open_ticket]

    assert check_tools(declare(), connection=log).cautions == []
    assert "shared= has changed" in check_tools(declare(shared=True), connection=log).cautions[0].why
    assert "another key" in check_tools(declare(key=lambda args: -args["order"]), connection=log).cautions[0].why

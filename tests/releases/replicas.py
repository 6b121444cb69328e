"""Replicas of one agent as processes, each of this version or of a released one. A test sends them Python lines."""

import itertools
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing

from tests.releases.earlier_version import environment_of
from tests.support.processes.verbs import environment

AGENT = """
import inspect, sqlite3, sys, threading, time
from epochfence.agents import Fence, fenced, this_call

ONE_CUSTOMER = {"tenant": None} if hasattr(Fence, "free_key") else {}  # earlier releases have no tenants

def sql(statement, *values):
    with sqlite3.connect("shop.db", timeout=60) as shop:
        shop.execute(statement, values)

def add(key, item):
    sql("INSERT INTO rows VALUES (?, ?)", key, item)
    sql("INSERT INTO landed VALUES (?)", item)

def remove(undo):
    sql("DELETE FROM rows WHERE key = ?", undo.key)

def known(**options):
    return {name: value for name, value in options.items() if name in inspect.signature(fenced).parameters}

@fenced(undo=remove)
def book(item: str, depot: str = "north") -> str:
    add(this_call().idempotency_key, item)
    return "booked"

@fenced(undo=remove, key=lambda args: args["item"])
def visa(item: str) -> str:
    add(this_call().idempotency_key, item)
    return "granted"

@fenced(undo=remove, **known(timeout=1, settle=6, deferred=True))
def lost(item: str) -> str:
    threading.Timer(3, add, (this_call().idempotency_key, item)).start()
    raise TimeoutError

@fenced(undo=remove, **known(timeout=1, settle=40, deferred=True))
def queued(item: str) -> str:
    threading.Timer(3, add, (this_call().idempotency_key, item)).start()
    raise TimeoutError

@fenced(undo=remove, **known(timeout=1, max_timeout=2, settle=1, deferred=True, in_doubt="finish"))
def slow(item: str) -> str:
    add(this_call().idempotency_key, item)
    time.sleep(9)
    return "done"

def refuse(undo):
    from epochfence.calls.tools import PersonNeeded
    raise PersonNeeded("it is final")

@fenced(undo=refuse)
def seal(item: str) -> str:
    return "sealed"

def in_step(conversation, tool, item):
    with fence.step(conversation, step=1, tool_call_id="a"):
        return tool(item)

def in_transaction(name, tool, item):
    with fence.transaction(name):
        return tool(item)

with Fence.start([book, visa, lost, queued, slow, seal], name=None, **ONE_CUSTOMER) as fence:
    print("ready", flush=True)
    for line in sys.stdin:
        try:
            answer = str(eval(line))
        except Exception as error:
            answer = f"{type(error).__name__}: {error}"
        print(answer.replace("\\n", "; "), flush=True)
"""


class Replica:
    """`refusal` is what it has printed if it did not start, and otherwise None."""

    def __init__(self, folder, variables, number):
        self._errors = folder / f"replica-{number}.err"
        with self._errors.open("w") as errors:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": errors}
            self._process = subprocess.Popen(
                [sys.executable, "agent.py"], cwd=folder, env=variables, text=True, **pipes
            )
        self.refusal = None if self._process.stdout.readline() else self.logged()

    def ask(self, line):
        print(line, file=self._process.stdin, flush=True)
        return self._process.stdout.readline().strip()

    def logged(self):
        return self._errors.read_text()

    def kill(self):
        if self._process.returncode is None:
            self._process.kill()
            self._process.communicate()


class Fleet(ExitStack):
    """The replicas on one log, which `variables` name, and their shop."""

    def __init__(self, folder, **variables):
        super().__init__()
        self._folder = folder
        self._variables = variables
        self._numbers = itertools.count(1)
        (folder / "agent.py").write_text(AGENT)
        self._read("CREATE TABLE rows (key TEXT, item TEXT)")
        self._read("CREATE TABLE landed (item TEXT)")

    def _read(self, statement):
        with closing(sqlite3.connect(self._folder / "shop.db", timeout=60)) as shop:
            return shop.execute(statement).fetchall()

    def start(self, package=None):
        """A replica of the version that is unpacked at `package`, or of this one."""
        variables = environment() if package is None else environment_of(package)
        replica = Replica(self._folder, variables | self._variables, next(self._numbers))
        self.callback(replica.kill)
        return replica

    def items(self):
        return sorted(item for (item,) in self._read("SELECT item FROM rows"))

    def has_landed(self, item):
        """Whether the shop has ever had the item. A slow test may not look before its undo."""
        return (item,) in self._read("SELECT item FROM landed")


def check_a_step_is_shared(fleet, maker, other, chat):
    """`other` repeats a step of `maker`, and takes it back."""
    step = f"in_step({chat!r}, book, 'room')"
    assert (maker.ask(step), other.ask(step), fleet.items()) == ("booked", "booked", ["room"])
    assert "was undone" in other.ask(f"fence.rollback_blocking({chat!r})")
    assert (maker.ask(step)[:7], fleet.items()) == ("NotDone", [])


def check_a_key_is_held(fleet, maker, other, trip):
    """A transaction of `other` holds a keyed call of `maker`."""
    assert maker.ask(f"in_transaction('first {trip}', visa, 'visa')") == "granted"
    assert other.ask(f"in_transaction('second {trip}', visa, 'visa')") == "granted"
    assert "not undone" in maker.ask(f"fence.rollback_blocking('first {trip}')")
    assert fleet.items() == ["visa"]
    other.ask(f"fence.rollback_blocking('second {trip}')")
    assert fleet.items() == []

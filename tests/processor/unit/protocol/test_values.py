"""A class with a written constructor behaves like the dataclass that its fields declare."""

import copy
import pickle
import subprocess
import sys
from dataclasses import MISSING, fields

import pytest

from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Compensation, Input, Result, Timeout, ToolCall
from epochfence.protocol.ledgers import LedgerState
from epochfence.protocol.records import CallRecord
from tests.support.logs.builders import Log, call, compensation, result, timeout
from tests.support.processes.verbs import ROOT, environment

LOG = Log(call(labels={"order": "1"}), timeout(1), result(1))
FENCE = LOG.decisions[1]
VALUES = {
    ToolCall: call(labels={"order": "1"}),
    Timeout: timeout(1),
    Result: result(1),
    Compensation: compensation(2),
    Input: FENCE.input,
    Dispatch: FENCE.dispatch,
    Decision: FENCE,
    CallRecord: LOG.record,
    LedgerState: LedgerState(incarnation=3, entry_count=2, closed=False, newest_seq=5),
}
every_class = pytest.mark.parametrize("kind", VALUES, ids=lambda kind: kind.__name__)


@pytest.mark.interpreted
@every_class
def test_a_constructor_takes_the_fields_in_their_order_and_by_their_names(kind: type) -> None:
    given = {field.name: object() for field in fields(kind)}
    for value in (kind(*given.values()), kind(**given)):
        assert {name: getattr(value, name) for name in given} == given


@every_class
def test_a_constructor_has_the_defaults_of_the_fields(kind: type) -> None:
    defaults = {field.name: field.default for field in fields(kind) if field.default is not MISSING}
    defaults |= {field.name: field.default_factory() for field in fields(kind) if field.default_factory is not MISSING}
    value = kind(*(getattr(VALUES[kind], field.name) for field in fields(kind) if field.name not in defaults))
    assert {name: getattr(value, name) for name in defaults} == defaults


@every_class
def test_a_value_can_be_copied_and_pickled(kind: type) -> None:
    value = VALUES[kind]
    assert copy.copy(value) == copy.deepcopy(value) == pickle.loads(pickle.dumps(value)) == value


FREE_AT_EVERY_DEPTH = """
import pickle, sys

pickled = sys.stdin.buffer.read()
nested = []
for _ in range(20_000):  # beyond some depth, 50 in Python 3.11, deallocations are deferred
    nested = [pickle.loads(pickled), nested]
del nested
"""


@every_class
def test_freeing_a_deeply_nested_value_leaves_the_heap_intact(kind: type) -> None:
    command = [sys.executable, "-c", FREE_AT_EVERY_DEPTH]
    with_guard_bytes = environment() | {"PYTHONMALLOC": "debug"}
    done = subprocess.run(command, input=pickle.dumps(VALUES[kind]), env=with_guard_bytes, capture_output=True)
    assert done.returncode == 0, done.stderr.decode()


def test_no_class_is_compiled_without_the_header_of_the_garbage_collector() -> None:
    assert [path.name for path in (ROOT / "processor").rglob("*.py") if b"acyclic=" in path.read_bytes()] == []

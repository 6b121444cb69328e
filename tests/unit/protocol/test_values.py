"""A class with a written constructor behaves like the dataclass that its fields declare."""

import copy
import pickle
from dataclasses import MISSING, fields

import pytest

from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Compensation, Input, Result, Timeout, ToolCall
from epochfence.protocol.records import CallRecord
from tests.support.logs.builders import Log, call, compensation, result, timeout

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

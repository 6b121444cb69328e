"""`inspect`, `dir`, `pickle` and `-W error` treat the public API as plain Python, as they did in 0.6.0."""

import copy
import inspect
import pickle
from importlib import import_module

import pytest

from epochfence.agents import Fence, Health, fenced
from epochfence.agents.history.missed_calls import Missed
from epochfence.agents.loop import ToolLoop
from epochfence.calls.rollback.reports import Undone
from epochfence.clients import Planner, ToolGateway, Unknown
from epochfence.public import PUBLIC_API
from epochfence.testing import MemoryCluster, MemoryFence, probe

MODULES = [module for module in PUBLIC_API if module != "epochfence.agents.google_adk"]  # has its own environment
WRAPPERS_WITH_A_JOB = {
    "contextmanager",
    "asynccontextmanager",
    "_in_connection_loop",  # moves a call to the connection's event loop
    "action",  # lets an async generator be awaited, and warns if it never runs
    "waiting",  # makes an async method blocking
    "Settings",  # warns of positional values, which pydantic would ignore
}


@pytest.fixture(scope="module")
def public_values():
    return [getattr(import_module(module), name) for module in MODULES for name in PUBLIC_API[module].split()]


@pytest.fixture(scope="module")
def own_members(public_values):
    """(class, name) for each name in `dir` that one of our classes defines."""
    return [
        (cls, name)
        for cls in filter(inspect.isclass, public_values)
        for name in dir(cls)
        if any(name in vars(base) for base in cls.__mro__ if base.__module__.startswith("epochfence"))
    ]


def test_each_name_in_dir_can_be_read(own_members):
    assert (Fence, "step") in own_members
    assert [member for member in own_members if not hasattr(*member)] == []


def test_no_class_intercepts_a_missing_attribute(own_members):
    assert [cls for cls, name in own_members if name == "__getattr__"] == []


def test_a_function_is_wrapped_only_to_do_work(public_values, own_members):
    methods = [getattr(cls, name, None) for cls, name in own_members if name != "__repr__"]  # `dataclass` wraps that
    wrappers = set()
    for function in filter(inspect.isroutine, [*public_values, *methods]):
        layer = function
        while hasattr(layer, "__wrapped__") and hasattr(layer, "__code__"):
            wrappers.add(layer.__code__.co_qualname.partition(".")[0])
            layer = layer.__wrapped__
    assert wrappers <= WRAPPERS_WITH_A_JOB


@pytest.mark.parametrize("function", [fenced, probe, Fence.undo, Fence.rollback, ToolLoop.call, Planner.__init__])
def test_getfullargspec_has_the_arguments(function):
    spec = inspect.getfullargspec(function)
    assert spec.args + spec.kwonlyargs == list(inspect.signature(function).parameters)


@pytest.mark.parametrize("base", [Fence, ToolLoop, Planner, ToolGateway, MemoryCluster])
def test_a_failing_property_runs_once(base):
    reads = []

    class Custom(base):
        @property
        def tenant(self):
            reads.append(self)
            raise AttributeError("no tenant is set")

    with pytest.raises(AttributeError, match="no tenant is set"):
        _ = object.__new__(Custom).tenant
    assert len(reads) == 1


def test_a_missing_argument_fails_before_the_await_in_pythons_own_words():
    with pytest.raises(TypeError) as raised, MemoryFence.start([]) as fence:
        fence.undo()
    assert str(raised.value) == "Fence.undo() missing 1 required positional argument: 'call_id'"
    assert not hasattr(raised.value, "__notes__")


def test_the_class_of_a_context_manager_can_be_pickled():
    with MemoryFence.start([]) as fence:
        for context in (Fence.open([]), fence.transaction("trip"), fence.step("trip", step=1, tool_call_id="a")):
            assert pickle.loads(pickle.dumps(type(context))) is type(context)


def test_a_record_can_be_pickled_and_copied():
    health = Health(ready=True, reason=None, log_age=0, running_calls=0, pending_undos=0, escalated_calls=0)
    for record in (health, Missed(), Undone("7", "book"), Unknown("7", "")):
        assert pickle.loads(pickle.dumps(record)) == copy.copy(record) == copy.deepcopy(record) == record

"""A tool's signature does not depend on the order of a set, which varies between processes."""

from types import SimpleNamespace

import pytest
from pydantic import create_model

from epochfence.agents.identity.argument_diffs import has_same_signature
from epochfence.agents.values.parameters import ToolParameters
from epochfence.agents.values.stored_arguments import StoredArguments


class Tag(str):
    """All hashes collide, so the order of insertion decides the order of a set."""

    def __hash__(self):
        return 0


def make_parameters(default):
    def book(trip): ...

    book.__annotations__["trip"] = create_model("Trip", __module__="shop", tags=(object, default))
    return ToolParameters(book, frozenset())


@pytest.mark.parametrize("build", [set, frozenset, lambda tags: {"by_leg": [set(tags)]}])
def test_order_of_a_default_set_is_ignored(build):
    first, reordered, other = (make_parameters(build(map(Tag, tags))).digest for tags in ("ab", "ba", "ac"))
    assert first == reordered != other


def test_signatures_of_0_6_0_are_recognized():
    assert make_parameters({2, 10}).digest == "8d12b7fc"
    parameters = make_parameters(set(map(Tag, "ba")))
    current = StoredArguments(signature=parameters.digest)
    arguments = SimpleNamespace(tool=SimpleNamespace(parameters=parameters), serialized=current)
    assert has_same_signature(arguments, StoredArguments(signature="1d82c4cf"))

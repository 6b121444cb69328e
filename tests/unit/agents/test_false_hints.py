"""Hints and checks leave correct programs and unrelated errors alone."""

from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest

from epochfence import fenced, this_call
from epochfence.agents.tool_options import find_fenced_tool
from epochfence.clients.tool_errors.api_hints import suggest_fix
from epochfence.testing import unfenced


def test_a_field_of_another_object_is_not_blamed_on_the_call():
    @fenced(undo=None)
    def book():
        response = SimpleNamespace(result=None, key=this_call().uuid)
        return response.result["id"]

    with unfenced(), pytest.raises(TypeError) as raised:
        book()
    assert suggest_fix(raised.value) is None


def test_a_default_may_have_an_unset_field():
    @dataclass(eq=False)
    class Options:
        cache: int = field(init=False, repr=False)

    default = Options()

    @dataclass
    class Order:
        options: Options = default

    @fenced(undo=None)
    def book(order: Order): ...

    parameters = find_fenced_tool(book).parameters
    assert parameters.digest == parameters.legacy_digest

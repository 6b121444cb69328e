"""The shortcut for plain JSON gives what the walk through a value gives."""

from typing import Annotated, Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import Field
from typing_extensions import TypeAliasType, TypedDict

from epochfence.agents.values.classes import is_plain_json
from epochfence.agents.values.exclusions import NO_EXCLUSIONS, find_exclusions
from epochfence.agents.values.serialization import _Packer, pack_value

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=2) | st.binary(max_size=2),
    lambda inner: st.lists(inner) | st.tuples(inner) | st.dictionaries(st.text(max_size=2) | st.integers(), inner),
    max_leaves=6,
)


class Card(TypedDict):
    pin: Annotated[str, Field(exclude=True)]


@settings(derandomize=True, max_examples=200, deadline=None)
@given(VALUES)
def test_a_plain_value_is_packed_as_a_copy_of_itself(value):
    if is_plain_json(value):
        packed = pack_value(value)
        assert repr(packed) == repr(_Packer(False, False, NO_EXCLUSIONS).pack(value)) == repr((value, None))
        assert packed[0] is not value or not isinstance(value, dict | list)


def test_a_value_that_contains_itself_is_not_plain():
    rows: list[Any] = []
    rows += [rows, {"again": rows}]
    assert not is_plain_json(rows)


@pytest.mark.parametrize(
    "annotation",
    [list[Card], list[Card | None], Annotated[list[Card], "cards"], list[TypeAliasType("Alias", Card)]],
    ids=str,
)
def test_an_annotation_still_excludes_a_field_of_plain_json(annotation):
    cards = [{"pin": "1234"}]
    assert find_exclusions(cards, annotation).get_names(cards[0]) == {"pin"}

import pickle
from dataclasses import FrozenInstanceError, asdict, dataclass

import pytest

from epochfence.system.attribute_alias import Alias


@dataclass(slots=True)
class Mutable:
    outer: str
    parent = Alias[str]("outer")


@dataclass(frozen=True, slots=True)
class Frozen:
    outer: str
    parent = Alias[str]("outer")


def test_both_names_share_one_value():
    request = Mutable("trip")
    assert request.parent == "trip"
    request.parent = "order"
    assert request.outer == "order"


@pytest.mark.parametrize("cls", [Mutable, Frozen])
def test_an_alias_is_neither_stored_nor_shown(cls):
    request = cls(outer="trip")
    assert asdict(request) == {"outer": "trip"}
    assert repr(request) == f"{cls.__name__}(outer='trip')"
    assert b"parent" not in pickle.dumps(request)


def test_a_frozen_field_stays_frozen():
    request = Frozen("trip")
    # With slots, some Python versions raise TypeError for a name that is not a field.
    with pytest.raises((FrozenInstanceError, TypeError)):
        request.parent = "order"
    assert request.outer == "trip"

"""The probe tells one effect from none and from two, in each form that `observe` may give its state."""

import uuid
from dataclasses import dataclass
from itertools import pairwise, starmap

import pytest

from epochfence.testing.probing.state_changes import StateChange, has_stable_sum_delta


@dataclass
class Order:
    items: list


FORMS = {
    "ids": sorted,
    "count": len,
    "balance": lambda ids: {"kim": 100 - 0.1 * len(ids)},
    "bytes of a counter": lambda ids: str(len(ids)).encode() if ids else None,
    "rows by id": lambda ids: {one: {"seat": 12, "id": one} for one in ids},
    "empty rows": lambda ids: [{} for _ in ids],
    "lines": "\n".join,
    "object": lambda ids: Order(list(ids)),
    "queue that shrinks": lambda ids: list(range(9))[len(ids) :],
}


@pytest.mark.parametrize("is_reset", [True, False])
@pytest.mark.parametrize("form", FORMS)
def test_only_one_effect_is_like_a_healthy_call(form, is_reset):
    ids = []

    def change(effects):
        if is_reset:
            ids.clear()
        before = FORMS[form](ids)
        ids.extend(str(uuid.uuid4()) for _ in range(effects))
        return StateChange.between(before, FORMS[form](ids))

    healthy = [change(1), change(1)]
    assert [change(effects).matches(healthy) for effects in (0, 1, 2)] == [False, True, False]


SHOPS = {
    "text ids": lambda stock, ids: {"stock": stock, "orders": {f"order {one}" for one in ids}},
    "serial ids": lambda stock, ids: ([("lamp", stock)], ids),
    "a quantity that cancels out": lambda stock, ids: {"stock": stock, "orders": [{"quantity": 1} for _ in ids]},
    "one list": lambda stock, ids: [stock, *(f"order {one}" for one in ids)],
}


@pytest.mark.parametrize("form", SHOPS)
def test_a_new_row_does_not_hide_a_doubled_decrement(form):
    states = [SHOPS[form](stock, list(range(orders))) for orders, stock in enumerate((100, 99, 98, 97, 95))]
    *healthy, single, doubled = starmap(StateChange.between, pairwise(states))
    assert single.matches(healthy)
    assert not doubled.matches(healthy)
    assert has_stable_sum_delta(healthy) == (form != "serial ids")

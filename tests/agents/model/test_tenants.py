"""A slice of the black box. `python -m tests.support.black_box --tenants --show SEED` prints a scenario."""

from unittest import mock

import pytest

from epochfence.calls.tenancy.tenants import Tenants
from tests.support.black_box.tenants import theatre
from tests.support.black_box.tenants.play import play_tenants


@pytest.mark.rotating
@pytest.mark.parametrize("first", range(0, 150, 10))
def test_tenants_never_meet(first):
    assert {seed: faults for seed in range(first, first + 10) if (faults := play_tenants(seed).faults)} == {}


MISTAKES = {
    "one namespace": (mock.patch.object(Tenants, "get_namespace", return_value=""), "not done without a fault"),
    "no owner": (mock.patch("epochfence.calls.tenancy.owners.ConversationOwners.claim"), "leak"),
    "no former keys": (mock.patch("epochfence.calls.tenancy.tenants.adopt_former_key"), "doubled"),
    "no foreign runs": (mock.patch.object(Tenants, "is_foreign", return_value=False), "a door is open"),
    "seats per tenant": (mock.patch.object(theatre, "IS_SHARED", False), "an undo has removed another tenant's effect"),
}


@pytest.mark.rotating
@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_judge_notices_a_missing_rule(mistake):
    patch, kind = MISTAKES[mistake]
    with patch:
        assert any(kind in dict(play_tenants(seed).faults) for seed in range(60))

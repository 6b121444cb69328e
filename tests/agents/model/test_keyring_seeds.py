"""The black box on an encrypted log, with outages of the keyring and erasures."""

from unittest import mock

import pytest

from epochfence.clients.encryption import records
from tests.support.black_box.tenants.keyring import play_keyring


@pytest.mark.parametrize("first", [0, 4])
def test_no_seed_has_a_fault(first):
    assert {seed: faults for seed in range(first, first + 4) if (faults := play_keyring(seed).faults)} == {}


def test_the_judge_notices_a_plain_answer():
    with mock.patch.object(records, "encrypt_answer", lambda answer, key: answer):
        assert any("plain in the log" in dict(play_keyring(seed).faults) for seed in range(4))

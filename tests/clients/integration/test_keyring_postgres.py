"""A keyring in PostgreSQL."""

import socket

import pytest

from epochfence.clients.encryption.opening import open_keyring
from epochfence.errors import KeyringError, MissingKeyError
from tests.support.contract.keyring import SCENARIOS

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_contract(database, scenario):
    scenario(database)


def test_a_server_that_is_down_is_an_outage_and_its_password_is_not_shown():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        keyring = open_keyring(f"postgresql+psycopg://kim:hunter2@127.0.0.1:{reserved.getsockname()[1]}/keys")
        with pytest.raises(KeyringError) as raised:
            keyring.initialize()
    assert not isinstance(raised.value, MissingKeyError)
    assert "hunter2" not in str(raised.value)

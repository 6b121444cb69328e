"""What a keyring must do, in a file and in a database. Each scenario gets the setting `keyring` of a new one."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from epochfence.clients.encryption import MasterKeys
from epochfence.clients.encryption.data_key import KeyState
from epochfence.clients.encryption.opening import open_keyring
from epochfence.errors import KeyringError, MissingKeyError

OLD, NEW = "o" * 32, "n" * 32


def racing_processes_agree_on_a_key(location):
    def create(_):
        with closing(open_keyring(location)) as keyring:
            keyring.initialize()
            return [keyring.find_or_create(tenant).id for tenant in ("acme", "Acme", "acme ")]

    with ThreadPoolExecutor(4) as pool:
        first, *others = pool.map(create, range(4))
    assert others == [first] * 3
    assert len(set(first)) == 3


def an_erasure_is_final_and_noticed(location):
    with closing(open_keyring(location)) as keyring:
        with pytest.raises(MissingKeyError, match="does not exist"):
            keyring.find("acme")
        keyring.initialize()
        stored, revision = keyring.find_or_create("acme"), keyring.fetch_revision()
        keyring.find_or_create("birch")
        assert keyring.fetch_revision().only_adds_to(revision)
        keyring.set_state(stored.id, KeyState.ERASED)
        assert not keyring.fetch_revision().only_adds_to(revision)
        keyring.set_state(stored.id, KeyState.ACTIVE)
        keyring.rewrap([stored])  # read before the erasure
        assert keyring.find_or_create("acme") == stored._replace(state=KeyState.ERASED, secret=None)


def the_master_key_rotates(location):
    with closing(open_keyring(location)) as keyring:
        keyring.initialize()
        secret = keyring.read_secret(keyring.find_or_create("acme"))
        for wrapper in MasterKeys(OLD), MasterKeys(NEW, OLD):
            keyring.wrapper = wrapper
            keyring.rewrap(keyring.list_keys())
        keyring.wrapper = MasterKeys(NEW)
        assert keyring.read_secret(keyring.find("acme")) == secret
        for keyring.wrapper in MasterKeys(OLD), None:
            with pytest.raises(KeyringError, match="key_wrapper"):
                keyring.read_secret(keyring.find("acme"))


SCENARIOS = [racing_processes_agree_on_a_key, an_erasure_is_final_and_noticed, the_master_key_rotates]

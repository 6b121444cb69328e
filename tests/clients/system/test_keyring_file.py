"""A keyring in a file, and the clients that need one on a log in a file."""

import asyncio
import os
import stat
import subprocess
import sys

import pytest

from epochfence.clients import Planner, connect
from epochfence.clients.encryption.data_key import KeyState
from epochfence.clients.encryption.opening import open_keyring
from epochfence.errors import KeyringError, UsageError
from epochfence.settings import load_settings
from tests.support.contract.keyring import SCENARIOS
from tests.support.logs.file_log import address
from tests.support.markdown import named_programs
from tests.support.processes.verbs import ROOT, command_line, environment


@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.parametrize("scheme", ["", "sqlite:///"])
def test_contract(tmp_path, scheme, scenario):
    scenario(f"{scheme}{tmp_path}/keys/keyring")


def test_the_file_is_private_and_keeps_no_trace_of_an_erased_key(tmp_path):
    keyring = open_keyring(str(tmp_path / "keyring"))
    keyring.initialize()
    keys = [keyring.find_or_create(f"customer {number}") for number in range(60)]
    for stored in keys[::2]:
        keyring.set_state(stored.id, KeyState.CLOSING)
        keyring.set_state(stored.id, KeyState.ERASED)
    content = b"".join(path.read_bytes() for path in tmp_path.iterdir())
    assert [stored.secret[:40].encode() in content for stored in keys] == [False, True] * 30
    assert stat.S_IMODE(keyring.path.stat().st_mode) == 0o600


def test_another_file_is_left_alone(tmp_path):
    (tmp_path / "notes").write_text("my notes, which are no database at all")
    with pytest.raises(KeyringError, match="cannot be used"):
        open_keyring(str(tmp_path / "notes")).initialize()
    assert (tmp_path / "notes").read_text() == "my notes, which are no database at all"


def test_rewrap_changes_no_key_unless_it_can_wrap_them_all(tmp_path, monkeypatch):
    (tmp_path / "rotated_keys.py").write_text(
        "from epochfence.clients.encryption import MasterKeys\n"
        "old, new, both = MasterKeys('o' * 32), MasterKeys('n' * 32), MasterKeys('n' * 32, 'o' * 32)\n"
        "class OnlyOnce:\n"
        "    wraps, unwrap = [both.wrap], staticmethod(both.unwrap)\n"
        "    def wrap(self, secret, key_id): return self.wraps.pop()(secret, key_id)\n"
        "only_once = OnlyOnce()\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    path = str(tmp_path / "keyring")
    plain = open_keyring(path)
    plain.initialize()
    plain.find_or_create("acme")
    open_keyring(path, "rotated_keys:old").find_or_create("birch")

    def read_secrets(wrapper):
        keyring = open_keyring(path, f"rotated_keys:{wrapper}")
        return [keyring.read_secret(stored) for stored in keyring.list_keys()]

    def rewrap(wrapper):
        variables = environment() | {"EPOCHFENCE_KEYRING": path, "EPOCHFENCE_KEY_WRAPPER": f"rotated_keys:{wrapper}"}
        command = command_line("keyring", "rewrap")
        return subprocess.run(command, env=variables, cwd=tmp_path, capture_output=True, text=True, check=False)

    secrets = read_secrets("old")
    assert "none of the master keys" in rewrap("new").stderr
    assert "has failed for key" in rewrap("only_once").stderr
    assert read_secrets("old") == secrets
    assert rewrap("both").returncode == 0
    assert read_secrets("new") == secrets


def test_the_wrapper_of_the_reference_works_with_a_kms(tmp_path, monkeypatch):
    moto, boto3 = pytest.importorskip("moto"), pytest.importorskip("boto3")
    for name in "ACCESS_KEY_ID", "SECRET_ACCESS_KEY":
        monkeypatch.setenv(f"AWS_{name}", "testing")
    monkeypatch.setenv("AWS_DEFAULT_REGION", "us-east-1")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    program = named_programs((ROOT / "docs/reference/encryption.md").read_text("utf-8"))["keys.py"]
    (tmp_path / "kms_keys.py").write_text(program)
    monkeypatch.syspath_prepend(tmp_path)
    with moto.mock_aws():
        kms = boto3.client("kms")
        master_key = kms.create_key()["KeyMetadata"]["KeyId"]
        kms.create_alias(AliasName="alias/epochfence", TargetKeyId=master_key)
        keyring = open_keyring(str(tmp_path / "keyring"), "kms_keys:wrapper")
        keyring.initialize()
        stored = keyring.find_or_create("acme")
        assert stored.is_wrapped
        assert len(keyring.read_secret(stored)) == 96


def test_a_planner_without_the_keyring_writes_nothing(folder):
    async def scene():
        async with connect(load_settings(log=address(folder), keyring=str(folder / "keyring"))) as connection:
            await Planner(connection).open("book", "seat 12", call_id="old")
        async with connect(address(folder)) as connection, Planner(connection) as planner:
            permit = await planner.resume("old")
            for refused in planner.open("book", "seat 13"), planner.complete(permit, "booked"):
                with pytest.raises(UsageError, match="no keyring"):
                    await refused

    asyncio.run(scene())


WITHOUT_A_KEYRING = """
import sys
from epochfence import Fence, fenced_idempotent

@fenced_idempotent(key="order")
def pay(order: int) -> None: ...

with Fence.start([pay], tenant=None, connection=sys.argv[1]):
    pay(7)
assert not {"cryptography", "sqlalchemy"} & sys.modules.keys()
"""


def test_without_a_keyring_its_libraries_are_not_imported(folder):
    subprocess.run([sys.executable, "-c", WITHOUT_A_KEYRING, address(folder)], check=True, env=os.environ)

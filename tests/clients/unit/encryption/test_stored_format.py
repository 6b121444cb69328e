"""The published vectors, checked by the reference page's own description and by the product."""

import base64
import hashlib
import hmac
import json

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from epochfence.clients.encryption.data_key import DataKey, KeyState, derive_key_id
from epochfence.conventions.encrypted import ANSWER_OVERHEAD_BYTES, ENCRYPTED, describe_unreadable, parse_header
from epochfence.conventions.endings import NoEffectKind
from tests.support.markdown import blocks
from tests.support.processes.verbs import ROOT

VECTORS = json.loads(*blocks((ROOT / "docs/reference/encryption.md").read_text("utf-8"), "json"))
SECRET = bytes(range(96))
KEY = DataKey(derive_key_id(SECRET), "acme", KeyState.ACTIVE, SECRET)
CALL_ID = VECTORS["call_id"]


@pytest.mark.parametrize("vector", VECTORS["bodies"])
def test_a_body(vector):
    body = None if vector["body"] is None else vector["body"].encode()
    header, fields = vector["header"].encode() + b"\n", json.loads(vector["header"])
    plaintext = b"\0" if body is None else b"\1" + body
    stored = header + AESSIV(SECRET[:64]).encrypt(plaintext, [header + CALL_ID.encode()])
    assert stored == header + bytes.fromhex(vector["ciphertext_hex"])
    assert KEY.encrypt(body, CALL_ID, tenant=fields.get("@tenant"), kind=fields.get("kind", "")) == stored
    assert KEY.decrypt(stored, parse_header(stored), CALL_ID) == body


def test_an_id_a_text_and_a_name():
    assert VECTORS["key_id"] == KEY.id == hashlib.sha256(b"epochfence key id" + SECRET).hexdigest()[:12]
    text, name, prefix = VECTORS["text"], VECTORS["name"], f"~enc:{KEY.id}:"
    ciphertext = AESSIV(SECRET[:64]).encrypt(text["plain"].encode(), [(prefix + CALL_ID).encode()])
    assert text["stored"] == prefix + base64.urlsafe_b64encode(ciphertext).decode().rstrip("=")
    assert KEY.encrypt_text(text["plain"], CALL_ID) == text["stored"]
    assert KEY.decrypt_text(text["stored"], CALL_ID) == text["plain"]
    digest = hmac.digest(SECRET[64:], name["plain"].encode(), "sha256").hex()
    assert KEY.hide_name(name["plain"]) == name["stored"] == "~" + digest[:32]


def test_a_value_that_was_moved_changed_or_cut_stays_unreadable():
    stored = KEY.encrypt(b"seat 12", CALL_ID, tenant="acme")
    for body, place in (stored, "order-8"), (stored.replace(b"acme", b"acne"), CALL_ID), (stored[:-20], CALL_ID):
        assert describe_unreadable(KEY.decrypt(body, parse_header(body), place)) == ENCRYPTED
    text = KEY.encrypt_text("Kim", CALL_ID)
    assert {KEY.decrypt_text(text[:end], CALL_ID) for end in range(19, len(text))} == {ENCRYPTED}


def test_the_overhead_covers_every_kind_of_answer():
    assert max(len(KEY.encrypt(b"", CALL_ID, kind=kind.name)) for kind in NoEffectKind) <= ANSWER_OVERHEAD_BYTES

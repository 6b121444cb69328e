"""Secrets stay out of stored errors, whatever their type and nesting."""

from decimal import Decimal
from types import SimpleNamespace
from uuid import UUID

import pytest
from pydantic import BaseModel, SecretStr

from epochfence.agents import fenced
from epochfence.agents.tool_errors.masking import Mask, collect_secret_fragments
from epochfence.agents.tool_invocation import ToolInvocation
from epochfence.agents.values.redaction import iter_secrets
from epochfence.testing import MemoryFence, run
from epochfence.text.secret_masking import mask_credentials


@pytest.mark.parametrize("secret", [4711, 4711.5, Decimal(4711), [4711], {"new": "4711"}, [{"a": {"b": 4711}}]])
def test_everything_under_a_secret_name_is_masked(secret):
    assert "4711" not in str(Mask().apply({"pin": secret}))


def test_counts_and_flags_are_not_masked():
    fields = {"prompt_tokens": 4711, "tokens": {"used": 9}, "has_password": True, "pin": None, "status": 402}
    assert Mask().apply(fields) == fields


@pytest.mark.parametrize("secret", [4711.25, Decimal("4711.25"), UUID(int=0x4711), {"4711"}, [frozenset({4711})]])
def test_unlogged_values_of_any_type_are_masked(secret):
    mask = Mask(collect_secret_fragments([SimpleNamespace(value=secret)]))
    assert "4711" not in str(mask.apply([f"refused {secret}", secret]))


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("password = pw host = db", "password = *** host = db"),
        ('{"password" : "a b"}', '{"password" : ***}'),
        ("{'secret': {'a': ['x', 'y'], 'b': 2}, 'n': 1}", "{'secret': ***, 'n': 1}"),
        ("password=[a]b next", "password=*** next"),
        ("https://ada:p/w@db/shop", "https://***@db/shop"),
        ("redis://:12/w@db/0", "redis://***@db/0"),
        ("postgres://ada:p@w@db/shop", "postgres://***@db/shop"),
        pytest.param("postgres://ada:p/w".rjust(4_000) + "@db", "postgres://***", id="truncated"),
        ("https://host:8443/users/ada@shop.test", "https://host:8443/users/ada@shop.test"),
        ("token == expected", "token == expected"),
    ],
)
def test_credentials_in_text(text, shown):
    assert mask_credentials(text).lstrip() == shown


def test_secrets_in_a_set_stay_out_of_a_stored_error(monkeypatch):
    @fenced(undo=None, key=None, no_effect=ValueError)
    async def revoke(keys: set[SecretStr]) -> None:
        raise ValueError(f"unknown: {[key.get_secret_value() for key in keys]}")

    refusals = []
    build_no_effect = ToolInvocation.build_no_effect

    def record_refusal(self, error):
        refusals.append(build_no_effect(self, error))
        return refusals[-1]

    async def main():
        async with MemoryFence.open([revoke], tenant=None) as fence:
            with fence.step("chat", step=1, tool_call_id="a"), pytest.raises(ValueError, match="s3cr3t"):
                await revoke({SecretStr("s3cr3t")})

    monkeypatch.setattr(ToolInvocation, "build_no_effect", record_refusal)
    run(main())
    [refusal] = refusals
    assert "s3cr3t" not in str([refusal.args, vars(refusal)])


def test_secrets_are_found_in_a_model_field_named_keys():
    class Account(BaseModel):
        keys: list[SecretStr]

    assert list(iter_secrets(Account(keys=["s3cr3t"]))) == ["s3cr3t"]


def test_rates_and_the_status_of_a_secret_are_not_masked():
    fields = {"cost_per_token": 0.002, "timeToFirstToken": 120, "authorization": {"status": "declined", "amount": 100}}
    assert Mask().apply(fields) == fields
    assert "4711" not in str(Mask().apply({"otp": {"code": 4711, "status": {"sent": "4711"}}, "developer_token": 4711}))

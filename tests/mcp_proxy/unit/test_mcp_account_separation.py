"""Which clients share an account, and so share its keys and resources."""

import asyncio
import base64
import json

import pytest

from epochfence.clients import Planner, call_ids
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.fence.accounts import identify_account
from epochfence.mcp_proxy.ledger_entries import AccountEntry, accounts_ledger
from epochfence.mcp_proxy.transport.account import Account
from epochfence.mcp_proxy.transport.servers import Handshake
from tests.support.mcp_peers.fenced_store import DELETE
from tests.support.mcp_peers.in_virtual_time import text
from tests.support.mcp_peers.proxy_harness import (
    REFUSED,
    SIGN_IN,
    WRITE,
    answers,
    crashes,
    with_proxy,
)

ONCE = '[tools.put]\nkey = "$.arguments.key"\n'
OLD, NEW = Account("old", "old", "ada"), Account("new", "new", "ada")
URL = "https://store.invalid"
BY_HEADER = {"url": URL, "headers": {"Authorization": "Bearer ${TOKEN}"}}


def jwt(user, expires):
    parts = [{"alg": "none"}, {"iss": "issuer", "sub": user, "exp": expires}, "signature"]
    return ".".join(base64.urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=") for part in parts)


def differences(config, *greetings):
    server = ServerConfig(name="store", **({} if "url" in config else {"command": ["store"]}), **config)
    one, other = (identify_account(server, greeting) for greeting in greetings)
    return " ".join(
        part
        for part in ("credentials", "account", "identity")
        if getattr(one, f"{part}_digest") != getattr(other, f"{part}_digest")
    )


@pytest.mark.parametrize(
    ("config", "variable", "values", "differing"),
    [
        ({}, "TOKEN", "ab", "credentials account"),
        ({}, "TOKEN", [jwt("ada", 1), jwt("ada", 2)], ""),
        ({}, "TOKEN", [jwt("ada", 1), jwt("bob", 1)], "credentials account identity"),
        ({}, "DB_URL", ["pg://ada:a@db", "pg://ada:b@db"], "credentials account"),
        ({}, "DB_URL", ["pg://ada:a@db", "pg://bob:a@db"], "credentials account identity"),
        ({}, "PIP_INDEX_URL", "ab", "account"),
        ({"account": ["TOKEN"]}, "TOKEN", "ab", "credentials account identity"),
        ({"account": ["TEAM"]}, "TOKEN", "ab", ""),
        ({"account": []}, "TOKEN", "ab", ""),
        (BY_HEADER, "TOKEN", "ab", "credentials account"),
        (BY_HEADER, "TOKEN", [jwt("ada", 1), jwt("ada", 2)], ""),
        ({"url": URL}, "TOKEN", "ab", ""),
    ],
)
def test_a_variable_changes_only_its_part_of_the_account(config, variable, values, differing):
    assert differences(config, *(Handshake({variable: value}, ".") for value in values)) == differing


def test_another_directory_may_be_another_account():
    assert differences({}, Handshake({}, "a"), Handshake({}, "b")) == "account"


@pytest.mark.parametrize("config", [{"url": URL}, {"url": URL, "account": []}])
def test_users_who_have_signed_in_stay_apart(config):
    assert (
        differences(config, Handshake({}, ".", user="ada"), Handshake({}, ".", user="bob"))
        == "credentials account identity"
    )


@pytest.mark.parametrize(
    ("probe", "runs"), [(answers({"result": {}}), 2), (answers(SIGN_IN), 1), (answers(REFUSED), 1), (crashes, 1)]
)
@with_proxy
async def test_a_key_runs_for_a_second_token_only_while_the_first_still_works(proxy, probe, runs):
    await (await proxy.start(ONCE, OLD, head=f'[server]\nname = "store"\nurl = "{URL}"\n')).call("put", **WRITE)
    proxy.tools["tools_list"] = probe
    client = proxy.client(NEW._replace(is_forwarded=True))
    assert ("another token" in await client.call("put", **WRITE)) == (runs == 1)
    assert proxy.requests.count("put") == runs


@pytest.mark.parametrize("value", ["v", "other"])
@with_proxy
async def test_another_environment_learns_nothing_of_the_call_with_its_key(proxy, value):
    await (await proxy.start(ONCE, OLD)).call("put", **WRITE)
    told = await proxy.client(OLD._replace(account_digest="elsewhere")).call("put", key="k", value=value)
    assert ("another environment or directory" in told, proxy.requests) == (True, ["put"])


@with_proxy
async def test_a_declared_account_shares_its_answers_between_environments(proxy):
    await (await proxy.start('account = ["TEAM"]\n' + ONCE, OLD)).call("put", **WRITE)
    told = await proxy.client(OLD._replace(account_digest="elsewhere")).call("put", **WRITE)
    assert (told, proxy.requests) == ("done", ["put"])


@pytest.mark.parametrize(("others", "told"), [(15, "has made the same call"), (16, "has used the same key")])
@with_proxy
async def test_the_newest_16_accounts_of_a_key_are_checked_and_more_refuse_it_once(proxy, others, told):
    async def enter(log, *accounts):
        ledger = log.ledger(accounts_ledger(call_ids.for_business_key("store/put", '"k"', "0")))
        for account in accounts:
            await ledger.append(AccountEntry(account, account, None))

    await (await proxy.start(ONCE)).call("put", key="k", value="of another account")
    client = proxy.client(OLD)
    for _ in range(2):
        await client.call("put", **WRITE)
    client.die()
    await enter(proxy.fence._runtime.log, *map(str, range(others)))
    assert told in await proxy.client(NEW).call("put", **WRITE)


@with_proxy
async def test_a_key_of_version_0_2_counts_in_every_account(proxy):
    body = json.dumps({"arguments": WRITE}).encode()
    async with proxy.cluster.connect() as connection, Planner(connection) as planner:
        permit = await planner.open("store/put", body, call_id=call_ids.for_business_key("store/put", '"k"', "0"))
        await planner.complete(permit, json.dumps(text("of 0.2")["result"]).encode())
    assert (await (await proxy.start(ONCE, OLD)).call("put", **WRITE), proxy.requests) == ("of 0.2", [])


@pytest.mark.parametrize(("account", "order"), [(OLD, "second"), (NEW, "first")])
@with_proxy
async def test_only_calls_of_one_account_wait_for_a_common_resource(proxy, account, order):
    client = await proxy.start('[tools.put]\nresource = "$.arguments.files"', OLD)
    await client.begin("put", key="k", value="first", files=["a", 7], after_s=3)
    await asyncio.sleep(1)
    await proxy.client(account).call("put", key="k", value="second", files=[7.0, "b"])
    await asyncio.sleep(3)
    assert proxy.store == {"k": order}


@with_proxy
async def test_a_key_is_free_for_a_new_token_after_a_rollback(proxy):
    client = await proxy.start(DELETE + 'key = "$.arguments.key"', OLD)
    await client.call("put", **WRITE)
    client.die()
    await proxy.roll_back()
    await asyncio.sleep(10)
    assert (await proxy.client(NEW).call("put", **WRITE), proxy.store) == ("done", {"k": "v"})


def test_the_digest_of_an_account_is_stable_because_call_ids_contain_it():
    assert (
        identify_account(
            ServerConfig(name="store", command=["store"]), Handshake({"TOKEN": "a"}, ".")
        ).credentials_digest
        == "3266793026b33781"
    )

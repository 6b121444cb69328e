"""Clients of one config with different environments: keys and undos belong to an account."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.fence.accounts import identify_account
from epochfence.mcp_proxy.transport.account import Account
from epochfence.mcp_proxy.transport.servers import Handshake
from tests.support.mcp_peers import mcp_server
from tests.support.mcp_peers.mcp_client import Fence, log_in_file, words
from tests.support.mcp_peers.oauth_provider import Provider
from tests.support.processes.verbs import command_line, environment
from tests.support.waiting import until

TOOLS = """
env = { SEATS = "~/${SHOP_TOKEN}" }
[tools.book]
undo = "free_seat"
undo_arguments = { seat = "$.arguments.seat" }
[tools.book-order]
key = "$.arguments.order"
"""
ADA, BOB = {"SHOP_TOKEN": "secret-of-ada"}, {"SHOP_TOKEN": "secret-of-bob"}


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Fence]:
    """Each token has its own seats, in a folder of its name."""
    (tmp_path / "shop.sh").write_text(f'#!/bin/sh\nexec "{sys.executable}" "{mcp_server.__file__}" "$SEATS"\n')
    (tmp_path / "shop.sh").chmod(0o700)
    with Fence(tmp_path / "own", TOOLS, server=["~/shop.sh"], HOME=str(tmp_path), **log_in_file(tmp_path)) as fence:
        yield fence


def seats_of(shop: Fence, account: dict[str, str]) -> list[str]:
    return sorted(mcp_server.held(shop.folder.parent / account["SHOP_TOKEN"]).values())


def test_a_key_belongs_to_an_account(shop: Fence) -> None:
    def book(seat: str, **variables: str) -> str:
        with shop.client(**variables) as client:
            return words(client.call("book-order", seat=seat, order="o1"))

    first = book("1", **ADA)
    assert "another token has made the same call" in book("1", **BOB)
    assert "another token has used the same key" in book("2", **BOB)
    assert "reference" in book("2", **BOB)
    assert book("1", **ADA, TERM_SESSION_ID="another terminal").startswith(f"{first}[epochfence]")
    assert "differ: seat." in book("3", **ADA)
    assert "It is not known whether both have one account" in book("4", **ADA, STAGE="test")
    shop.config.write_text(shop.config.read_text().replace("env =", 'account = ["SHOP_TOKEN"]\nenv ='))
    assert book("1", **ADA, STAGE="test").startswith(f"{first}[epochfence]")
    assert (seats_of(shop, ADA), seats_of(shop, BOB)) == (["1"], ["2"])


def test_an_undo_waits_for_a_client_of_its_account_and_no_secret_is_stored(shop: Fence) -> None:
    ada = shop.client(**ADA).__enter__()
    ada.begin("book", seat="1", say_when="never")
    until(lambda: seats_of(shop, ADA) == ["1"], "the seat to be taken")
    shop.kill_daemon()
    ada.leave()
    with shop.client(**BOB) as bob:
        assert "reference" in words(bob.call("book", seat="1"))
        until(lambda: "waits for a client with the environment" in shop.verb("status").stdout, "the undo to wait", 60)
        status = shop.verb("status", "--json")
        assert (status.returncode, len(json.loads(status.stdout)["calls"])) == (1, 1)
        assert (seats_of(shop, ADA), seats_of(shop, BOB)) == (["1"], ["1"])
        with shop.client(**ADA):
            until(lambda: seats_of(shop, ADA) == [], "the seat to be free")
    assert seats_of(shop, BOB) == ["1"]
    stored = [*shop.folder.rglob("*"), *shop.folder.parent.glob("agent.epochfence*")]
    assert [file for file in stored if file.is_file() and b"secret-of" in file.read_bytes()] == []


def test_a_server_behind_a_url_knows_only_its_headers_and_the_user() -> None:
    def account(headers: dict[str, str], user: str = "", **variables: str) -> Account:
        server = ServerConfig(name="web", url="http://127.0.0.1/", headers=headers)
        return identify_account(server, Handshake(variables, "/", user=user))

    bearer = {"Authorization": "Bearer ${TOKEN}"}
    assert account({}, TOKEN="a") == Account()
    assert account(bearer, TOKEN="a", OTHER_TOKEN="b") == account(bearer, TOKEN="a")
    assert len({account(bearer, TOKEN="a"), account(bearer, TOKEN="b"), account({}, "ada"), account({}, "bob")}) == 4


def test_a_new_token_is_the_same_account_if_it_names_its_user_and_else_may_be() -> None:
    def account(**variables: str) -> Account:
        return identify_account(ServerConfig(name="shop", command=["shop"]), Handshake(variables, "/"))

    provider = Provider()
    provider.issuer = "https://issuer.example"
    ada, again, bob = (account(SHOP_TOKEN=provider.token_of(user)) for user in ("ada", "ada", "bob"))
    assert (ada == again, ada.identity_digest == bob.identity_digest) == (True, False)
    old, new = (account(API_KEY=secret, DB_URL=f"postgres://ada:{secret}@host/shop") for secret in ("old", "new"))
    assert (old.credentials_digest == new.credentials_digest, old.identity_digest == new.identity_digest) == (
        False,
        True,
    )
    assert old.identity_digest != account(API_KEY="old", DB_URL="postgres://bob:old@host/shop").identity_digest


def test_a_person_takes_a_success_back_in_its_own_account(shop: Fence) -> None:
    def verb(*arguments: str) -> "subprocess.CompletedProcess[str]":
        variables = {**environment(), **shop.variables}
        return subprocess.run(command_line(*arguments), env=variables, capture_output=True, text=True, check=False)

    with shop.client(**ADA) as ada:
        ada.call("book", seat="1")
    calls: list[str] = []
    until(lambda: calls.extend(verb("table", "--json").stdout.splitlines()) or bool(calls), "the call to be listed", 60)
    with shop.client(**BOB) as bob:
        bob.call("book", seat="1")
        undone = verb("undo", json.loads(calls[0])["call_id"], "--apply")
    assert undone.returncode == 0, undone.stdout + undone.stderr
    assert (seats_of(shop, ADA), seats_of(shop, BOB)) == ([], ["1"])

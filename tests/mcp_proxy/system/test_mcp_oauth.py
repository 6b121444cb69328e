"""`epochfence mcp` before a server that wants OAuth: a stored login, and each user's own token behind `--listen`."""

import asyncio
import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest
from mcp import Client
from mcp.client.oauth import BrowserAuth
from starlette.responses import JSONResponse

from epochfence.mcp_proxy.transport.listen_users import UpstreamAuthenticator
from tests.support.mcp_peers.listening import GREETING, HttpClient, door_to
from tests.support.mcp_peers.mcp_client import Fence, log_in_file, words
from tests.support.mcp_peers.oauth_provider import Provider, Seats, protected_seats, served
from tests.support.servers.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.rotating(files="frameworks and servers")

TOOLS = """
[tools.book]
key = "$.arguments.seat"
undo = "free"
undo_arguments = { seat = "$.result.json.seat" }
[tools.book_soon]
timeout_s = 1
undo = "free"
undo_arguments = { seat = "$.result.json.seat" }
"""
BROWSER = f"{sys.executable} -c 'import sys, urllib.request as web; web.urlopen(sys.argv[1])' %s"


@contextmanager
def fenced_seats(folder: Path, more: str = "", **options: bool) -> Iterator[tuple[Seats, Fence]]:
    with (
        protected_seats(**options) as seats,
        Fence(folder, more + TOOLS, url=seats.url, BROWSER=BROWSER, **log_in_file(folder)) as fence,
    ):
        yield seats, fence


def sign_in(fence: Fence) -> str:
    done = fence.verb("login")
    assert done.returncode == 0, done.stderr
    return done.stdout


def give_up_a_call(seats: Seats, call) -> None:
    """The server books seat 9 too late, and its user's tokens end before the answer."""
    while "not started" in (said := call("book_soon", seat="9", late=True)):
        pass
    assert "undone" in said
    until(lambda: ("ada", "9") in seats.held, "the seat to be taken")
    seats.provider.expire(refresh_too=True)
    seats.let_answer.set()


def assert_status_names(fence: Fence, text: str) -> None:
    until(lambda: text in " ".join(fence.verb("status").stdout.split()), "status to say who must sign in", 60)


def files_with_a_token(seats: Seats, folder: Path) -> list[Path]:
    files = [path for path in folder.rglob("*") if path.is_file()]
    return [path for path in files if any(token.encode() in path.read_bytes() for token in seats.provider.issued)]


def test_one_login_serves_check_and_calls_and_is_renewed(tmp_path: Path) -> None:
    with fenced_seats(tmp_path, makes_jwts=False) as (seats, fence):
        refused = fence.verb("check")
        assert (refused.returncode, "epochfence mcp login" in refused.stderr) == (1, True)
        sign_in(fence)
        assert "book_soon" in fence.verb("check").stdout
        with fence.client() as client:
            assert "ada" in words(client.call("book", seat="1"))
            seats.provider.expire()
            at_once = [client.begin("book", seat=seat) for seat in "234"]  # a refresh token works only once
            assert all("ada" in words(client.result(one)) for one in at_once)
        assert (seats.provider.grants, seats.bookings) == (["authorization_code", "refresh_token"], 4)
        (store,) = files_with_a_token(seats, tmp_path)
        assert (store.stat().st_mode & 0o777, store.parent.stat().st_mode & 0o777) == (0o600, 0o700)

        assert fence.verb("logout").stdout == "the tokens are deleted and revoked\n"
        assert (files_with_a_token(seats, tmp_path), seats.provider.valid) == ([], {})


def test_the_next_login_asks_for_the_scope_that_a_403_has_named(tmp_path: Path) -> None:
    with fenced_seats(tmp_path) as (seats, fence):
        sign_in(fence)
        seats.wants_scope = "seats:write"
        assert "it names seats:write" in fence.verb("check").stderr
        seats.wants_scope = None
        sign_in(fence)
        assert seats.provider.asked_scopes == ["seats", "seats seats:write"]


def test_an_undo_waits_for_the_login_of_its_own_user(tmp_path: Path) -> None:
    with fenced_seats(tmp_path) as (seats, fence):
        assert sign_in(fence).startswith("signed in: ada")
        with fence.client() as client:
            give_up_a_call(seats, lambda tool, **arguments: words(client.call(tool, **arguments)))
            assert_status_names(fence, "must sign in again")
            refused = client.answer(client.begin("book", seat="3"))
            assert "ada" in refused["error"]["message"]

            seats.held.add(("bob", "9"))
            seats.provider.user = "bob"
            sign_in(fence)
            assert "ada" in client.answer(client.begin("free", seat="9"))["error"]["message"]
        assert seats.held == {("ada", "9"), ("bob", "9")}
        seats.provider.user = "ada"
        sign_in(fence)
        until(lambda: seats.held == {("bob", "9")}, "the undo", 60)


def test_a_login_says_what_a_provider_needs_and_uses_a_registered_client(tmp_path: Path) -> None:
    with fenced_seats(tmp_path, registers=False) as (seats, fence):
        refused = fence.verb("login")
        assert (refused.returncode, f'issuer = "{seats.provider.issuer}"' in refused.stderr) == (2, True)
        table = {"client_id": "by-hand", "client_secret": "${SECRET}", "issuer": seats.provider.issuer}
        table["redirect_uri"] = f"http://127.0.0.1:{free_port()}/callback"
        with fence.config.open("a") as config:
            config.write("[server.oauth]\n" + "".join(f'{name} = "{value}"\n' for name, value in table.items()))
        fence.variables["SECRET"] = "s3cret"
        seats.provider.user = None
        declined = fence.verb("login")
        assert (declined.returncode, "the login has failed" in declined.stderr) == (1, True)
        seats.provider.user = "ada"
        sign_in(fence)
        seats.provider.expire()
        assert "book_soon" in fence.verb("check").stdout


# ---- behind --listen ----------------------------------------------------------------------------------------------


def test_the_sdks_client_signs_in_through_the_proxy_and_renews_its_token(tmp_path: Path) -> None:
    async def scene(seats: Seats, url: str, mode: str) -> None:
        visits = []

        async def visit(address: str) -> None:
            visits.append(asyncio.create_task(asyncio.to_thread(httpx.get, address, follow_redirects=True)))

        seats.provider.user = mode
        async with asyncio.timeout(60), Client(url, mode=mode, auth=BrowserAuth("test", open_url=visit)) as client:
            assert not (await client.call_tool("book", {"seat": "1"})).is_error
            seats.provider.expire()
            assert not (await client.call_tool("book", {"seat": "2"})).is_error
        assert len(visits) == 1

    with fenced_seats(tmp_path) as (seats, fence), door_to(fence) as door:
        for mode in ("legacy", "auto"):
            asyncio.run(scene(seats, door.url, mode))
        assert seats.held == {(user, seat) for user in ("legacy", "auto") for seat in "12"}
        assert files_with_a_token(seats, tmp_path) == []


def test_no_client_gets_the_answer_or_the_login_of_another_user(tmp_path: Path) -> None:
    with fenced_seats(tmp_path) as (seats, fence), door_to(fence) as door:
        sign_in(fence)
        tokens, alone = seats.provider, lambda token: HttpClient(door.url, token, has_session=False)
        assert alone(None).call("book", seat="1").status_code == 401
        assert alone(None).post(GREETING).status_code == 401

        ada = HttpClient(door.url, tokens.token_of("ada"), has_session=True)
        assert "ada" in ada.words("book", seat="1")
        assert "ada" in alone(tokens.token_of("ada")).words("book", seat="1")
        assert seats.bookings == 1
        assert "bob" in alone(tokens.token_of("bob")).words("book", seat="1")
        assert "ada" in alone(tokens.token_of("ada", workspace="other")).words("book", seat="1")
        assert seats.bookings == 3
        assert alone(ada.token[:-4] + "AAAA").call("book", seat="1").status_code == 401
        ada.token = tokens.token_of("bob")
        assert ada.call("book", seat="1").status_code == 404
        ada.token = None
        assert ada.call("book", seat="1").status_code == 401


@pytest.mark.parametrize(
    ("has_session", "makes_jwts"), [(True, False), (False, True)], ids=["known by its session", "known by its claims"]
)
def test_an_undo_waits_for_a_new_token_of_its_user(tmp_path: Path, has_session: bool, makes_jwts: bool) -> None:
    with fenced_seats(tmp_path, makes_jwts=makes_jwts) as (seats, fence), door_to(fence) as door:
        ada = HttpClient(door.url, seats.provider.token_of("ada"), has_session=has_session)
        give_up_a_call(seats, ada.words)
        assert_status_names(fence, "must sign in, in their MCP client")
        refused = ada.call("book", seat="3")
        assert refused.status_code == 401
        assert f'resource_metadata="{door.url[:-4]}/.well-known/' in refused.headers["www-authenticate"]

        HttpClient(door.url, seats.provider.token_of("bob"), has_session=has_session).words("book", seat="9")
        ada.token = seats.provider.token_of("ada")
        ada.words("book", seat="3")
        until(lambda: seats.held == {("bob", "9"), ("ada", "3")}, "the undo", 60)


def test_a_key_does_not_run_again_for_a_renewed_token_that_names_no_user(tmp_path: Path) -> None:
    with fenced_seats(tmp_path, makes_jwts=False) as (seats, fence), door_to(fence) as door:

        def book(user: str) -> str:
            return HttpClient(door.url, seats.provider.token_of(user), has_session=False).words("book", seat="1")

        assert ("ada" in book("ada"), "bob" in book("bob")) == (True, True)
        seats.provider.expire()
        assert ("another token has made the same call" in book("ada"), seats.bookings) == (True, 2)


def test_claims_name_no_user_if_the_server_checks_no_signature() -> None:
    provider = Provider()
    provider.issuer = "https://issuer.example"
    with served(lambda _: JSONResponse({"result": {}}), lifespan="off") as origin:
        users = UpstreamAuthenticator(f"{origin}/mcp", {})
        first, second = (
            asyncio.run(users.authenticate(f"Bearer {provider.token_of('ada')}", origin)) for _ in range(2)
        )
    assert (first.is_named, first.user == second.user) == (False, False)


def test_with_its_own_token_the_proxy_uses_the_login(tmp_path: Path) -> None:
    with fenced_seats(tmp_path) as (seats, fence), door_to(fence, EPOCHFENCE_MCP_TOKEN="t0ken") as door:
        sign_in(fence)
        client = HttpClient(door.url, "t0ken", has_session=False)
        assert json.loads(client.words("book", seat="1"))["user"] == "ada"
        seats.provider.expire(refresh_too=True)
        refused = client.call("book", seat="2")
        assert (refused.status_code, "epochfence mcp login" in refused.text) == (200, True)


def test_behind_a_public_url_the_metadata_names_that_url(tmp_path: Path) -> None:
    public = "https://mcp.example.com/seats/mcp"
    with fenced_seats(tmp_path) as (seats, fence), door_to(fence, "--public-url", public) as door:
        refused = HttpClient(door.url, has_session=False).post(GREETING, Host="mcp.example.com")
        path = "/.well-known/oauth-protected-resource/seats/mcp"
        assert f'resource_metadata="https://mcp.example.com{path}"' in refused.headers["www-authenticate"]
        metadata = httpx.get(door.url.removesuffix("/mcp") + path).json()
        assert (metadata["resource"], metadata["authorization_servers"]) == (public, [seats.provider.issuer])

        fence.config.write_text('[server]\nname = "open"\ncommand = ["true"]\n')
        assert HttpClient(door.url, has_session=False).post(GREETING).status_code == 503
        unguarded = fence.verb("serve", "--listen", "127.0.0.1:1", "--public-url", public)
        assert (unguarded.returncode, "needs a token" in unguarded.stderr) == (2, True)

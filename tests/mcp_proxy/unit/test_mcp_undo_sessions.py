"""The servers that the proxy starts for undos: whose credentials they get, and when they end."""

import asyncio

import pytest

from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.fence import (
    undo_sessions,
)
from epochfence.mcp_proxy.fence.undo_sessions import NoClientError, UndoSessionPool
from epochfence.mcp_proxy.transport.account import Account
from epochfence.mcp_proxy.transport.servers import Handshake
from epochfence.mcp_proxy.transport.session import PassThrough, Session
from tests.support.mcp_peers.proxy_harness import (
    SIGN_IN,
    ClosableServer,
    answers,
    hangs,
    with_proxy,
)

CONFIG = ServerConfig(name="store", command=["store"])


class Pool(UndoSessionPool):
    """Lists the servers that it has started."""

    def __init__(self, proxy):
        super().__init__(CONFIG)
        self.started = []

        def server_of(config, greeting):
            self.started.append(server := ClosableServer({}, **proxy.tools))
            server.token = greeting.environment["TOKEN"]
            return server

        proxy.patch(undo_sessions, "create_server", server_of)

    def connect(self, name, token=None, config=CONFIG, user="", **account):
        session = Session(None, PassThrough(), None)
        session.account = Account(name, name, **account)
        self.register_client(
            config, name, Handshake({"TOKEN": token or name}, ".", stderr=object(), user=user), session
        )

    @property
    def running(self):
        return [server.token for server in self.started if not server.is_closed]


@with_proxy
async def test_each_account_gets_one_server_and_closing_ends_them_all(proxy):
    pool = Pool(proxy)
    for _ in range(2):
        pool.connect("ada")
        pool.connect("bob")
        await asyncio.gather(*map(pool.get_session, ["ada", "ada", "bob"]))
    with pytest.raises(NoClientError):
        await pool.get_session("eve")
    assert pool.running == ["ada", "bob"]
    await pool.close()
    assert pool.running == []


@with_proxy
async def test_a_server_ends_two_minutes_after_its_last_use(proxy):
    pool = Pool(proxy)
    pool.connect("ada")
    for _ in range(2):
        await pool.get_session("ada")
        await asyncio.sleep(119.9)
        assert (pool.running, len(pool.started)) == (["ada"], 1)
    await asyncio.sleep(0.2)
    assert pool.running == []
    assert (await pool.get_session("ada")).is_server_alive


@with_proxy
async def test_a_server_that_is_slow_to_end_is_not_used_again(proxy):
    pool = Pool(proxy)
    pool.connect("ada")
    first = await pool.get_session("ada")
    pool.started[0].close = hangs
    await asyncio.sleep(121)
    assert await pool.get_session("ada") is not first


@pytest.mark.parametrize("change", ["token", "config", "crash"])
@with_proxy
async def test_an_outdated_server_is_replaced_and_its_end_leaves_the_new_one(proxy, change):
    pool = Pool(proxy)
    pool.connect("ada")
    first = await pool.get_session("ada")
    if change == "token":
        pool.connect("ada", token="new")
    elif change == "config":
        pool.connect("ada", config=ServerConfig(name="store", command=["new"]))
    else:
        await first.close()
    await asyncio.sleep(100)
    second = await pool.get_session("ada")
    await asyncio.sleep(100)
    assert await pool.get_session("ada") is second is not first
    assert pool.running == ["new" if change == "token" else "ada"]


@pytest.mark.parametrize(
    ("initialize", "patience_s", "error"),
    [
        (answers({"result": {}}, 60.1), None, TimeoutError),
        (answers(SIGN_IN), None, EpochfenceError),
        (hangs, 1, TimeoutError),
    ],
    ids=["slow", "refused", "cancelled"],
)
@with_proxy
async def test_a_server_without_a_handshake_in_a_minute_is_ended_and_the_next_undo_starts_another(
    proxy, initialize, patience_s, error
):
    pool = Pool(proxy)
    pool.connect("ada")
    proxy.tools["initialize"] = initialize
    with pytest.raises(error):
        await asyncio.wait_for(pool.get_session("ada"), patience_s)
    assert pool.running == []
    proxy.tools["initialize"] = answers({"result": {}}, 59.9)
    await pool.get_session("ada")
    assert pool.running == ["ada"]


@with_proxy
async def test_a_call_without_an_account_is_undone_only_while_there_is_one_account(proxy):
    pool = Pool(proxy)
    pool.connect("ada", exact_digest="window", legacy_digest="of 0.4")
    for name in (None, "window", "of 0.4"):
        await pool.get_session(name)
    assert set(pool.running) == {"ada"}
    pool.connect("bob")
    with pytest.raises(NoClientError):
        await pool.get_session(None)


@with_proxy
async def test_with_one_declared_account_the_newest_client_serves_unless_it_has_signed_in(proxy):
    pool, config = Pool(proxy), CONFIG.model_copy(update={"account": []})
    for name, user in [("new", ""), ("old", ""), ("new", ""), ("bob", "bob")]:
        pool.connect(name, config=config, user=user)
    await pool.get_session("gone")
    await pool.get_session("bob")
    assert pool.running == ["new", "bob"]


@with_proxy
async def test_only_the_newest_10_000_accounts_are_remembered(proxy):
    pool, session = Pool(proxy), Session(None, PassThrough(), None)
    for number in range(10_001):
        pool.register_client(CONFIG, str(number), Handshake({"TOKEN": str(number)}, "."), session)
    with pytest.raises(NoClientError):
        await pool.get_session("0")
    await pool.get_session("1")
    assert pool.running == ["1"]

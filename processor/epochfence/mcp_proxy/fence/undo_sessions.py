"""Start MCP servers to undo calls whose original server has exited.

An editor creates an issue through the proxy and quits, which ends its MCP server. To undo that call, the proxy daemon
needs a new server with the same credentials. The log has no credentials, only a *digest* of the client's environment
that identifies its account. So:

1. Whenever a client connects, the daemon calls `register_client`. It keeps the client's `Handshake` (its environment
   and credentials) in memory, under that digest.
2. An undo calls `get_session` with the digest of its call. That starts a server from the handshake, or reuses one.
3. `_evict` closes the server when no undo has requested it for a while.

After the daemon restarts, an account's undos therefore wait until one of its clients connects again.
"""

import asyncio
from typing import NamedTuple
from weakref import WeakValueDictionary

from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.transport.initialization import initialize_session
from epochfence.mcp_proxy.transport.servers import Handshake, create_server
from epochfence.mcp_proxy.transport.session import PassThrough, Session
from epochfence.system.bounded_dict import BoundedDict
from epochfence.system.tasks import RunningTasks, timeout

_HANDSHAKE_TIMEOUT_S = 60.0
"""`npx` may have to install the server first."""
_IDLE_TIMEOUT_S = 120.0
"""Longer than an undo's response timeout, so that a session is not closed while in use."""
_MAX_CLIENTS = 10_000
_NO_CLIENT_MESSAGE = (
    "its undo waits for a client with the environment and the directory of the call: start that client. If its token "
    "was replaced, and all clients have one account, write `account = []` into [server] first"
)


class NoClientError(EpochfenceError):
    """No client of a call's account has connected to this daemon."""


class _KnownClient(NamedTuple):
    handshake: Handshake
    original_session: Session


class _UndoSession(NamedTuple):
    session: Session
    config: ServerConfig
    handshake: Handshake


class UndoSessionPool:
    def __init__(self, server: ServerConfig) -> None:
        self._config = server
        self._client_by_digest: BoundedDict[str, _KnownClient] = BoundedDict(_MAX_CLIENTS)
        """Each account's latest client, under each of the account's digests. Ordered from oldest to newest."""
        self._sessions: dict[str, _UndoSession] = {}
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """A lock lasts while an undo holds it or waits for it."""
        self._idle_timers: dict[Session, asyncio.TimerHandle] = {}
        self._tasks = RunningTasks()

    def register_client(self, server: ServerConfig, logged_digest: str, handshake: Handshake, session: Session) -> None:
        """Store the credentials under each digest that an undo may request."""
        self._config = server
        account = session.account
        for digest in (account.legacy_digest, account.exact_digest or None, logged_digest):
            if digest is not None:
                client = _KnownClient(handshake._replace(stderr=None, inherited_fds=()), session)
                self._client_by_digest[digest] = client

    async def get_session(self, digest: str | None) -> Session:
        """Return a session with the credentials of the account that `digest` identifies.

        Raises NoClientError if the account is unknown, and EpochfenceError, ServerGoneError or TimeoutError if the
        server fails to start. The next undo tries again.
        """
        if digest is None:
            digest = self._legacy_find_only_account()
        elif self._config.account == []:
            digest = self._find_newest_in_shared_account(digest)
        if digest is None or digest not in self._client_by_digest:
            raise NoClientError(_NO_CLIENT_MESSAGE)
        async with self._locks.setdefault(digest, asyncio.Lock()):
            client = self._client_by_digest[digest]
            cached = self._sessions.get(digest)
            if cached is not None and self._is_reusable(cached, client):
                session = cached.session
            else:
                session = await self._start_session(client)
                self._sessions[digest] = _UndoSession(session, self._config, client.handshake)
            if session in self._idle_timers:
                self._idle_timers[session].cancel()
            self._idle_timers[session] = asyncio.get_running_loop().call_later(_IDLE_TIMEOUT_S, self._evict, session)
            return session

    def _find_newest_in_shared_account(self, call_digest: str) -> str | None:
        """Return the digest of the newest client that may undo the call, given the setting `account = []`.

        That setting declares that all clients share one account, so another client's credentials will do. Those of a
        signed-in user are personal, however, and are used only for that user's calls.
        """
        for digest, client in reversed(self._client_by_digest.items()):
            is_anonymous = not client.handshake.user and client.handshake.forwarded_token is None
            if digest == call_digest or is_anonymous:
                return digest
        return None

    def _is_reusable(self, cached: _UndoSession, client: _KnownClient) -> bool:
        return cached.session.is_server_alive and cached.config == self._config and cached.handshake == client.handshake

    async def _start_session(self, client: _KnownClient) -> Session:
        """Start a server with the client's environment, and initialize it with the client's protocol version."""
        server = create_server(self._config, client.handshake)
        await server.start()
        session = Session(server, fence=PassThrough(), write_to_client=None)
        relay_task = self._tasks.spawn(session.relay())
        try:
            async with timeout(_HANDSHAKE_TIMEOUT_S):
                await initialize_session(session, client.original_session)
        except BaseException:
            await session.close()
            relay_task.cancel()
            raise
        return session

    def _evict(self, session: Session) -> "asyncio.Task[None]":
        self._idle_timers.pop(session).cancel()
        self._sessions = {digest: cached for digest, cached in self._sessions.items() if cached.session is not session}
        return self._tasks.spawn(session.close())

    async def close(self) -> None:
        await asyncio.gather(*(self._evict(session) for session in list(self._idle_timers)))

    def _legacy_find_only_account(self) -> str | None:
        """Guess the digest for a call from release 0.2.0, which logged none: that of the only known account."""
        digests = {client.original_session.account.account_digest for client in self._client_by_digest.values()}
        return digests.pop() if len(digests) == 1 else None

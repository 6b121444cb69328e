"""A pool of server sessions, one per account, for undoing calls whose original server has exited.

An undo must run with the environment and credentials of the client that made the call. These come from the client's
`Handshake`, and are kept only in memory. After a restart, an account's undos wait until one of its clients connects.
"""

import asyncio
from typing import NamedTuple

from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.transport.initialization import initialize_session
from epochfence.mcp_proxy.transport.servers import Handshake, create_server
from epochfence.mcp_proxy.transport.session import PassThrough, Session
from epochfence.system.asyncio_compat import timeout
from epochfence.system.tasks import RunningTasks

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
    session: Session


def _is_anonymous(client: _KnownClient) -> bool:
    return not client.handshake.user and client.handshake.forwarded_token is None


class _UndoSession(NamedTuple):
    session: Session
    server: ServerConfig
    handshake: Handshake


class UndoSessionPool:
    """The undo sessions of one config, keyed by the digest of the account's environment."""

    def __init__(self, server: ServerConfig) -> None:
        self._server = server
        self._clients: dict[str, _KnownClient] = {}
        """Each account's latest client, under each of the account's digests. Ordered from oldest to newest."""
        self._sessions: dict[str, _UndoSession] = {}
        self._locks: dict[str, asyncio.Lock] = {}
        self._idle_timers: dict[Session, asyncio.TimerHandle] = {}
        self._tasks = RunningTasks()

    def register_client(self, server: ServerConfig, environment: str, handshake: Handshake, session: Session) -> None:
        """Store a new client's credentials, and use its config from now on."""
        self._server = server
        # Besides `environment`: the digest that releases up to 0.4.0 stored, and that of all variables ("" if unused).
        for digest in (session.account.legacy_environment, session.account.full_environment or None, environment):
            if digest is not None:
                self._clients.pop(digest, None)
                self._clients[digest] = _KnownClient(handshake._replace(stderr=None, inherited_fds=()), session)
        while len(self._clients) > _MAX_CLIENTS:
            oldest = next(iter(self._clients))
            del self._clients[oldest]
            self._locks.pop(oldest, None)

    async def get_session(self, environment: str | None) -> Session:
        """Return a session with the account's credentials. Pass None for a 0.2.0 call, which stored no account.

        Raises NoClientError if the account is unknown, and EpochfenceError, ServerGoneError or TimeoutError if the
        server fails to start. The next undo tries again.
        """
        if environment is None:
            accounts = {client.session.account.environment for client in self._clients.values()}
            environment = accounts.pop() if len(accounts) == 1 else None
        elif self._server.account == []:
            # `account = []` declares that all clients share one account, but signed-in users are still kept separate.
            newest_first = reversed(self._clients.items())
            usable = (digest for digest, client in newest_first if digest == environment or _is_anonymous(client))
            environment = next(usable, None)
        if environment is None or environment not in self._clients:
            raise NoClientError(_NO_CLIENT_MESSAGE)
        async with self._locks.setdefault(environment, asyncio.Lock()):
            client = self._clients[environment]
            cached = self._sessions.get(environment)
            if cached is not None and self._is_reusable(cached, client):
                session = cached.session
            else:
                session = await self._start_session(client)
                self._sessions[environment] = _UndoSession(session, self._server, client.handshake)
            if session in self._idle_timers:
                self._idle_timers[session].cancel()
            self._idle_timers[session] = asyncio.get_running_loop().call_later(_IDLE_TIMEOUT_S, self._evict, session)
            return session

    def _is_reusable(self, cached: _UndoSession, client: _KnownClient) -> bool:
        return cached.session.is_alive and cached.server == self._server and cached.handshake == client.handshake

    async def _start_session(self, client: _KnownClient) -> Session:
        """Start a server with the client's environment, and initialize it with the client's protocol version."""
        server = create_server(self._server, client.handshake)
        await server.start()
        session = Session(server, fence=PassThrough(), write_to_client=None)
        relay_task = self._tasks.spawn(session.relay())
        try:
            async with timeout(_HANDSHAKE_TIMEOUT_S):
                await initialize_session(session, client.session)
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

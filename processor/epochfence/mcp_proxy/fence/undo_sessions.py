"""A pool of server sessions, one per account, for undoing calls whose original server has exited.

An undo must run with the environment and credentials of the client that made the call. These come from the client's
`Handshake`, and are kept only in memory. After a restart, an account's undos wait until one of its clients connects.
"""

import asyncio
from typing import NamedTuple

from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.transport.servers import Greeting, server_of
from epochfence.mcp_proxy.transport.session import PassThrough, Session
from epochfence.system.asyncio_compat import timeout
from epochfence.system.tasks import RunningTasks

_GREETING_S = 60.0
"""`npx` may have to install the server first."""
_UNUSED_S = 120.0
"""Longer than an undo's response timeout, so that a session is not closed while in use."""
_ACCOUNTS = 10_000
_NO_CLIENT = (
    "its undo waits for a client with the environment and the directory of the call: start that client. If its token "
    "was replaced, and all clients have one account, write `account = []` into [server] first"
)


class NoClientError(EpochfenceError):
    """No client of a call's account has connected to this daemon."""


class _GreetedClient(NamedTuple):
    greeting: Greeting
    session: Session


def _is_no_user(client: _GreetedClient) -> bool:
    return not client.greeting.user and client.greeting.passed is None


class _UndoSession(NamedTuple):
    """A session, with the config and handshake that it was started from."""

    session: Session
    server: ServerConfig
    greeting: Greeting


class UndoSessions:
    """The undo sessions of one config, keyed by the digest of the account's environment."""

    def __init__(self, server: ServerConfig) -> None:
        self._server = server
        self._clients: dict[str, _GreetedClient] = {}
        """Each account's latest client, under each of the account's digests. Ordered from oldest to newest."""
        self._sessions: dict[str, _UndoSession] = {}
        self._locks: dict[str, asyncio.Lock] = {}
        self._endings: dict[Session, asyncio.TimerHandle] = {}
        self._tasks = RunningTasks()

    def meet(self, server: ServerConfig, environment: str, greeting: Greeting, session: Session) -> None:
        """Store a new client's credentials, and use its config from now on."""
        self._server = server
        for name in (session.account.released, session.account.process or None, environment):
            if name is not None:
                self._clients.pop(name, None)
                self._clients[name] = _GreetedClient(greeting._replace(errors=None, files=()), session)
        while len(self._clients) > _ACCOUNTS:
            oldest = next(iter(self._clients))
            del self._clients[oldest]
            self._locks.pop(oldest, None)

    async def session_for(self, environment: str | None) -> Session:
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
            usable = (name for name, client in newest_first if name == environment or _is_no_user(client))
            environment = next(usable, None)
        if environment is None or environment not in self._clients:
            raise NoClientError(_NO_CLIENT)
        async with self._locks.setdefault(environment, asyncio.Lock()):
            client = self._clients[environment]
            kept = self._sessions.get(environment)
            if kept is not None and self._is_current(kept, client):
                session = kept.session
            else:
                session = await self._begin(client)
                self._sessions[environment] = _UndoSession(session, self._server, client.greeting)
            if session in self._endings:
                self._endings[session].cancel()
            self._endings[session] = asyncio.get_running_loop().call_later(_UNUSED_S, self._end, session)
            return session

    def _is_current(self, kept: _UndoSession, client: _GreetedClient) -> bool:
        return kept.session.is_alive and kept.server == self._server and kept.greeting == client.greeting

    async def _begin(self, client: _GreetedClient) -> Session:
        """Start a server with the client's environment, and initialize it with the client's protocol version."""
        server = server_of(self._server, client.greeting)
        await server.start()
        session = Session(server, PassThrough(), None)
        relaying = self._tasks.spawn(session.relay())
        try:
            async with timeout(_GREETING_S):
                await session.greet(client.session)
        except BaseException:
            await session.close()
            relaying.cancel()
            raise
        return session

    def _end(self, session: Session) -> "asyncio.Task[None]":
        """Remove a session from the pool, and return the task that closes it."""
        self._endings.pop(session).cancel()
        self._sessions = {name: kept for name, kept in self._sessions.items() if kept.session is not session}
        return self._tasks.spawn(session.close())

    async def close(self) -> None:
        await asyncio.gather(*(self._end(session) for session in list(self._endings)))

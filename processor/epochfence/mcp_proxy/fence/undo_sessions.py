"""Sessions without a client, to undo calls whose own server has ended. Each account has its own.

A client's environment and credentials are kept in memory only. After a restart, the daemon knows an account again when
a client of this account connects.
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
"""A session ends after this time without use. An undo waits less long for its answer."""
_ACCOUNTS = 10_000
_NO_CLIENT = (
    "its undo waits for a client with the environment and the directory of the call: start that client. If its token "
    "was replaced, and all clients have one account, write `account = []` into [server] first"
)


class NoClientError(EpochfenceError):
    """No client of a call's account has connected to this daemon."""


class _GreetedClient(NamedTuple):
    """A client that has connected: the data to start its server with, and its session."""

    greeting: Greeting
    session: Session


def _is_no_user(client: _GreetedClient) -> bool:
    """Whether a client has neither a login nor a token of its own."""
    return not client.greeting.user and client.greeting.passed is None


class _UndoSession(NamedTuple):
    """A session for undos, with the config and the client's data that its server was started with."""

    session: Session
    server: ServerConfig
    greeting: Greeting


class UndoSessions:
    """The sessions for the undos of one config. An account is known by its `environment`."""

    def __init__(self, server: ServerConfig) -> None:
        self._server = server
        self._clients: dict[str, _GreetedClient] = {}
        """The newest client of each account, under each of its digests. The last one is the newest of all."""
        self._sessions: dict[str, _UndoSession] = {}
        self._locks: dict[str, asyncio.Lock] = {}
        self._endings: dict[Session, asyncio.TimerHandle] = {}
        self._tasks = RunningTasks()

    def meet(self, server: ServerConfig, environment: str, greeting: Greeting, session: Session) -> None:
        """Remember a new client, and use its config from now on."""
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
        """A session with an account's credentials. None stands for a call of version 0.2.0, which stored no account.

        Raises NoClientError. Raises EpochfenceError, ServerGoneError or TimeoutError if the server does not begin a
        session. The next undo retries.
        """
        if environment is None:
            accounts = {client.session.account.environment for client in self._clients.values()}
            environment = accounts.pop() if len(accounts) == 1 else None
        elif self._server.account == []:  # users who have signed in stay apart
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
        """Whether a session's server still runs, with today's config and the newest data of the client."""
        return kept.session.is_alive and kept.server == self._server and kept.greeting == client.greeting

    async def _begin(self, client: _GreetedClient) -> Session:
        """Start a server as this client would, and greet it in the client's version of the protocol."""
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
        """Forget a session, and end its server in the task that is returned."""
        self._endings.pop(session).cancel()
        self._sessions = {name: kept for name, kept in self._sessions.items() if kept.session is not session}
        return self._tasks.spawn(session.close())

    async def close(self) -> None:
        """End all sessions."""
        await asyncio.gather(*(self._end(session) for session in list(self._endings)))

"""Tracks server processes that outlive their clients.

When a client restarts, its previous server may still hold a lock or port that the new one needs. If the old server is
shutting down, the daemon waits for it. If it is still running a fenced call, it is left alone, since killing it would
leave the call's effect unknown. The new client then gets a notice explaining why it is running and how to kill it.
"""

import asyncio

from epochfence.mcp_proxy.fence import result_notes
from epochfence.mcp_proxy.transport.messages import TRANSPORT_ERROR, message_in, object_in, protocol_error, to_line
from epochfence.mcp_proxy.transport.session import Account, Session


class OldServers:
    """The server processes of one daemon, by client session."""

    def __init__(self) -> None:
        self.pids: dict[Session, int] = {}
        self._closing: dict[Session, asyncio.Task[None]] = {}

    async def close(self, session: Session) -> None:
        """Shut down the session's server."""
        closing = asyncio.create_task(session.close())
        if self.pids.pop(session, None) is not None:
            self._closing[session] = closing
            closing.add_done_callback(lambda _: self._closing.pop(session))
        await closing

    async def wait_for_closing(self, account: Account) -> None:
        """Wait for this account's servers that are shutting down. This takes a few seconds at most."""
        if tasks := [task for old, task in self._closing.items() if old.account.lasting == account.lasting]:
            await asyncio.wait(tasks)

    def explain(self, session: Session) -> list[str]:
        """Return a notice for each server still running a call for a previous client of the same account."""
        return [
            f"[epochfence] An earlier instance of this server (process {pid}) still runs, because its call of "
            f"{', '.join(old.running_tools)} has not answered. It is ended after `linger_s`, a minute by default. "
            f"If it blocks this instance, the user can end it now with `kill -9 -{pid}`. Its effect is then unknown."
            for old, pid in self.pids.items()
            if old.is_disconnected
            and old.last_call_s < session.began_s
            and old.account.lasting == session.account.lasting
            and old.running_tools
        ]

    def annotate(self, session: Session, line: bytes, explained: set[str]) -> bytes:
        """Append the notices to every error response, and once to a successful tool result. Updates `sent_notices`."""
        notes = self.explain(session)
        answer = message_in(line) if notes else None
        if answer is None:
            return line
        if error := object_in(answer, "error"):
            return to_line(answer | {"error": error | {"message": " ".join([str(error.get("message")), *notes])}})
        result = object_in(answer, "result")
        if not isinstance(result.get("content"), list) or (explained >= {*notes} and not result.get("isError")):
            return line
        explained.update(notes)
        return to_line(result_notes.with_notes(answer, notes))

    async def explain_failed_start(self, session: Session) -> None:
        """If the server exited before its first response, send the client an error for `annotate` to add notices to."""
        if session.first_request is not None and self.explain(session):
            await session.say(to_line(protocol_error(session.first_request, TRANSPORT_ERROR, "The server has ended.")))

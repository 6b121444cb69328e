"""Tracks server processes that outlive their clients.

When a client restarts, its previous server may still hold a lock or port that the new one needs. If the old server is
shutting down, the daemon waits for it. If it is still running a fenced call, it is left alone, since killing it would
leave the call's effect unknown. The new client then gets a notice explaining why it is running and how to kill it.
"""

import asyncio

from epochfence.mcp_proxy.fence import result_notices
from epochfence.mcp_proxy.transport.account import Account
from epochfence.mcp_proxy.transport.messages import get_object, parse_message, to_line
from epochfence.mcp_proxy.transport.session import Session


class LingeringServers:
    def __init__(self) -> None:
        self.pids: dict[Session, int] = {}
        self._closing: dict[Session, asyncio.Task[None]] = {}

    async def close(self, session: Session) -> None:
        close_task = asyncio.create_task(session.close())
        if self.pids.pop(session, None) is not None:
            self._closing[session] = close_task
            close_task.add_done_callback(lambda _: self._closing.pop(session))
        await close_task

    async def wait_for_closing(self, account: Account) -> None:
        """Wait for this account's servers that are shutting down. This takes a few seconds at most."""
        identity = account.identity_digest
        tasks = [task for session, task in self._closing.items() if session.account.identity_digest == identity]
        if tasks:
            await asyncio.wait(tasks)

    def build_notices(self, session: Session) -> list[str]:
        """Return a notice for each server still running a call for a previous client of the same account."""
        return [
            f"[epochfence] An earlier instance of this server (process {pid}) still runs, because its call of "
            f"{', '.join(previous.running_tools)} has not answered. It is ended after `linger_s`, a minute by default. "
            f"If it blocks this instance, the user can end it now with `kill -9 -{pid}`. Its effect is then unknown."
            for previous, pid in self.pids.items()
            if previous.is_disconnected
            and previous.last_call_s < session.started_at_s
            and previous.account.identity_digest == session.account.identity_digest
            and previous.running_tools
        ]

    def annotate(self, session: Session, line: bytes, sent_notices: set[str]) -> bytes:
        """Append the notices to every error response, and once to a successful tool result. Updates `sent_notices`."""
        notices = self.build_notices(session)
        response = parse_message(line) if notices else None
        if response is None:
            return line
        if error := get_object(response, "error"):
            return to_line(response | {"error": error | {"message": " ".join([str(error.get("message")), *notices])}})
        result = get_object(response, "result")
        is_tool_result = isinstance(result.get("content"), list)
        if not is_tool_result or (sent_notices.issuperset(notices) and not result.get("isError")):
            return line
        sent_notices.update(notices)
        return to_line(result_notices.append_notices(response, notices))

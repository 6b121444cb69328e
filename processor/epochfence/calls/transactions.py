"""A transaction: an outer call whose tool is a block of the program. It has no effect but those of its inner calls."""

import asyncio
import hashlib
import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from epochfence.calls.call import Ended, Request, Shared
from epochfence.calls.call_log import TRANSACTION
from epochfence.calls.identity import Key
from epochfence.calls.runs import Run, RunningCall
from epochfence.calls.taking_back import NotUndone
from epochfence.calls.tools import Tool
from epochfence.clients import call_ids
from epochfence.clients.outcomes import Committed, Compensated, Compensating, Escalated
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.events import MAX_CALL_ID_BYTES
from epochfence.system.asyncio_compat import timeout


class BlockEndedError(Exception):
    """The block of a transaction was cancelled or interrupted."""


class Transaction:
    """See the module. Use it in the event loop of the connection: `begin`, the block's calls, `end`."""

    def __init__(
        self, shared: Shared, run: Callable[[Request], Awaitable[Ended]], tool: Tool, name: str, timeout_ms: int
    ) -> None:
        self._shared, self._run, self.name = shared, run, name
        self._tool = replace(tool, timeout_ms=timeout_ms)
        self.outer: Run | None = None
        """The run for the block's calls, after `begin`."""
        self.is_repeated = False
        """The transaction has ended well before. Its calls get their answers, and no new call may start."""
        self.number = 0
        """The number of earlier transactions with this name that were undone."""

    async def begin(
        self, conversation: str | None, outer: Run | None, step: str = "", occurrence: int = 0
    ) -> Ended | None:
        """Open the transaction. Returns the end of an earlier one with its name, if this one cannot start.

        Its name counts within its conversation, its outer call and its `step`.
        """
        await self._shared.calls.ledger(ledgers.conversation(conversation or self.name)).require_head("a transaction")
        loop = asyncio.get_running_loop()
        self._begun: asyncio.Future[Run] = loop.create_future()
        self._block: asyncio.Future[BaseException | None] = loop.create_future()
        within = [conversation, None if outer is None else str(outer.lineage), step, occurrence and f"#{occurrence}"]
        parts = [self._shared.agent + self.name, *(part for part in within if part)]

        def run_id(number: int) -> str:
            self.number = number
            return _call_id(*parts, str(number))

        arguments = json.dumps({"name": self.name}).encode()
        identity = Key(run_id(0), run_id=run_id, step=step)
        request = Request(self._tool, arguments, self._execute, identity, conversation or self.name, outer)
        request.undo_if_cancelled = True
        self._whole = asyncio.ensure_future(self._run(request))
        try:
            either: list[asyncio.Future[Any]] = [self._whole, self._begun]
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        except BaseException as error:
            self._block.set_result(error)
            self._whole.cancel()
            raise
        if self._begun.done():
            self.outer = self._begun.result()
            return None
        ended = self._whole.result()
        if not isinstance(ended.outcome, Committed):
            return ended
        self.is_repeated = True
        self.outer = Run(self._tool, ended.outcome.call_id, outer, self._shared.record_heartbeat)
        self.outer.opened(ended.outcome.incarnation, None)
        self.outer.has_ended = True
        return None

    async def _execute(self, call: RunningCall) -> bytes:
        self._begun.set_result(call.run)
        error = await self._block
        if error is not None:
            raise error if isinstance(error, Exception) else BlockEndedError(type(error).__name__)
        return b"{}"

    async def end(self, error: BaseException | None) -> tuple[Ended, NotUndone | None]:
        """Commit the transaction, or undo it after an error or its deadline. Waits for the undos for a bounded time."""
        assert self.outer is not None
        self.outer.has_ended = True
        if not self._block.done():
            self._block.set_result(error)
        ended = await asyncio.shield(self._whole)
        if not isinstance(state := ended.outcome, Compensating | Escalated):
            return ended, None
        with suppress(TimeoutError):
            async with timeout(self._shared.wait_timeout_ms / 1000):
                report = await self._shared.taking_back.until_undone(state)
            left = next(iter(report.not_undone), None)
            kind = Escalated if left is not None and left.call_id == state.call_id else Compensated
            now = kind(state.call_id, state.incarnation, state.epoch, reason=state.reason)
            return Ended(now, ended.run), left
        return ended, None


def _call_id(*parts: str) -> str:
    text = TRANSACTION + call_ids.for_business_key(*parts).removeprefix("key")
    if len(text) <= MAX_CALL_ID_BYTES:
        return text
    return f"{TRANSACTION}-sha256/{hashlib.sha256(text.encode()).hexdigest()}"

"""Send the outcome of an undo (a `Compensation` event) to the log, without its payload if that is too large.

The outcome matters more than the payload. The log rejects a large event at once, or the processor does so later.
"""

from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import Any

from epochfence.clients.connections.interface import Connection
from epochfence.clients.round_trip import new_id, retry
from epochfence.errors import TooLargeError
from epochfence.logger import Logger
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Compensation
from epochfence.protocol.vocabulary import Reason

log = Logger()


class UndoSender:
    def __init__(self, connection: Connection, start_task: Callable[[Coroutine[Any, Any, None]], object]) -> None:
        self._connection = connection
        self._start_task = start_task
        self._undecided_events: dict[str, Compensation] = {}  # by event_id, only those with a payload

    async def send(self, event: Compensation) -> None:
        """Append the event, retrying until it is acknowledged."""
        if event.payload is not None:
            self._undecided_events[event.event_id] = event
        try:
            await retry(lambda: self._connection.append(event))
        except TooLargeError as error:
            if event.payload is None:
                raise
            log.warning("an answer could not be sent", call_id=event.call_id, why=str(error))
            await self._send_without_payload(event)

    async def _send_without_payload(self, event: Compensation) -> None:
        self._undecided_events.pop(event.event_id, None)
        await self.send(replace(event, event_id=new_id(), payload=None))

    def resend_if_oversized(self, decision: Decision) -> None:
        """Pass each decision on a `Compensation`."""
        event = self._undecided_events.get(decision.input.event_id)
        if event is None or decision.call_id != event.call_id:
            return
        del self._undecided_events[event.event_id]
        if decision.reason is Reason.OVERSIZED:
            log.warning("an answer is larger than max_body_bytes", call_id=event.call_id)
            self._start_task(self._send_without_payload(event))

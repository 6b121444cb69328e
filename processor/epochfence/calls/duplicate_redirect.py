"""Give a repeated request the result of the original call, instead of starting the tool again.

With forward recovery, a `book(12)` that times out is still completed in the background. If the model repeats it under a
new call_id, the seat would be booked twice. So the new call is *redirected*: it fails with a NoEffect error that names
the original, and its request then waits for that call.
"""

import json

from epochfence.calls.finishing.duplicate_calls import target_digest
from epochfence.calls.request import Request, Services
from epochfence.calls.run_sequence import RunSequence
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.ledgers import LedgerHead
from epochfence.protocol.conventions.ledgers import (
    CallRequested,
)
from epochfence.protocol.conventions.no_effect import SAME_AS_FIELD


class DuplicateRedirect:
    def __init__(self, services: Services, request: Request, runs: RunSequence) -> None:
        self._detector = services.duplicate_calls
        self._request = request
        self._runs = runs
        self.original_id: str | None = None

    def compute_digest(self) -> str | None:
        """Return the value that identical requests share, or None if an undo or a key already prevents duplicates."""
        request = self._request
        if not request.tool.finishes or self._runs.identity.is_key:
            return None
        return target_digest(request.target or request.tool.target(request.arguments))

    async def find_original(self, entry: CallRequested, head: LedgerHead | None) -> None:
        """Set `original_id` by searching the conversation's list of calls, which ends at `head`."""
        conversation = self._request.conversation
        if conversation is None or head is None:
            return
        original_id = await self._detector.find_original(
            conversation, head, entry, self._request.tool, self._runs.undone_run_id
        )
        # The request may have moved on to another call_id during the search.
        if entry.base_id == self._runs.identity.first_id:
            self.original_id = original_id

    def build_error(self) -> NoEffect:
        return NoEffect(json.dumps({SAME_AS_FIELD: self.original_id}))

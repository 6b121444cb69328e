"""Lets a client send a keyed call again after it was escalated (`allow_resend`).

1. The first equal call waits until the request can no longer land, and tells the model to check: the *offer*.
2. An equal call that arrives after the offer runs as the key's next run. The first run stays escalated.

Offers are kept in memory, so after a restart of the daemon the model is told to check once more.
"""

import asyncio
from typing import NamedTuple
from weakref import ref

from epochfence.calls.call_states import has_no_effect
from epochfence.calls.runtime import Calls
from epochfence.calls.tools import Tool
from epochfence.clients.outcomes import Committed, Kept
from epochfence.mcp_proxy.fence import model_messages
from epochfence.mcp_proxy.fence.finishing_call import RunToCompletionCall
from epochfence.mcp_proxy.transport.session import Session
from epochfence.system.bounded_dict import BoundedDict

_MAX_OFFERS = 10_000
_MAX_WAIT_S = 45.0
"""Most clients give up after a minute."""
_POLL_INTERVAL_S = 0.5


class _Offer(NamedTuple):
    session: ref[Session]
    made_at_s: float


class Resends:
    def __init__(self, runtime: Calls) -> None:
        self._runtime = runtime
        self._offers: BoundedDict[tuple[str, str], _Offer] = BoundedDict(_MAX_OFFERS)  # by account and call id

    def has_read_offer(self, call: RunToCompletionCall, call_id: str) -> bool:
        offer = self._offers.get((call.session.account.account_digest, call_id))
        if offer is None or call.received_at_s < offer.made_at_s:
            return False
        session = offer.session()  # some clients open a session for each call
        return session is call.session or session is None or session.is_disconnected

    async def wait_and_offer(self, call: RunToCompletionCall, tool: Tool, call_id: str) -> None:
        """Reply to a duplicate of `call_id`, unless the outcome of that call becomes known."""
        loop = asyncio.get_running_loop()
        deadline_s = call.received_at_s + (call.tool_config.max_timeout_s or _MAX_WAIT_S)
        with call.waiting_for_original(None):
            while call.needs_reply:
                await asyncio.sleep(_POLL_INTERVAL_S)  # first, so that the calls of one reply all precede the offer
                state = await self._runtime.log.fetch_state(call_id)
                if state is None or isinstance(state, Committed | Kept) or has_no_effect(state):
                    return
                if await self._runtime.is_ready_for_resend(state, tool) and call.needs_reply:
                    self._offers[call.session.account.account_digest, call_id] = _Offer(ref(call.session), loop.time())
                    call.send_reply(model_messages.format_resend_offer(call.name, is_ready=True))
                elif loop.time() >= deadline_s:
                    call.send_reply(model_messages.format_resend_offer(call.name, is_ready=False))

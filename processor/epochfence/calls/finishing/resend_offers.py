"""Tracks which replies of a model may send an escalated call again, for tools with `allow_resend`. No I/O.

    reply 1   the mail gets a 503, and is escalated
    reply 2   an equal call waits until the first request can no longer land, and is told to check: the *offer*
    reply 3   an equal call runs: the *resend*

Only a model that has read the offer may resend. So a reply counts only if its first request follows the offer in the
conversation's ledger. That rules out replays, the other calls of reply 2, and a reply that ran beside it.
"""

from dataclasses import dataclass, field

from epochfence.calls.call_log import LedgerRecord
from epochfence.calls.ledgers import CallRequested, ConversationEntry, InterimReported


@dataclass(slots=True)
class ResendOffers:
    offer_number_by_call: dict[str, int] = field(default_factory=dict)
    _first_number_by_reply: dict[str, int] = field(default_factory=dict)
    _first_reply_by_call: dict[str, str] = field(default_factory=dict)

    def apply(self, record: LedgerRecord[ConversationEntry]) -> None:
        entry = record.entry
        if isinstance(entry, CallRequested) and entry.reply_id is not None:
            self._first_number_by_reply.setdefault(entry.reply_id, record.number)
            self._first_reply_by_call.setdefault(entry.call_id, entry.reply_id)
        elif isinstance(entry, InterimReported) and entry.resend_offered_in is not None:
            self._first_number_by_reply.setdefault(entry.resend_offered_in, record.number)
            self.offer_number_by_call.setdefault(entry.call_id, record.number)

    def may_offer(self, reply_id: str, call_id: str) -> bool:
        """The reply that made the call gets no offer of its own, but its replay must learn of an existing one."""
        return call_id in self.offer_number_by_call or self._first_reply_by_call.get(call_id) != reply_id

    def follows_offer(self, reply_id: str | None, call_id: str) -> bool:
        if reply_id is None or call_id not in self.offer_number_by_call:
            return False
        first_number = self._first_number_by_reply.get(reply_id)
        return first_number is None or first_number > self.offer_number_by_call[call_id]

"""A question: an event that changes nothing. The decision about it contains the state of the call.

It is an operator's Timeout that asks to end epoch 1 of incarnation -1, which no call has. So it is rejected by row 8
(WRONG_INCARNATION), or by row 7 (UNKNOWN_CALL) if there is no call. A Timeout is never evidence of an effect.
`Decision.is_question` recognises the answer.
"""

from epochfence.protocol.events import Timeout
from epochfence.protocol.vocabulary import Cause

NO_INCARNATION = -1


def question_event(event_id: str, call_id: str, source: str, now_ms: int) -> Timeout:
    """The question about a call."""
    return Timeout(event_id, call_id, 1, NO_INCARNATION, Cause.OPERATOR, source, now_ms)

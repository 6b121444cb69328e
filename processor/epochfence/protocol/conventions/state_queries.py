"""Query a call's state by sending an event that is certain to be rejected.

Every decision, even a rejection, reports the state of its call. A state query is a Timeout for epoch 1 of incarnation
-1. Real incarnations are log offsets, so it is rejected as WRONG_INCARNATION (or UNKNOWN_CALL) and changes nothing.
`Decision.is_question` recognises the response.
"""

from epochfence.protocol.events import NO_INCARNATION, Timeout
from epochfence.protocol.vocabulary import Cause


def build_state_query_event(event_id: str, call_id: str, source: str, now_ms: int) -> Timeout:
    return Timeout(event_id, call_id, 1, NO_INCARNATION, Cause.OPERATOR, source, now_ms)

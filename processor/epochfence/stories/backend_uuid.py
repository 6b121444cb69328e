"""The UUID by which a backend may know a call: the `this_call().uuid` of its tool.

An operator who does not find a UUID in the backend concludes that there is no effect. So a story has none unless a
tool was given it. It is derived from the idempotency key alone, so it tells no more than that key does.
"""

from epochfence.call_view import CallView
from epochfence.protocol.conventions.no_effect import NoEffectKind, no_effect_reason
from epochfence.protocol.conventions.relations import TRANSACTION, block_of, is_undo
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories.bodies import is_proxied
from epochfence.stories.sentences import function_name
from epochfence.wire.call_uuid import uuid_of


def backend_uuid(story: CallView) -> str | None:
    """The UUID that the call's tool got, or None. The undo of a success has the UUID of that success."""
    if not story.idempotency_key or is_proxied(story):  # the proxy forwards a request as the client has sent it
        return None
    if is_undo(story.call_id):
        has_own_key = story.idempotency_key == f"{story.call_id}@{story.incarnation}"
        if has_own_key or function_name(story.tool) == TRANSACTION:
            return None
    elif block_of(story.call_id, story.tool) is not None or _never_started(story):
        return None
    return uuid_of(story.idempotency_key)


def _never_started(story: CallView) -> bool:
    if story.tool_outcome is not Outcome.FAILURE:
        return False
    return no_effect_reason(story.answer).kind in (NoEffectKind.NOT_STARTED, NoEffectKind.SAME_AS)

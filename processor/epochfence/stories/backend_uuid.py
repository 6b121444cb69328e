"""Recomputes the `this_call().uuid` that a tool received, so that an operator can search the backend for it.

An operator who finds no match will conclude that the call had no effect, so a UUID is shown only if a tool really
received it. It is derived from the idempotency key and reveals nothing beyond that key.
"""

from epochfence.protocol.conventions.no_effect import NoEffectKind, parse_no_effect_reason
from epochfence.protocol.conventions.relations import TRANSACTION, get_group_kind, is_undo
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories.bodies import is_proxied
from epochfence.stories.call_view import CallView
from epochfence.stories.sentences import short_tool_name
from epochfence.wire.call_uuid import derive_call_uuid


def get_backend_uuid(view: CallView) -> str | None:
    """Return the tool's UUID, or None. A call that rolls back another returns the original call's UUID."""
    # The MCP proxy forwards requests unchanged, so its backends never see the UUID.
    if not view.idempotency_key or is_proxied(view):
        return None
    if is_undo(view.call_id):
        has_default_key = view.idempotency_key == f"{view.call_id}@{view.incarnation}"
        if has_default_key or short_tool_name(view.tool) == TRANSACTION:
            return None
    elif get_group_kind(view.call_id, view.tool) is not None or _never_started(view):
        return None
    return derive_call_uuid(view.idempotency_key)


def _never_started(view: CallView) -> bool:
    if view.tool_outcome is not Outcome.FAILURE:
        return False
    return parse_no_effect_reason(view.answer).kind in (NoEffectKind.NOT_STARTED, NoEffectKind.DUPLICATE)

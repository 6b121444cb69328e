"""Tell a model that its request has only repeated an earlier call, so that it does not report a second effect.

On Monday a model refunds order 7. On Friday it asks for the same refund, and the key gives it Monday's "confirmed". It
keeps that result, and gets a note with it. No note is due if the result is the first one for the model's request:

    the request                                                           note
    started the call                                                      no
    replays the tool call that started it, as after a crash               no
    follows "in progress" for a call that its own conversation has made   no
    any other, in this conversation or another                            yes

A *requester* names a tool call of a model, or a step, and is the same in each replay. See `name_requester`.
"""

from collections.abc import Iterable
from contextlib import suppress

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog
from epochfence.calls.keys import used_keys
from epochfence.calls.ledgers import (
    CallRequested,
    ConversationEntry,
    InterimReported,
    OutcomeReported,
    Repeat,
)
from epochfence.calls.ledgers.json_mapping import Fields
from epochfence.calls.ledgers.request_metadata import RequestView
from epochfence.calls.request import Request
from epochfence.clients.outcomes import Committed
from epochfence.conventions.relations import CONVERSATION_LABEL
from epochfence.errors import LogError
from epochfence.wire.call_names import fit_into_label


def name_requester(request: Request) -> str | None:
    """Name the step that makes the request, or else the model's tool call. None if neither has an identity."""
    return _name_requester(request.identity.step, request.note)


def _name_requester(step: str | None, metadata: Fields) -> str | None:
    path = RequestView(metadata).path
    return step or (path[-1].site_id if path else "") or None


async def find_repeat(call_log: CallLog, request: Request, success: Committed) -> Repeat | None:
    """Apply the table to a keyed request that has received `success` without starting its call."""
    origin = RequestView(request.note)
    if not origin.is_model_call and not origin.is_step_call:  # no model will read the result
        return None
    requester = name_requester(request)
    key_use = await used_keys.fetch_key_use(call_log, success.call_id)
    if requester is not None and key_use is not None and key_use.requester == requester:
        return None
    if await _follows_own_interim_result(call_log, request, success):
        return None
    return Repeat(requester or "", done_at_ms=await call_log.fetch_commit_time_ms(success))


async def find_lost_repeat(call_log: CallLog, request: CallRequested, success: Committed) -> OutcomeReported | None:
    """Return the entry that a repeat would have written, had its process not died before it got the result."""
    key_use = await used_keys.fetch_key_use(call_log, success.call_id)
    requester = _name_requester(request.step, request.metadata)
    if requester is None or key_use is None or key_use.requester in (None, requester):
        return None
    repeat = Repeat(requester, done_at_ms=await call_log.fetch_commit_time_ms(success))
    return OutcomeReported(success.call_id, request.agent, request.metadata, repeat, request.tool)


async def _follows_own_interim_result(call_log: CallLog, request: Request, success: Committed) -> bool:
    if request.conversation is None or not request.tool.finishes:  # only forward recovery says "in progress"
        return False
    with suppress(LogError):
        labels = (await call_log.fetch_tool_call(success.call_id, success.incarnation)).labels
        if labels.get(CONVERSATION_LABEL) == fit_into_label(request.conversation):
            records = await call_log.ledger(ledgers.conversation(request.conversation)).fetch_records()
            return is_first_delivery((record.entry for record in records), success.call_id, request.note)
    return False


def is_first_delivery(entries: Iterable[ConversationEntry], call_id: str, metadata: Fields) -> bool:
    """Whether the conversation awaits the call's outcome, or first got it by the request that has this `metadata`."""
    is_awaited = False
    for entry in entries:
        if isinstance(entry, InterimReported) and entry.call_id == call_id:
            is_awaited = True
        elif isinstance(entry, OutcomeReported) and entry.call_id == call_id and is_awaited:
            path = RequestView(metadata).path
            return bool(path) and RequestView(entry.metadata or {}).path == path
    return is_awaited

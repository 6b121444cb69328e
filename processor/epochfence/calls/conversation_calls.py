"""List the tool calls of a conversation, and record what its model was told about them.

A chat history can lose a call in a crash, so the log keeps its own list of each conversation's requests, the *ledger*.
A *bookmark*, saved with the history, marks how much of it the model has seen. A *receipt* records a completed turn.

A call's *parent* is the call whose tool made it. Undoing `book_trip` also undoes the `book_hotel` that it called.

A call is *settled* once neither its tool nor its undo has work left. A `Committed` call has succeeded. A `Kept` call
was aborted, but its effect stays. *Forward recovery* completes a timed-out call instead of undoing it.
"""

from collections.abc import Callable, Container, Iterable
from contextlib import aclosing
from dataclasses import replace

from epochfence.calls.advice.rules import NOT_DONE, AbortedState, ReportedEffect, classify_effect
from epochfence.calls.bookmarks import Bookmark
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, OpenedState, is_settled
from epochfence.calls.conversations import LoggedCall
from epochfence.calls.repetition_rules import is_final
from epochfence.calls.rollback import to_listed_call
from epochfence.calls.rollback.reused_ids import read_opening_records
from epochfence.calls.typed_ledger import LedgerRecord
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Cancelled, Committed, Kept, Running
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.finishing import uses_forward_recovery
from epochfence.protocol.conventions.ledgers import CallRequested, InterimReported, OutcomeReported
from epochfence.protocol.conventions.relations import PARENT_LABEL


def bookmark_to_position(bookmark: str | None, head: LedgerHead) -> int:
    return Bookmark.parse(bookmark, head).seen_count


async def record_reported(
    call_log: CallLog, agent: str, conversation: str, reported_calls: Iterable[LoggedCall]
) -> None:
    """Record what the model was just told about these calls, where later requests depend on it."""
    ledger = call_log.ledger(ledgers.conversation(conversation))
    for reported in reported_calls:
        state = reported.state
        if isinstance(state, Committed | Kept) and uses_forward_recovery(reported.call.labels):
            # Until the model knows of the success, an equal request counts as a retry, and shares this call.
            # A message added to the chat delivered the outcome, so there is no request to take metadata from.
            await ledger.append(OutcomeReported(reported.call.call_id, agent, metadata=None))
        elif not isinstance(state, Running) and not is_final(state):
            # The outcome can still change, as with "is being undone". Have a later turn report how it ended.
            await ledger.append(_build_interim_entry(agent, conversation, reported))


def _build_interim_entry(agent: str, conversation: str, reported: LoggedCall) -> InterimReported:
    """Record whether the model heard "needs an operator" or "was not done", so that it is not told so again."""
    request = ledgers.conversation(conversation).parse(reported.entry)
    assert isinstance(request, CallRequested), "only a missing call is reported in an interim state"
    interim = InterimReported(request.call_id, request.tool, agent, request.parent_id, request.metadata)
    state, advice_inputs = reported.state, reported.facts  # e.g. whether the tool has an undo
    effect = classify_effect(state, advice_inputs) if isinstance(state, AbortedState) else None
    return replace(interim, expects_escalation=effect is ReportedEffect.ESCALATED, says_not_done=effect in NOT_DONE)


async def fetch_calls(
    call_log: CallLog, agent: str, conversation: str, predicate: Callable[[CallRequested], bool] = lambda request: True
) -> list[LoggedCall]:
    """Return the conversation's unexpired calls, oldest first."""
    _, records = await _read_opening_requests(call_log, agent, conversation, "the list of a conversation's calls")
    records = [record for record in records if predicate(record.entry)]
    loaded = [
        await load_call(call_log, request, conversation, await call_log.fetch_state(request.entry.call_id))
        for request in records
    ]
    return [logged_call for logged_call in loaded if logged_call is not None]


async def fetch_call_ids_before(call_log: CallLog, agent: str, conversation: str, bookmark: str) -> set[str]:
    head, records = await _read_opening_requests(call_log, agent, conversation, feature_name="a receipt")
    seen_count = bookmark_to_position(bookmark, head)
    return {record.entry.call_id for record in records if record.number <= seen_count}


async def _read_opening_requests(
    call_log: CallLog, agent: str, conversation: str, feature_name: str
) -> tuple[LedgerHead, list[LedgerRecord[CallRequested]]]:
    """Return the request that opened each call, skipping expired calls whose id has since been reused.

    `feature_name` is only text for the error that is raised if the log does not support ledgers.
    """
    ledger = call_log.ledger(ledgers.conversation(conversation))
    head = await ledger.require_head(feature_name)
    openings = await read_opening_records(call_log, await ledger.read_records(head), agent, head.now_ms)
    return head, openings.current


async def attach_parent_undo(call_log: CallLog, logged_call: LoggedCall) -> LoggedCall:
    """Return the call with `undo` (the state of its rollback) taken from a parent that is being undone, if any."""
    if not isinstance(logged_call.state, Committed) or logged_call.undo is not None:
        return logged_call
    parent_id = logged_call.call.labels.get(PARENT_LABEL)
    parent_state = await find_unsettled_parent(call_log, parent_id, exempt_ids=(), deadline_s=0)
    return logged_call if isinstance(parent_state, Running) else logged_call._replace(undo=parent_state)


async def wait_while_running(call_log: CallLog, call_id: str, deadline_s: float) -> CallState | None:
    state = None
    async with aclosing(call_log.watch_states(call_id, deadline_s)) as states:
        async for state in states:
            if not isinstance(state, Running):
                break
    return state


async def find_unsettled_parent(
    call_log: CallLog, call_id: str | None, exempt_ids: Container[str], deadline_s: float
) -> OpenedState | None:
    """Walk up the parents, starting at `call_id`, and return the state of the first that is running or being undone."""
    while call_id is not None and call_id not in exempt_ids:
        state, undo_state = await call_log.fetch_with_undo(await wait_while_running(call_log, call_id, deadline_s))
        if state is None or isinstance(state, Cancelled):
            break
        latest = undo_state or state
        if isinstance(latest, Kept):
            break
        if not is_settled(latest):
            return latest
        call_id = (await call_log.fetch_tool_call(call_id, state.incarnation)).labels.get(PARENT_LABEL)
    return None


async def load_call(
    call_log: CallLog, request: LedgerRecord[CallRequested], conversation: str, state: CallState | None
) -> LoggedCall | None:
    """Load the requested call, or return None unless this conversation opened it."""
    state, undo_state = await call_log.fetch_with_undo(state)
    if state is None or isinstance(state, Cancelled):
        return None
    call = await call_log.fetch_tool_call(state.call_id, state.incarnation)
    if not to_listed_call(request, conversation).was_opened_here(call):
        return None
    return LoggedCall(request.entry.to_fields(), call, state, undo_state, request.number)

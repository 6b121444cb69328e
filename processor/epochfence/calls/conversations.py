"""List the calls of a conversation, and record what its model was told about them.

A chat history can lose a call in a crash, so the log keeps its own list of each conversation's requests, the *ledger*.
A *bookmark*, saved with the history, marks how much of it the model has seen. `conversation_updates` reads on from it.

A call's state is `Committed` after a success, and `Cancelled` if it never opened. Its
*parent* is the call whose tool made it. Undoing a parent also undoes the call.
"""

from collections.abc import Callable, Container, Iterable
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from epochfence.calls.advice.rules import NOT_DONE, AbortedState, AdviceInputs, ReportedEffect, classify_effect
from epochfence.calls.bookmarks import Bookmark
from epochfence.calls.call_log import CallLog, CallState, LedgerRecord, OpenedState, has_no_effect, is_settled
from epochfence.calls.repetition_rules import is_final
from epochfence.calls.rollback import to_listed_call
from epochfence.calls.rollback.reused_ids import read_opening_records
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Cancelled, Committed, Kept, Running
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.finishing import uses_forward_recovery
from epochfence.protocol.conventions.ledgers import CallRequested, InterimReported, OutcomeReported
from epochfence.protocol.conventions.relations import PARENT_LABEL
from epochfence.protocol.conventions.request_metadata import RequestView
from epochfence.protocol.events import ToolCall
from epochfence.system.attribute_alias import Alias


class Seen(NamedTuple):
    """A call in a conversation: its ledger entry, opening event and current state."""

    entry: dict[str, Any]
    call: ToolCall
    state: OpenedState
    undo: OpenedState | None
    """For a rolled-back success: the state of its undo call, or of an aborted parent whose undo will reach it."""
    number: int = 0
    """The position of `entry` in the conversation ledger."""
    facts: AdviceInputs = AdviceInputs()
    """Details that choose the wording for the model. Set by `CallRuntime.add_advice_inputs`."""

    @property
    def request(self) -> RequestView:
        """Typed access to `entry`, which is a dict in the public API."""
        return RequestView(self.entry)

    @property
    def may_have_effect(self) -> bool:
        """Whether the call's effect exists or may exist."""
        return not has_no_effect(self.state) and not has_no_effect(self.undo)

    @property
    def position(self) -> int:
        return self.number

    @property
    def advice_inputs(self) -> AdviceInputs:
        return self.facts

    def with_advice_inputs(self, advice_inputs: AdviceInputs) -> "LoggedCall":
        return self._replace(facts=advice_inputs)

    @property
    def may_stand(self) -> bool:  # a released name
        return self.may_have_effect


LoggedCall = Seen


@dataclass
class Unseen:
    """The changes since a bookmark, oldest first, and the new bookmark."""

    bookmark: str | None
    lost: list[LoggedCall] = field(default_factory=list)
    """Calls missing from the history whose effect may exist."""
    lost_and_undone: list[LoggedCall] = field(default_factory=list)
    """Calls missing from the history that succeeded and were rolled back. An earlier notice may mention them."""
    taken_back: list[LoggedCall] = field(default_factory=list)
    """Successful calls whose rollback has started or completed."""
    rolled_back = Alias[list[LoggedCall]]("taken_back")
    ends: list[LoggedCall] = field(default_factory=list)
    """Calls that the history shows in an interim state, and that have since completed or been escalated."""
    new_outcomes = Alias[list[LoggedCall]]("ends")
    made_again: set[str] = field(default_factory=set)
    """The ids in `new_outcomes` that left no effect, but have a later duplicate whose effect may exist."""
    retried_ids = Alias[set[str]]("made_again")

    def add_lost(self, lost: LoggedCall, outer: OpenedState | None) -> None:
        """Add a call that is missing from the history. `outer` is the state of a parent being undone, if any."""
        has_succeeded = isinstance(lost.state, Committed)
        if lost.may_have_effect:
            self.lost.append(lost._replace(undo=lost.undo or outer) if has_succeeded else lost)
        elif has_succeeded:
            self.lost_and_undone.append(lost)


ConversationUpdates = Unseen


def count_seen_entries(bookmark: str | None, head: LedgerHead) -> int:
    return Bookmark.parse(bookmark, head).seen_count


async def record_reported(
    call_log: CallLog, agent: str, conversation: str, reported_calls: Iterable[LoggedCall]
) -> None:
    """Record what the model was told: an interim state to follow up on, or a success.

    A success matters only with `in_doubt="finish"`: until it is recorded, an equal request repeats the same call.
    """
    ledger = call_log.ledger(ledgers.conversation(conversation))
    for reported in reported_calls:
        state = reported.state
        if isinstance(state, Committed | Kept) and uses_forward_recovery(reported.call.labels):
            await ledger.append(OutcomeReported(reported.call.call_id, agent, metadata=None))
        elif not isinstance(state, Running) and not is_final(state):
            request = ledgers.conversation(conversation).parse(reported.entry)
            assert isinstance(request, CallRequested), "only a missing call is reported in an interim state"
            interim = InterimReported(request.call_id, request.tool, agent, request.parent_id, request.metadata)
            effect = classify_effect(state, reported.advice_inputs) if isinstance(state, AbortedState) else None
            is_escalated = effect is ReportedEffect.ESCALATED
            await ledger.append(replace(interim, expects_escalation=is_escalated, expects_undo=effect in NOT_DONE))


async def fetch_calls(
    call_log: CallLog, agent: str, conversation: str, predicate: Callable[[CallRequested], bool] = lambda request: True
) -> list[LoggedCall]:
    """Return the conversation's unexpired calls, oldest first."""
    ledger = call_log.ledger(ledgers.conversation(conversation))
    head = await ledger.require_head("the list of a conversation's calls")
    records = (await read_opening_records(call_log, await ledger.read_records(head), agent, head.now_ms)).current
    records = [record for record in records if predicate(record.entry)]
    loaded = [
        await load_call(call_log, request, conversation, await call_log.fetch_state(request.entry.call_id))
        for request in records
    ]
    return [logged_call for logged_call in loaded if logged_call is not None]


async def fetch_call_ids_before(call_log: CallLog, agent: str, conversation: str, bookmark: str) -> set[str]:
    ledger = call_log.ledger(ledgers.conversation(conversation))
    head = await ledger.require_head("a receipt")
    openings = await read_opening_records(call_log, await ledger.read_records(head), agent, head.now_ms)
    seen_count = Bookmark.parse(bookmark, head).seen_count
    return {request.entry.call_id for request in openings.current if request.number <= seen_count}


async def attach_parent_undo(call_log: CallLog, logged_call: LoggedCall) -> LoggedCall:
    """If a parent's undo will roll back this successful call, return a copy with the parent's state as `undo`."""
    if not isinstance(logged_call.state, Committed) or logged_call.undo is not None:
        return logged_call
    parent_id = logged_call.call.labels.get(PARENT_LABEL)
    parent_state = await find_unsettled_parent(call_log, parent_id, exempt_ids=(), deadline_s=0)
    return logged_call if isinstance(parent_state, Running) else logged_call._replace(undo=parent_state)


async def wait_while_open(call_log: CallLog, call_id: str, deadline_s: float) -> CallState | None:
    state = None
    async with aclosing(call_log.watch_states(call_id, deadline_s)) as states:
        async for state in states:
            if not isinstance(state, Running):
                break
    return state


async def find_unsettled_parent(
    call_log: CallLog, call_id: str | None, exempt_ids: Container[str], deadline_s: float
) -> OpenedState | None:
    """Walk up the parents, starting at `call_id`, and return the first state that is open or being undone."""
    while call_id is not None and call_id not in exempt_ids:
        state, undo = await call_log.fetch_with_undo(await wait_while_open(call_log, call_id, deadline_s))
        if state is None or isinstance(state, Cancelled):
            break
        latest = undo or state
        if isinstance(latest, Kept):  # aborted, but its effect is not undone
            break
        if not is_settled(latest):
            return latest
        call_id = (await call_log.fetch_tool_call(call_id, state.incarnation)).labels.get(PARENT_LABEL)
    return None


async def load_call(
    log: CallLog, request: LedgerRecord[CallRequested], conversation: str, state: CallState | None
) -> LoggedCall | None:
    """Load the requested call, or return None unless this conversation opened it."""
    state, undo = await log.fetch_with_undo(state)
    if state is None or isinstance(state, Cancelled):
        return None
    call = await log.fetch_tool_call(state.call_id, state.incarnation)
    if not to_listed_call(request, conversation).is_owned(call):
        return None
    return LoggedCall(request.entry.to_fields(), call, state, undo, request.number)

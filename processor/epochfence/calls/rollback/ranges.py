"""Resolve a range of a conversation's history to the calls that a rollback must undo.

A conversation's *ledger* is the numbered list of its tool requests, stored in the log. Several agents can share it, so
each entry names its `agent`. An *opening* is the entry that created a call, as opposed to a retry of it. A call is
selected if the range covers its opening.

Calls expire before the ledger does, and a repeated request then creates a new call under the old id. In that case
`openings.current` has the new call's entry, and `openings.replaced` that of the expired one.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from epochfence.calls.call_log import CallLog
from epochfence.calls.rollback.plan_types import RollbackCandidate, RollbackScope, ScopeKind
from epochfence.calls.rollback.reused_ids import find_rollbacks_with_valid_positions, read_opening_records
from epochfence.calls.typed_ledger import LedgerRecord, parse_json_object
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested, CallRolledBack, ConversationEntry, fit_into_label
from epochfence.protocol.conventions.relations import CONVERSATION_LABEL
from epochfence.protocol.events import ToolCall


@dataclass(frozen=True)
class RollbackRange:
    """A range of entries in a conversation's ledger. The fields are stored in the log as JSON."""

    conversation: str
    after: str | None
    """The id of the last call to keep. Its reruns and nested calls are kept too."""
    incarnation: int | None  # of the ledger; changes if it expires and is created again
    after_entry: int  # exclusive; entries are numbered from 1
    until_entry: int  # inclusive
    asking: tuple[str, ...] = ()
    """The ids of the running calls whose tools requested the rollback and are waiting for it."""
    earlier_entries: tuple[int, ...] = ()
    """Entries before the range that are also rolled back, because chat turns overlapped."""

    def covers(self, number: int) -> bool:
        """Whether this entry is selected, assuming that it was written before the rollback."""
        return number > self.after_entry or number in self.earlier_entries

    @classmethod
    def from_arguments(cls, arguments: bytes | None) -> "RollbackRange":
        fields = parse_json_object(arguments)
        return cls(
            fields["conversation"],
            fields["after"],
            fields["incarnation"],
            fields["after_entry"],
            fields["until_entry"],
            tuple(fields.get("asking", ())),
            tuple(fields.get("earlier_entries", ())),
        )


async def load_scope(
    call_log: CallLog, agent: str, entry_range: RollbackRange, rollback_id: str = ""
) -> RollbackScope | None:
    """Resolve a range to the calls whose openings it covers. Return None if the conversation has expired."""
    ledger = call_log.ledger(ledgers.conversation(entry_range.conversation))
    head = await ledger.require_head("a rollback")
    if head.incarnation != entry_range.incarnation:
        return None
    entries = await ledger.read_records(head)
    rolled_back_ids = {record.entry.call_id for record in entries if isinstance(record.entry, CallRolledBack)}
    entries_before_rollback = [record for record in entries if record.number <= entry_range.until_entry]
    openings = await read_opening_records(call_log, entries_before_rollback, agent, head.now_ms)
    selected, kept_ids = _split_selected_and_kept(openings.current, entry_range)
    # Every undo is announced in the ledger first, so the other calls need no query for an existing undo.
    to_undo = [call._replace(may_have_undo_call=call.call_id in rolled_back_ids) for call in selected]
    # Earlier rollbacks saved the log positions of their calls, through which this one can still find expired calls.
    other_rollbacks = [other for other in find_rollbacks_with_valid_positions(entries) if other != rollback_id]
    expired_with_reused_id = [
        to_listed_call(opening, entry_range.conversation)
        for opening in openings.replaced
        if entry_range.covers(opening.number) and opening.entry.call_id not in kept_ids
    ]
    return RollbackScope(
        ScopeKind.CONVERSATION,
        plan_id=rollback_id,
        selected=to_undo,
        requester_ids=entry_range.asking,
        earlier_rollbacks=other_rollbacks,
        expired_with_reused_id=expired_with_reused_id,
    )


def _split_selected_and_kept(
    openings: Iterable[LedgerRecord[CallRequested]], entry_range: RollbackRange
) -> tuple[list[RollbackCandidate], set[str]]:
    selected = []
    kept_ids = set() if entry_range.after is None else {entry_range.after}
    for opening in openings:
        requested = opening.entry
        is_nested_in_kept_call = requested.parent_id in kept_ids
        is_rerun_of_kept_call = requested.rerun_of in kept_ids
        if is_nested_in_kept_call or is_rerun_of_kept_call:
            kept_ids.add(requested.call_id)
        elif entry_range.covers(opening.number) and requested.call_id not in entry_range.asking:
            selected.append(to_listed_call(opening, entry_range.conversation))
    return selected, kept_ids


def to_listed_call(requested: LedgerRecord[CallRequested], conversation: str) -> RollbackCandidate:
    label = fit_into_label(conversation)
    entry = requested.entry

    def was_opened_here(call: ToolCall) -> bool:
        """Whether this conversation opened the call, rather than repeating another's request and sharing its result."""
        if call.tool != entry.tool:
            return False
        if CONVERSATION_LABEL in call.labels:
            return call.labels[CONVERSATION_LABEL] == label
        return _legacy_was_opened_here(call)

    return RollbackCandidate(entry.call_id, entry.tool, requested.at_ms, was_opened_here, requested.number)


def _legacy_was_opened_here(call: ToolCall) -> bool:
    """Version 0.2.0 wrote no labels, but the ids of the calls that belong to one conversation start with "step"."""
    return call.call_id.startswith("step")


def find_first_requests(
    entries: Iterable[LedgerRecord[ConversationEntry]], agent: str
) -> list[LedgerRecord[CallRequested]]:
    first_by_id: dict[str, LedgerRecord[CallRequested]] = {}
    for record in entries:
        entry = record.entry
        if isinstance(entry, CallRequested) and entry.agent == agent:
            first_by_id.setdefault(entry.call_id, LedgerRecord(record.number, record.at_ms, entry))
    return list(first_by_id.values())


def is_call_entry(entry: ConversationEntry, agent: str) -> bool:
    return isinstance(entry, CallRequested | ledgers.CallWaiting) and entry.agent == agent

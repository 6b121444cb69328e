"""Names and entry types of the ledgers in which replicas share state about fenced calls.

One replica may book a seat, and another be asked to roll that chat back. It finds the booking in a *ledger*, a named
append-only list in the log. An append can be conditional on the entry count (compare-and-set), and a closed ledger
rejects appends.

The factory functions here do no I/O: each returns a `Ledger`, a name paired with a parser. For example,
`conversation("chat-7")` describes the ledger `conversation/chat-7`, in which a `CallRequested` is stored as the JSON
object `{"call": "c1", "tool": "book", "agent": "travel"}`. Readers ignore unknown keys and skip unknown entries.

The JSON keys are a stable format (see docs/protocol.md), so some differ from the attribute names.
"""

from epochfence.calls.ledgers.base import (
    OPEN_CALL_KEEP_MS,
    UNDO_KEEP_MS,
    EmptyEntry,
    EntryType,
    Ledger,
    SerializableEntry,
)
from epochfence.calls.ledgers.claims import (
    Claim,
    ClaimPosition,
    StartEntry,
    StateChange,
    resource_claims,
    state_changes,
    tool_start,
)
from epochfence.calls.ledgers.conversations import (
    CONVERSATION_KEEP_MS,
    CallFailed,
    CallRequested,
    CallRolledBack,
    CallWaiting,
    ConversationEntry,
    HistoryDeleted,
    InterimReported,
    ModelCallFailed,
    OutcomeReported,
    Repeat,
    RollbackStarted,
    conversation,
)
from epochfence.calls.ledgers.deduplication import (
    ChangedCall,
    EqualCall,
    KeyUse,
    NewestRun,
    changed_calls,
    equal_calls,
    key_runs,
    key_use,
    spent_key,
)
from epochfence.calls.ledgers.liveness import Heartbeat, heartbeats
from epochfence.calls.ledgers.turns import HistoryAddition, TurnFingerprint, TurnMark, history_additions, receipts
from epochfence.calls.ledgers.undos import (
    NOTHING_TO_UNDO,
    NestedCallEntry,
    RollbackIndexEntry,
    UndoInDoubt,
    UndoLeaseEntry,
    nested_calls,
    older_record,
    rollback_index,
    undo_leases,
    undo_opened,
    undos_in_doubt,
)

__all__ = [
    "CONVERSATION_KEEP_MS",
    "NOTHING_TO_UNDO",
    "OPEN_CALL_KEEP_MS",
    "UNDO_KEEP_MS",
    "CallFailed",
    "CallRequested",
    "CallRolledBack",
    "CallWaiting",
    "ChangedCall",
    "Claim",
    "ClaimPosition",
    "ConversationEntry",
    "EmptyEntry",
    "EntryType",
    "EqualCall",
    "Heartbeat",
    "HistoryAddition",
    "HistoryDeleted",
    "InterimReported",
    "KeyUse",
    "Ledger",
    "ModelCallFailed",
    "NestedCallEntry",
    "NewestRun",
    "OutcomeReported",
    "Repeat",
    "RollbackIndexEntry",
    "RollbackStarted",
    "SerializableEntry",
    "StartEntry",
    "StateChange",
    "TurnFingerprint",
    "TurnMark",
    "UndoInDoubt",
    "UndoLeaseEntry",
    "changed_calls",
    "conversation",
    "equal_calls",
    "heartbeats",
    "history_additions",
    "key_runs",
    "key_use",
    "nested_calls",
    "older_record",
    "receipts",
    "resource_claims",
    "rollback_index",
    "spent_key",
    "state_changes",
    "tool_start",
    "undo_leases",
    "undo_opened",
    "undos_in_doubt",
]

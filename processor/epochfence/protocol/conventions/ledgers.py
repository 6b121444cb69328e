"""Names and entry types of the ledgers in which replicas share state about fenced calls.

One replica may book a seat, and another be asked to roll that chat back. It finds the booking in a *ledger*, a named
append-only list in the log. An append can be conditional on the entry count (compare-and-set), and a closed ledger
rejects appends. A ledger expires after the log's `retention_ms` plus the `keep_ms` of its requests.

The factory functions here do no I/O: each returns a `Ledger`, a name paired with a parser. For example,
`conversation("chat-7")` describes the ledger `conversation/chat-7`, in which a `CallRequested` is stored as the JSON
object `{"call": "c1", "tool": "book", "agent": "travel"}`. Readers ignore unknown keys and skip unknown entries.

The JSON keys are a stable format (see docs/protocol.md), so some differ from the attribute names. A `MappedEntry`
stores one key per field, in field order, and omits optional fields that are unset.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Annotated, Any, Final, Generic, NamedTuple, Protocol, Self, TypeVar

from epochfence.protocol.conventions.json_mapping import Fields, JsonKey, MappedEntry
from epochfence.protocol.conventions.request_metadata import IS_AWAITED, RequestMetadata
from epochfence.protocol.events import MAX_LABEL_BYTES

RESOURCE_PREFIX: Final = "resource/"
KEY_PREFIX: Final = "key/"
OPEN_CALL_KEEP_MS: Final = 7 * 24 * 3600 * 1000
"""Extra retention for the ledgers of an open call, which may be waiting for an agent to come back.

It cannot be shortened once the call ends, so a larger value would cost memory and delay archiving.
"""
UNDO_KEEP_MS: Final = 30 * 24 * 3600 * 1000
"""Extra retention, renewed during an undo or rollback, because an operator may take days to respond."""
CONVERSATION_KEEP_MS: Final = 30 * 24 * 3600 * 1000
"""Extra retention for an idle conversation, so that a rollback can still list its calls."""
NOTHING_TO_UNDO: Final = 0
"""Stored instead of a result's `seq` (its decision's number in the partition) for a call that leaves no effect."""


class SerializableEntry(Protocol):
    def to_fields(self) -> dict[str, Any]: ...


EntryType = TypeVar("EntryType", bound=SerializableEntry)


@dataclass(frozen=True, slots=True)
class Ledger(Generic[EntryType]):
    name: str
    _from_fields: Callable[[Fields], EntryType]
    is_needed_for_undo: bool = False
    """If true, each append extends retention by OPEN_CALL_KEEP_MS."""
    min_keep_ms: int = 0
    """The minimum `keep_ms` of an append, on logs with time-based retention."""

    def parse(self, fields: Fields) -> EntryType | None:
        """Parse an entry, or return None if its format is not recognised."""
        try:
            return self._from_fields(fields)
        except (KeyError, TypeError, ValueError, AttributeError):
            return None

    def has_invalid_value(self, fields: Fields) -> bool:
        """Whether a known key has a value that cannot be parsed. Missing keys may just mean a newer kind of entry."""
        try:
            self._from_fields(fields)
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            return not isinstance(error, KeyError)
        return False


class CallRef(NamedTuple):
    """Identifies a call even if its id is reused: `incarnation` is the offset of the event that opened it.

    Written as `<call_id>@<incarnation>` in ledger names, and as a two-element list in JSON.
    """

    call_id: str
    incarnation: int

    def __str__(self) -> str:
        return f"{self.call_id}@{self.incarnation}"


@dataclass(frozen=True, slots=True)
class EmptyEntry(MappedEntry):
    """The entry type of a ledger that is used only as a flag (open or closed)."""


def to_label(text: str) -> str:
    """Fit the text into a label, truncating it and appending its hash if it is too long."""
    encoded = text.encode()
    if len(encoded) <= MAX_LABEL_BYTES:
        return text
    # 65 bytes are reserved for "#" and 64 hex digits.
    return f"{encoded[: MAX_LABEL_BYTES - 65].decode(errors='ignore')}#{sha256(encoded).hexdigest()}"


def _drop_none(**fields: Any) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def _parse_optional_ref(stored: Any) -> CallRef | None:
    return None if stored is None else CallRef(*stored)


# ---- Conversations ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class CallRequested(RequestMetadata):
    """A call was requested. Repeat requests are recorded too, so the call may belong to another conversation."""

    call_id: str
    tool: str
    agent: str  # the prefix of the agent's tool names
    parent_id: str | None = None
    step: str | None = None  # the name of the enclosing step (one model message, or a `fence.step` block)
    rerun_of: str | None = None  # the original call_id, if that call left no effect and is made again under a new id
    metadata: Fields = field(default_factory=dict)
    """Extra fields from a framework adapter or the MCP proxy."""
    request_digest: str | None = None
    """Identifies duplicate requests. Set if the call has no deduplication key and is completed after a timeout."""

    @property
    def base_id(self) -> str:
        return self.rerun_of or self.call_id

    def to_fields(self) -> dict[str, Any]:
        call_fields = _drop_none(call=self.call_id, tool=self.tool, outer=self.parent_id, agent=self.agent)
        identity_fields = _drop_none(step=self.step, first=self.rerun_of, target=self.request_digest)
        return {**call_fields, **self.metadata, **identity_fields}

    def to_request_dict(self, *, is_awaited: bool) -> dict[str, Any]:
        """Return the request as the callback of `Calls.unseen` receives it."""
        return self.to_fields() | {IS_AWAITED: is_awaited}


@dataclass(frozen=True, slots=True)
class CallRolledBack(MappedEntry):
    """A successful call is being rolled back. Written before the undo, so that the model is always notified."""

    call_id: Annotated[str, JsonKey("taken_back")]
    tool: str
    agent: str


@dataclass(frozen=True, slots=True)
class CallWaiting(MappedEntry):
    """A call is waiting to send its ToolCall. A later rollback prevents it from starting."""

    tool: Annotated[str, JsonKey("waits")]
    agent: str


@dataclass(frozen=True, slots=True)
class RollbackStarted(MappedEntry):
    """A rollback started. It covers only calls recorded before this entry."""

    call_id: Annotated[str, JsonKey("rollback")]
    agent: str
    supersedes: bool = False
    """Whether it also stops an agent that is running with `exclusive=True`."""


@dataclass(frozen=True, slots=True)
class InterimReported:
    """The caller stopped waiting before the call ended. The outcome must be reported in a later turn."""

    call_id: str
    tool: str
    agent: str
    parent_id: str | None = None
    metadata: Fields = field(default_factory=dict)
    expects_escalation: bool = False
    """Whether the caller was told that the call was, or may be, escalated (handed to an operator)."""
    expects_undo: bool = False
    """Whether the caller was told that the call was not done. A successful undo then needs no report."""

    def to_fields(self) -> dict[str, Any]:
        call_fields = _drop_none(awaited=self.call_id, tool=self.tool, agent=self.agent, outer=self.parent_id)
        expectations = _drop_none(person=self.expects_escalation or None, not_done=self.expects_undo or None)
        return {**self.metadata, **call_fields, **expectations}


@dataclass(frozen=True, slots=True)
class OutcomeReported:
    """The outcome of a `InterimReported` call was delivered to the conversation."""

    call_id: str
    agent: str
    metadata: Fields | None
    """Metadata of the repeat request that received the outcome, or None if a later turn reported it."""

    def to_fields(self) -> dict[str, Any]:
        request = None if self.metadata is None else dict(self.metadata)
        return _drop_none(told=self.call_id, agent=self.agent, request=request)

    def to_request_dict(self) -> dict[str, Any]:
        """Return the repeat request as the callback of `Calls.unseen` receives it."""
        return {**(self.metadata or {}), "call": self.call_id}


@dataclass(frozen=True, slots=True)
class TurnMark:
    """The start or end of one attempt at a chat turn. `turn` and `previous_turn` are digests of turn ids."""

    turn: str
    agent: str
    previous_turn: str | None = None
    """The newest turn that the application had stored."""
    is_declared: bool = False
    """Whether the application supplied the ids. If not, `turn` is the framework's and `previous_turn` is unknown."""
    is_end: bool = False
    bookmark: str | None = None
    """On end marks: how much of this ledger the last model request had seen."""
    adopted_call_ids: tuple[str, ...] = ()
    """Calls from an earlier attempt without turn ids that were shown to the model as part of this turn."""
    run_id: str | None = None
    """With `exclusive=True`: a random id of the attempt that begins here, which stops older exclusive ones."""

    def to_fields(self) -> dict[str, Any]:
        fields = _drop_none(agent=self.agent, after=self.previous_turn, declared=self.is_declared or None)
        fields |= _drop_none(bookmark=self.bookmark, adopts=self.adopted_call_ids or None, run=self.run_id)
        return {"ends" if self.is_end else "begins": self.turn, **fields}

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        return cls(
            turn=fields.get("ends") or fields["begins"],
            agent=fields["agent"],
            previous_turn=fields.get("after"),
            is_declared=fields.get("declared", False),
            is_end="ends" in fields,
            bookmark=fields.get("bookmark"),
            adopted_call_ids=tuple(fields.get("adopts", ())),
            run_id=fields.get("run"),
        )


ConversationEntry = (
    CallRequested | CallRolledBack | CallWaiting | RollbackStarted | InterimReported | OutcomeReported | TurnMark
)

_RESERVED_FIELDS = frozenset(
    {"call", "tool", "agent", "outer", "step", "first", "target", "awaited", "person", "not_done"}
)


def _parse_conversation_entry(fields: Fields) -> ConversationEntry:
    agent = fields["agent"]
    parent_id = fields.get("outer")
    metadata = {name: value for name, value in fields.items() if name not in _RESERVED_FIELDS}
    if "call" in fields:
        step, rerun_of, digest = fields.get("step"), fields.get("first"), fields.get("target")
        return CallRequested(fields["call"], fields["tool"], agent, parent_id, step, rerun_of, metadata, digest)
    if "awaited" in fields:
        expects_escalation, expects_undo = fields.get("person", False), fields.get("not_done", False)
        call_id, tool = fields["awaited"], fields["tool"]
        return InterimReported(call_id, tool, agent, parent_id, metadata, expects_escalation, expects_undo)
    if "told" in fields:
        return OutcomeReported(fields["told"], agent, fields.get("request"))
    if "taken_back" in fields:
        return CallRolledBack.from_fields(fields)
    if "waits" in fields:
        return CallWaiting.from_fields(fields)
    if "rollback" in fields:
        return RollbackStarted.from_fields(fields)
    return TurnMark.from_fields(fields)


def conversation(name: str) -> Ledger[ConversationEntry]:
    """Return the ledger of a conversation's calls, rollbacks and turns. Accepts its name or its label."""
    return Ledger(f"conversation/{to_label(name)}", _parse_conversation_entry, min_keep_ms=CONVERSATION_KEEP_MS)


@dataclass(frozen=True, slots=True)
class TurnReceipt(MappedEntry):
    """The fingerprint of a completed turn, used to recognise it when the application supplies no turn ids.

    All fields except the bookmarks (positions in the conversation ledger) are digests.
    """

    turn_digest: Annotated[str, JsonKey("turn")]
    """All user messages."""
    text_digest: Annotated[str, JsonKey("text")]
    """The newest user message."""
    previous_turn_digest: Annotated[str, JsonKey("base")]
    """The user messages answered before this turn."""
    bookmark: str | None = None
    """The position seen by the turn's last model request."""
    end_bookmark: Annotated[str | None, JsonKey("end")] = None
    """The position at the end of the turn, which may include a call that the model never saw."""
    reply_digest: Annotated[str, JsonKey("reply")] = ""
    """The model's final text."""
    tool_call_digest: Annotated[str, JsonKey("tool_call")] = ""
    """The id of the turn's last tool call."""
    previous_reply_digest: Annotated[str, JsonKey("base_reply")] = ""
    """The model's last reply before this turn."""
    attachments_digest: Annotated[str, JsonKey("attachments")] = ""
    """The attachments of the user message."""
    message_id_digest: Annotated[str, JsonKey("message")] = ""
    """The framework's id for the user message."""


def receipts(agent: str, conversation_id: str) -> Ledger[TurnReceipt]:
    return Ledger(f"receipts/{agent}{to_label(conversation_id)}", TurnReceipt.from_fields)


@dataclass(frozen=True, slots=True)
class HistoryAddition(MappedEntry):
    """Items that an adapter appended to a model request, but that the framework's history cannot store."""

    history_digest: Annotated[str, JsonKey("after")]
    items: Annotated[list[Any], JsonKey(parse=list)]
    replaces: bool = False
    """Whether this supersedes earlier additions with the same `history_digest`."""


def history_additions(agent: str, conversation_id: str) -> Ledger[HistoryAddition]:
    return Ledger(f"added/{agent}{to_label(conversation_id)}", HistoryAddition.from_fields)


# ---- Nested calls ----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class NestedCallEntry(MappedEntry):
    """A call was requested inside a parent call. When it ends, a second entry adds `result_seq`."""

    call_id: Annotated[str, JsonKey("call")]
    tool: str
    parent_id: Annotated[str, JsonKey("outer")]
    result_seq: Annotated[int | None, JsonKey("note")] = None
    """The `seq` of the decision with the result, or NOTHING_TO_UNDO. Locates the call after its record expires."""


def nested_calls(nested_ledger_id: str) -> Ledger[NestedCallEntry]:
    """Return the ledger of the calls that a tool made. Its undo closes the ledger, so that it misses none of them.

    The id is the parent's `CallRef` as a string. A parent that resumes after user input keeps the paused call's.
    """
    return Ledger(f"inner/{to_label(nested_ledger_id)}", NestedCallEntry.from_fields, is_needed_for_undo=True)


# ---- Resource claims -------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ClaimPosition:
    """A call's place among those that claimed (locked) a resource.

    Undos need this order: if A and then B wrote a file, undoing A first would erase B's write.
    """

    previous: CallRef | None
    """The newest earlier claimant whose effect may still exist."""
    ancestors: tuple[CallRef, ...] = ()
    """Enclosing calls that also claimed the resource."""

    def to_fields(self) -> dict[str, Any]:
        return {"below": self.previous, **_drop_none(under=self.ancestors or None)}

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        previous = _parse_optional_ref(fields["below"])
        return cls(previous, tuple(CallRef(*ancestor) for ancestor in fields.get("under", ())))


@dataclass(frozen=True, slots=True)
class Claim:
    """A call's lock on a resource. An undo's claim sets `undoes` and reuses the position of the undone call."""

    call: CallRef
    position: ClaimPosition
    undoes: CallRef | None = None
    free_after_ms: int | None = None
    """For a call without an undo: how long it may hold the resource after being escalated."""

    def to_fields(self) -> dict[str, Any]:
        claimants = _drop_none(call=self.call, undoes=self.undoes)
        return {**claimants, **self.position.to_fields(), **_drop_none(free_after_ms=self.free_after_ms)}

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        undoes = _parse_optional_ref(fields.get("undoes"))
        return cls(CallRef(*fields["call"]), ClaimPosition.from_fields(fields), undoes, fields.get("free_after_ms"))


def resource_claims(name: str) -> Ledger[Claim]:
    """Return the ledger of a resource's claims. Append with an expected count."""
    return Ledger(RESOURCE_PREFIX + name, Claim.from_fields, is_needed_for_undo=True)


@dataclass(frozen=True, slots=True)
class StartEntry:
    """Written before a tool with resources starts: its claims by resource, and the state `before` it ran."""

    claims: Mapping[str, ClaimPosition]
    before: bytes | None = None

    def to_fields(self) -> dict[str, Any]:
        fields: dict[str, Any] = {"claims": {name: position.to_fields() for name, position in self.claims.items()}}
        if self.before is not None:
            fields["before"] = self.before.decode()
        return fields

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        claims = {name: ClaimPosition.from_fields(position) for name, position in fields["claims"].items()}
        before = fields.get("before")
        return cls(claims, None if before is None else before.encode())


def tool_start(call_ref: CallRef) -> Ledger[StartEntry]:
    """Return the ledger for a call's `StartEntry`. The undo closes it to prevent a late start."""
    return Ledger(f"start/{call_ref}", StartEntry.from_fields, is_needed_for_undo=True)


# ---- Undo leases and rollbacks ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class UndoLeaseEntry(MappedEntry):
    """An undo's progress, written on taking or releasing the lease that lets only one process run it at a time.

    A lost request may take effect after its undo, so the undo is repeated in up to 3 stages. Times use the log's clock.
    """

    key: Annotated[str, JsonKey(keep_empty=True)] = ""
    """The undo's idempotency key. A late result changes it, which resets `completed_stage`."""
    completed_stage: Annotated[int, JsonKey("done", keep_empty=True)] = 0
    doubt_until_ms: Annotated[int, JsonKey(keep_empty=True)] = 0
    """A failed attempt may still take effect until this time."""
    lease_until_ms: Annotated[int, JsonKey("runs_until_ms")] = 0
    """0 if no process is running the undo."""
    refusal_reason: Annotated[str | None, JsonKey("refused")] = None
    """Set if the undo failed in a way that a retry cannot fix."""
    refused_epoch: int | None = None
    """The call's epoch (dispatch number) at that failure. A later epoch may try again. None in entries from 0.3.0."""
    failed_attempt_seq: Annotated[int, JsonKey("failed_try")] = 0
    """If the attempt failed: the `seq` of the dispatch or earlier failure that triggered it."""
    failed_at_ms: Annotated[int, JsonKey("failed_ms")] = 0


def undo_leases(call_ref: CallRef) -> Ledger[UndoLeaseEntry]:
    """Return the ledger of the leases to undo a call. Append with an expected count."""
    return Ledger(f"undos/{call_ref}", UndoLeaseEntry.from_fields)


@dataclass(frozen=True, slots=True)
class RollbackIndexEntry(MappedEntry):
    """Maps call_ids to the `seq` of their result decision, or to NOTHING_TO_UNDO. Later entries win."""

    result_seqs: Annotated[Mapping[str, int], JsonKey("notes", parse=dict)]


def rollback_index(plan_id: str) -> Ledger[RollbackIndexEntry]:
    """Return the ledger that lets `plan_id` (a rollback, or a parent's undo) find calls that expire while it runs."""
    return Ledger(f"reach/{plan_id}", RollbackIndexEntry.from_fields)


def undo_opened(call_ref: CallRef) -> Ledger[EmptyEntry]:
    """Return a flag ledger that is closed once a successful call's undo has opened. It outlives the undo call."""
    return Ledger(f"undo-opened/{call_ref}", EmptyEntry.from_fields)


# ---- Deduplication and heartbeats ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class NewestRun(MappedEntry):
    """The latest run of a deduplication key. No earlier run has a remaining effect.

    Requests with the key `order-42` share one call. If that leaves no effect, the next starts a new call: a new *run*.
    """

    number: Annotated[int, JsonKey("run", parse=int)]


def key_runs(base_id: str) -> Ledger[NewestRun]:
    """Return the ledger of a key's runs. `base_id` is the call_id of the first run."""
    return Ledger(KEY_PREFIX + base_id, NewestRun.from_fields)


@dataclass(frozen=True, slots=True)
class KeyUse(MappedEntry):
    """Records that a key may have had an effect, for longer than the log retains its call.

    If a payment expires from the log and its key is used again, undoing the new call could refund the old payment.
    """

    incarnation: int | None
    """Identifies the oldest call with this call_id that may have had an effect (see `CallRef`), if any."""
    inherited_key: Annotated[str | None, JsonKey("key")] = None
    """The idempotency key of an earlier run that may have had the effect. This run reuses it."""

    def is_used_by_other_call(self, call_ref: CallRef) -> bool:
        return self.inherited_key is not None or self.incarnation not in (None, call_ref.incarnation)


def key_use(call_id: str) -> Ledger[KeyUse]:
    """Return the ledger for one run of a key. KEY_PREFIX makes archiving preserve its newest entry."""
    return Ledger(f"{KEY_PREFIX}~used/{call_id}", KeyUse.from_fields)


@dataclass(frozen=True, slots=True)
class EqualCall(MappedEntry):
    """A call without resources that was made after an identical call was undone.

    Suppose `reserve(12)` times out, is undone, and is called again. The first call's late result triggers another undo,
    which could release the new reservation. If that undo finds this entry, it escalates instead.
    """

    call_id: Annotated[str, JsonKey("call")]


def equal_calls(scope: str, digest: bytes) -> Ledger[EqualCall]:
    """Return the ledger shared by calls with the same tool or MCP server (`scope`) and argument digest."""
    return Ledger(f"equal/{digest.hex()}/{scope}", EqualCall.from_fields)


@dataclass(frozen=True, slots=True)
class Heartbeat(MappedEntry):
    """A liveness signal from a running tool. Its time is the ledger entry's timestamp."""

    paused_ms: Annotated[int, JsonKey(parse=int)] = 0
    """Total time spent waiting for undos of nested calls, which extends the deadline."""


def heartbeats(call_ref: CallRef) -> Ledger[Heartbeat]:
    return Ledger(f"heartbeats/{call_ref}", Heartbeat.from_fields)

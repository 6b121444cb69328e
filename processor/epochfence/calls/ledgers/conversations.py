"""The entries of a conversation's ledger: an append-only list of its tool calls, and what the model heard of them.

A slow booking that the user later withdraws leaves these entries:

    CallRequested     the model calls `book`
    InterimReported   the call times out, and the model is told "in progress"
    OutcomeReported   the model is told that the booking succeeded
    RollbackStarted   the user edits their message
    CallRolledBack    the booking is being cancelled

Several agents can share a conversation, so each entry names its `agent`. An entry is stored as a JSON object, and its
type is recognised by a key that only it has.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Annotated, Any, Final

from epochfence.calls.ledgers.base import Ledger, PrivateFields, drop_none
from epochfence.calls.ledgers.json_mapping import Fields, JsonKey, MappedEntry
from epochfence.calls.ledgers.request_metadata import FAILED_SITE_IDS, IS_AWAITED, RequestMetadata
from epochfence.calls.ledgers.turns import TurnMark
from epochfence.conventions.arguments import NO_REQUEST, REQUEST_KEY, StoredRequest
from epochfence.wire.call_names import to_conversation_ledger_name

CONVERSATION_KEEP_MS: Final = 30 * 24 * 3600 * 1000
"""Extra retention for an idle conversation, so that a rollback can still list its calls."""

# Stored JSON keys, which must never change.
_REQUESTED_ID = "call"
_INTERIM_ID = "awaited"
_REPORTED_ID = "told"
_ROLLED_BACK_ID = "taken_back"
_PARENT_ID = "outer"
_RERUN_OF = "first"
_REQUEST_DIGEST = "target"
_EXPECTS_ESCALATION = "person"
_SAYS_NOT_DONE = "not_done"
_REPLY_ID = "in_reply"
_RESEND_OFFER = "resend_offer"
_DIGEST_FIELDS = _REQUEST_DIGEST, REQUEST_KEY, "digest"  # the last is the MCP proxy's


@dataclass(frozen=True, slots=True)
class CallRequested(RequestMetadata):
    """A call was requested. If it already existed, it may belong to another conversation."""

    call_id: str
    tool: str
    agent: str
    parent_id: str | None = None
    """The call whose tool made this request."""
    step: str | None = None
    """The name of the model message or `fence.step` block that made the request."""
    rerun_of: str | None = None
    """The original call_id, if that call left no effect and is made again under a new id."""
    metadata: Fields = field(default_factory=dict)
    """Extra JSON keys from an agent framework, such as the model's tool call id. The base class has accessors."""
    request_digest: str | None = None
    """A hash of the arguments, to recognise a later duplicate. None if the call needs no such check."""
    reply_id: str | None = None
    """Names the model reply that made the request, if the tool allows a resend."""
    request: StoredRequest = field(default=NO_REQUEST, kw_only=True)
    """Identifies the duplicates in place of `request_digest`, which covers only the logged arguments."""

    @property
    def base_id(self) -> str:
        return self.rerun_of or self.call_id

    def to_fields(self) -> dict[str, Any]:
        call_fields = {_REQUESTED_ID: self.call_id, "tool": self.tool, _PARENT_ID: self.parent_id, "agent": self.agent}
        identity_fields = {"step": self.step, _RERUN_OF: self.rerun_of, _REQUEST_DIGEST: self.request_digest}
        identity_fields[_REPLY_ID] = self.reply_id
        digests = {REQUEST_KEY: self.request.to_json()} if self.request.scheme else {}
        return {**drop_none(**call_fields), **self.metadata, **drop_none(**identity_fields), **digests}

    def to_request_dict(self, *, has_interim_result: bool, failed_site_ids: Collection[str] = ()) -> dict[str, Any]:
        """Return the stored fields, and what the entries `InterimReported` and `ModelCallFailed` add to them."""
        return self.to_fields() | {IS_AWAITED: has_interim_result, FAILED_SITE_IDS: failed_site_ids}


@dataclass(frozen=True, slots=True)
class InterimReported:
    """The caller got no final outcome, at most one like "in progress". A later chat turn must report it."""

    call_id: str
    tool: str
    agent: str
    parent_id: str | None = None
    metadata: Fields = field(default_factory=dict)
    expects_escalation: bool = False
    """Whether the caller was told that the call was, or may be, escalated (handed to an operator)."""
    says_not_done: bool = False
    """Whether the caller was told that the call was not done. A successful undo then needs no report."""
    resend_offered_in: str | None = None
    """The reply whose repeat was told to check the backend. An equal request in a later reply is a new call."""

    def to_fields(self) -> dict[str, Any]:
        call_fields = {_INTERIM_ID: self.call_id, "tool": self.tool, "agent": self.agent, _PARENT_ID: self.parent_id}
        call_fields[_RESEND_OFFER] = self.resend_offered_in
        flags = {_EXPECTS_ESCALATION: self.expects_escalation or None, _SAYS_NOT_DONE: self.says_not_done or None}
        return {**self.metadata, **drop_none(**call_fields, **flags)}


@dataclass(frozen=True, slots=True)
class Repeat(MappedEntry):
    """A request got the result of an earlier call with its key, and its model must hear that nothing new was done."""

    requester: Annotated[str, JsonKey("by")]
    """Tells this repeat from others of the same call. Empty if the request has no identity of its own."""
    done_at_ms: Annotated[int | None, JsonKey("done_ms", parse=int)] = None
    """When the earlier call succeeded, if the log still has that decision."""


@dataclass(frozen=True, slots=True)
class OutcomeReported:
    """The outcome of a call was delivered to the conversation."""

    call_id: str
    agent: str
    metadata: Fields | None
    """Metadata of the repeat request that received the outcome, or None if a later turn reported it."""
    repeat: Repeat | None = None
    tool: str | None = None
    """Set with `repeat`."""

    def to_fields(self) -> dict[str, Any]:
        request = None if self.metadata is None else dict(self.metadata)
        repeat = None if self.repeat is None else self.repeat.to_fields()
        fields = {_REPORTED_ID: self.call_id, "agent": self.agent, "request": request}
        return drop_none(**fields, repeat=repeat, tool=self.tool)

    def to_request_dict(self) -> dict[str, Any]:
        """Return the repeated request in the format of a stored `CallRequested`."""
        return {**(self.metadata or {}), _REQUESTED_ID: self.call_id}


@dataclass(frozen=True, slots=True)
class CallWaiting(MappedEntry):
    """A call is waiting to start. A rollback that is recorded after this entry prevents that."""

    tool: Annotated[str, JsonKey("waits")]
    agent: str


@dataclass(frozen=True, slots=True)
class RollbackStarted(MappedEntry):
    """A rollback started. It covers only calls recorded before this entry."""

    call_id: Annotated[str, JsonKey("rollback")]
    agent: str
    supersedes: bool = False
    """Whether it also stops the agent run that has exclusive use of the conversation, if any."""


@dataclass(frozen=True, slots=True)
class CallRolledBack(MappedEntry):
    """A successful call is being rolled back. Written before the undo, so that the model is always notified."""

    call_id: Annotated[str, JsonKey(_ROLLED_BACK_ID)]
    tool: str
    agent: str


@dataclass(frozen=True, slots=True)
class CallFailed(MappedEntry):
    """A call without a key has had no effect, so it may be made again even after it has expired."""

    call_id: Annotated[str, JsonKey("failed")]
    agent: str


@dataclass(frozen=True, slots=True)
class ModelCallFailed(MappedEntry):
    """A model's tool call has failed after making fenced calls, such as a sub-agent's. Its error does not name them."""

    site_id: Annotated[str, JsonKey("failed_site")]
    """As in the `path` of those calls."""
    agent: str


@dataclass(frozen=True, slots=True)
class HistoryDeleted(MappedEntry):
    """The application has deleted its chat history, so no model is told about the earlier entries."""

    agent: str
    is_deleted: Annotated[bool, JsonKey("deleted", required=True)] = True


_CallEntry = CallRequested | CallFailed | CallRolledBack | CallWaiting | InterimReported | OutcomeReported
ConversationEntry = _CallEntry | HistoryDeleted | ModelCallFailed | RollbackStarted | TurnMark

_RESERVED_FIELDS = {_REQUESTED_ID, _INTERIM_ID, "tool", "agent", _PARENT_ID, "step", _RERUN_OF, _REQUEST_DIGEST}
_RESERVED_FIELDS |= {REQUEST_KEY, _EXPECTS_ESCALATION, _SAYS_NOT_DONE, _REPLY_ID, _RESEND_OFFER}


def _parse_conversation_entry(fields: Fields) -> ConversationEntry:
    agent = fields["agent"]
    parent_id = fields.get(_PARENT_ID)
    metadata = {name: value for name, value in fields.items() if name not in _RESERVED_FIELDS}
    if _REQUESTED_ID in fields:
        step, rerun_of, digest = fields.get("step"), fields.get(_RERUN_OF), fields.get(_REQUEST_DIGEST)
        call_id, tool, reply_id = fields[_REQUESTED_ID], fields["tool"], fields.get(_REPLY_ID)
        request = StoredRequest.from_json(fields[REQUEST_KEY]) if REQUEST_KEY in fields else NO_REQUEST
        return CallRequested(
            call_id, tool, agent, parent_id, step, rerun_of, metadata, digest, reply_id, request=request
        )
    if _INTERIM_ID in fields:
        expects_escalation, says_not_done = fields.get(_EXPECTS_ESCALATION, False), fields.get(_SAYS_NOT_DONE, False)
        call_id, tool, offer = fields[_INTERIM_ID], fields["tool"], fields.get(_RESEND_OFFER)
        return InterimReported(call_id, tool, agent, parent_id, metadata, expects_escalation, says_not_done, offer)
    if _REPORTED_ID in fields:
        repeat = Repeat.from_fields(fields["repeat"]) if "repeat" in fields else None
        return OutcomeReported(fields[_REPORTED_ID], agent, fields.get("request"), repeat, fields.get("tool"))
    if _ROLLED_BACK_ID in fields:
        return CallRolledBack.from_fields(fields)
    if "failed" in fields:
        return CallFailed.from_fields(fields)
    if "failed_site" in fields:
        return ModelCallFailed.from_fields(fields)
    if "waits" in fields:
        return CallWaiting.from_fields(fields)
    if "rollback" in fields:
        return RollbackStarted.from_fields(fields)
    if "deleted" in fields:
        return HistoryDeleted.from_fields(fields)
    return TurnMark.from_fields(fields)


def conversation(name: str) -> Ledger[ConversationEntry]:
    """Return the ledger of a conversation's calls, rollbacks and turns. Accepts its name or its label."""
    private = PrivateFields(_DIGEST_FIELDS, conversation=name)
    ledger_name = to_conversation_ledger_name(name)
    return Ledger(ledger_name, _parse_conversation_entry, min_keep_ms=CONVERSATION_KEEP_MS, private=private)

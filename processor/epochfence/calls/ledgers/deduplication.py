"""Ledgers (append-only lists in the log) that relate a tool call to earlier calls for the same thing.

Requests with the same deduplication key, say `order-42`, share one call. If that call leaves no effect, the next
request starts a new one. These successive calls are the key's *runs*, numbered from 0.
"""

from dataclasses import dataclass
from hashlib import sha256
from typing import Annotated, Any

from epochfence.calls.ledgers.base import Ledger, PrivateFields
from epochfence.calls.ledgers.conversations import CONVERSATION_KEEP_MS
from epochfence.calls.ledgers.json_mapping import JsonKey, MappedEntry
from epochfence.conventions.arguments import StoredRequest
from epochfence.wire.call_names import KEY_PREFIX, CallRef


@dataclass(frozen=True, slots=True)
class NewestRun(MappedEntry):
    """The latest run of a key. No earlier run has a remaining effect."""

    number: Annotated[int, JsonKey("run", parse=int)]


def key_runs(base_id: str) -> Ledger[NewestRun]:
    """Return the ledger of a key's runs. `base_id` is the call_id of the first run."""
    return Ledger(KEY_PREFIX + base_id, NewestRun.from_fields)


@dataclass(frozen=True, slots=True)
class KeyUse(MappedEntry):
    """Records that a key may have had an effect, for longer than the log retains its call.

    If a payment expires from the log and its key is used again, the new call must neither pay nor be undone.
    """

    incarnation: int | None
    """Identifies the oldest call with this call_id that may have had an effect (see `CallRef`), if any."""
    inherited_key: Annotated[str | None, JsonKey("key")] = None
    """The idempotency key of an earlier run that may have had the effect. Only releases up to 0.9.0 write it."""
    requester: Annotated[str | None, JsonKey("by")] = None
    """The step or the model's tool call for which the tool first started. Any other request is a repeat."""
    is_freed: Annotated[bool, JsonKey("freed")] = False
    """Whether the key may run again. It needs a new run for that, since the backend may remember this one's UUID."""
    tenant: str | None = None
    next_run: Annotated[int, JsonKey("run")] = 0
    """Only in `spent_key` of a key's first run: the newest run's number, for when `key_runs` has expired."""

    @property
    def may_have_effect(self) -> bool:
        return self.incarnation is not None or self.inherited_key is not None

    def is_used_by_other_call(self, call_ref: CallRef) -> bool:
        return self.inherited_key is not None or self.incarnation not in (None, call_ref.incarnation)


def key_use(call_id: str) -> Ledger[KeyUse]:
    """Return the ledger for one run of a key. Archiving keeps the newest entry of names with KEY_PREFIX."""
    return Ledger(f"{KEY_PREFIX}~used/{call_id}", KeyUse.from_fields)


def spent_key(call_id: str) -> Ledger[KeyUse]:
    """Return the copy of `key_use` that lasts for years. It is named by a digest, because a call_id shows its key."""
    digest = sha256(call_id.encode(errors="surrogatepass")).hexdigest()[:32]
    return Ledger(f"{KEY_PREFIX}~spent/{digest}", KeyUse.from_fields)


@dataclass(frozen=True, slots=True)
class EqualCall(MappedEntry):
    """A call that locks nothing, and was made after an identical call was undone.

    Suppose `reserve(12)` times out, is undone, and is called again. The first call's late result triggers another undo,
    which could release the new reservation. If that undo finds this entry, it asks an operator instead.
    """

    call_id: Annotated[str, JsonKey("call")]


def equal_calls(scope: str, digest: bytes) -> Ledger[EqualCall]:
    """Return the ledger shared by calls with the same tool or MCP server (`scope`) and argument digest."""
    return Ledger(f"equal/{digest.hex()}/{scope}", EqualCall.from_fields)


@dataclass(frozen=True, slots=True)
class ChangedCall(MappedEntry):
    """A request whose tool call id belonged to a different request, and the call_id that it got instead."""

    call_id: Annotated[str, JsonKey("call")]
    request: Annotated[StoredRequest, JsonKey(parse=StoredRequest.from_json)]

    def to_fields(self) -> dict[str, Any]:
        return {"call": self.call_id, "request": self.request.to_json()}


def changed_calls(taken_id: str, tool: str, tenant: str | None = None) -> Ledger[ChangedCall]:
    digest = sha256(f"{tool} {taken_id}".encode()).hexdigest()[:32]
    private = PrivateFields(("request",), tenant=tenant)
    return Ledger(f"changed/{digest}", ChangedCall.from_fields, min_keep_ms=CONVERSATION_KEEP_MS, private=private)

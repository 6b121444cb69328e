"""The entries that the MCP proxy stores in ledgers (named append-only lists in the log).

They identify a client's account by digests of its credentials. Clients with the same `environment` certainly share an
account. `identity_digest` survives token rotation, so clients with the same value may share one.
"""

import hashlib
from dataclasses import dataclass
from typing import Annotated, Any

from epochfence.calls.ledgers import Ledger
from epochfence.calls.ledgers.base import PrivateFields
from epochfence.calls.ledgers.json_mapping import Fields, JsonKey, MappedEntry
from epochfence.calls.ledgers.request_metadata import MetadataKey
from epochfence.wire.call_names import CallRef


@dataclass(frozen=True, slots=True)
class AccountEntry(MappedEntry):
    """An account used a deduplication key. `account_setting` is the `account` option of the proxy's config."""

    account: str
    identity_digest: Annotated[str | None, JsonKey("lasting")]
    account_setting: Annotated[list[str] | None, JsonKey("by")]


def accounts_ledger(call_id: str) -> Ledger[AccountEntry]:
    """Return the ledger of the accounts that used a key. `call_id` is derived from the key, without an account."""
    return Ledger(f"accounts/{call_id}", AccountEntry.from_fields)


@dataclass(frozen=True, slots=True)
class TaskEntry(MappedEntry):
    """Links an MCP task (a long-running tool call that the client polls) to its fenced call."""

    call: Annotated[CallRef, JsonKey(parse=CallRef._make)]
    tool: str
    task_state: Annotated[Fields, JsonKey("task")]
    environment: str
    identity_digest: Annotated[str | None, JsonKey("lasting")]


def task_ledger(server: str, task_id_digest: str) -> Ledger[TaskEntry]:
    """Return a task's ledger. The task id is hashed, because knowing it may be enough to read the task."""
    return Ledger(f"task/{server}/{task_id_digest}", TaskEntry.from_fields, private=PrivateFields(("task",)))


@dataclass(frozen=True, slots=True)
class PossibleRefusalEntry(MappedEntry):
    """A request got an error that may mean that it did nothing. `request` is the id in the call's logged body."""

    request: str


def possible_refusals_ledger(call_id: str) -> Ledger[PossibleRefusalEntry]:
    """Return the ledger that keeps every daemon from undoing the call. The error may have come after its timeout."""
    return Ledger(f"refusals/{call_id}", PossibleRefusalEntry.from_fields, is_needed_for_undo=True)


@dataclass(frozen=True, slots=True)
class ForgottenEntry(MappedEntry):
    """No client got this call's outcome, and the proxy has stopped tracking it. Only the newest entry counts."""

    call_id: str
    was_repeat_rejected: Annotated[bool, JsonKey("refused")]


def forgotten_ledger(tool: str, identity_digest: str, request_digest: str) -> Ledger[ForgottenEntry]:
    """Return the ledger for the equal calls of clients that may share an account."""
    digest = hashlib.sha256(f"{identity_digest} {request_digest} {tool}".encode()).hexdigest()[:32]
    return Ledger(f"forgotten/{digest}", ForgottenEntry.from_fields)


@dataclass(frozen=True, slots=True)
class DeliveryView:
    """Typed access to the metadata that stores a `TrackedOutcome`: a call whose outcome must reach a client.

    Reading a missing key raises KeyError. An `OutcomeReported` entry has only `replica_id`.
    """

    metadata: Fields

    digest = MetadataKey[str]("digest")  # the same for identical calls
    account_digest = MetadataKey[str]("environment")
    identity_digest = MetadataKey[str | None]("lasting")
    timeout_ms = MetadataKey[int]("timeout_ms")
    has_write_after = MetadataKey[bool]("has_write_after")  # the client has made a different write since
    rejected_accounts = MetadataKey[list[str]]("refused_for")  # accounts whose repeat was already rejected once
    is_error_sent = MetadataKey[bool]("error_sent", False)
    replica_id = MetadataKey[str]("by")
    requested_at_ms = MetadataKey[int]("at_ms")


def build_delivery_metadata(delivery: Any, replica_id: str, requested_at_ms: int) -> dict[str, Any]:
    return {
        "digest": delivery.digest,
        "environment": delivery.account_digest,
        "lasting": delivery.identity_digest,
        "timeout_ms": delivery.timeout_ms,
        "has_write_after": delivery.has_write_after,
        "refused_for": delivery.rejected_accounts,
        "by": replica_id,
        "at_ms": requested_at_ms,
        **({"error_sent": True} if delivery.is_error_sent else {}),
    }


def build_received_metadata(replica_id: str) -> dict[str, Any]:
    return {"by": replica_id}

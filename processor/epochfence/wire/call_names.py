"""The names that are derived from a call: the id of its undo, the names of its ledgers, and its UUID.

For example, the call `order-7` that was opened at offset 12 is rolled back by the call `undo/order-7`, and has the
ledger `start/order-7@12`. Clients write these names. The processor's retention and the archiver read them, to keep
what an open call still needs.
"""

from collections.abc import Mapping
from hashlib import sha256
from typing import Final, NamedTuple
from uuid import UUID, uuid5

from epochfence.errors import require_type
from epochfence.protocol.events import MAX_CALL_ID_BYTES, MAX_LABEL_BYTES

UNDOES_LABEL = "undoes"
TRANSACTION, ROLLBACK = "transaction", "rollback"
"""Names of the built-in tools, which are also the prefixes of their call_ids."""
NO_RUNNER = "nobody"
"""The runner name of calls that run no tool and exist only to be compensated: undo calls and rollbacks."""
UNDO_PREFIX, LONG_UNDO_PREFIX = "undo/", "undo-sha256/"
CONVERSATION_PREFIX: Final = "conversation/"
RESOURCE_PREFIX: Final = "resource/"
KEY_PREFIX: Final = "key/"
NAMESPACE = UUID("7c1f0b5e-3a64-4d29-9e57-b2d8a41c6f03")
"""Of the UUIDs that backends get as idempotency keys. They store those, so the derivation must never change."""


def to_undo_id(call_id: str) -> str:
    encoded = (UNDO_PREFIX + call_id).encode()
    return encoded.decode() if len(encoded) <= MAX_CALL_ID_BYTES else LONG_UNDO_PREFIX + sha256(encoded).hexdigest()


def is_undo(call_id: str) -> bool:
    return call_id.startswith((UNDO_PREFIX, LONG_UNDO_PREFIX))


def get_group_kind(call_id: str, tool: str) -> str | None:
    """Return TRANSACTION or ROLLBACK for these built-in calls, which group other calls, and otherwise None."""
    kind = call_id.partition("/")[0].removesuffix("-sha256")
    # A tool's name starts with its agent's, as in "shop/rollback".
    return kind if kind in (TRANSACTION, ROLLBACK) and tool.rpartition("/")[2] == kind else None


def get_undo_target(call_id: str, labels: Mapping[str, str]) -> str | None:
    if call_id.startswith(UNDO_PREFIX):
        return call_id.removeprefix(UNDO_PREFIX)
    return labels.get(UNDOES_LABEL) if is_undo(call_id) else None


class CallRef(NamedTuple):
    """Identifies a call even if its id is reused: `incarnation` is the offset of the event that opened it.

    Written as `<call_id>@<incarnation>` in ledger names, and as a two-element list in JSON.
    """

    call_id: str
    incarnation: int

    def __str__(self) -> str:
        return f"{self.call_id}@{self.incarnation}"


def fit_into_label(text: str) -> str:
    """Fit the text into a label, truncating it and appending its hash if it is too long."""
    encoded = text.encode()
    if len(encoded) <= MAX_LABEL_BYTES:
        return text
    # 65 bytes are reserved for "#" and 64 hex digits.
    return f"{encoded[: MAX_LABEL_BYTES - 65].decode(errors='ignore')}#{sha256(encoded).hexdigest()}"


def to_conversation_ledger_name(conversation: str) -> str:
    return CONVERSATION_PREFIX + fit_into_label(conversation)


def to_start_ledger_name(call_ref: CallRef) -> str:
    return f"start/{call_ref}"


def to_nested_ledger_name(nested_ledger_id: str) -> str:
    return f"inner/{fit_into_label(nested_ledger_id)}"


def derive_call_uuid(idempotency_key: str) -> str:
    return str(uuid5(NAMESPACE, idempotency_key))


class HasUuid:
    """Mixin that derives UUIDs from the idempotency key returned by `_get_call_key`."""

    __slots__ = ()

    def _get_call_key(self) -> str:
        raise NotImplementedError

    @property
    def uuid(self) -> str:
        """The idempotency key for a backend, as a dashed UUID. It is the same in every attempt and in the undo."""
        return derive_call_uuid(self._get_call_key())

    def uuid_for(self, request: str) -> str:
        """Return a separate key for an additional request of the call or its undo, such as `uuid_for("refund")`."""
        require_type(str, request=request)
        return str(uuid5(UUID(self.uuid), request))

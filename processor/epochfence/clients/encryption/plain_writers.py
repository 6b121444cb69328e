"""Refuse what a client without a keyring would write to an encrypted log, since no erasure could remove it.

Queries and timeouts carry no values, so an operator can still retry an undo without a key.
"""

from collections.abc import Iterable

from epochfence.conventions.encrypted import KEY_LEDGER_PREFIX, is_encrypted
from epochfence.errors import UsageError
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.protocol.ledgers import LEDGER_PREFIX, parse_ledger_response

COMMON_KEY_LEDGER_ID = LEDGER_PREFIX + KEY_LEDGER_PREFIX


def build_keyless_error() -> UsageError:
    return UsageError(
        "this log is encrypted, and this program has no keyring. Set `keyring` or EPOCHFENCE_KEYRING, as the log's "
        "other programs do"
    )


def refuse_plain_values(event: Event) -> None:
    from epochfence.clients.encryption.records import needs_key

    if needs_key(event):
        raise build_keyless_error()


def show_encryption(decisions: Iterable[Decision]) -> bool:
    """Whether any of them has an encrypted body, or is about the log's record of a key."""
    for decision in decisions:
        if decision.call_id.startswith(COMMON_KEY_LEDGER_ID):
            response = parse_ledger_response(decision)
            if response is not None and response.state.entry_count:
                return True
        elif decision.dispatch is not None and is_encrypted(decision.dispatch.arguments):
            return True
    return False

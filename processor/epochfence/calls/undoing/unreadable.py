"""An undo or a lookup never runs on values that could not be decrypted. The call goes to an operator."""

from epochfence.calls.tools import PersonNeeded
from epochfence.conventions.encrypted import ENCRYPTED, ERASED, describe_unreadable


def require_readable(*bodies: bytes | None) -> None:
    """Raise PersonNeeded if one could not be decrypted. An undo would take it for empty, and report success."""
    for body in bodies:
        unreadable = describe_unreadable(body) or body  # a ledger's field has no header
        if unreadable in (ERASED, ERASED.encode()):
            raise PersonNeeded("its tenant is erased, so its values are gone")
        if unreadable in (ENCRYPTED, ENCRYPTED.encode()):
            raise PersonNeeded("the keyring lacks its key, so its values cannot be read")

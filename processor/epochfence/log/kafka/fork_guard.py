"""Keep a forked process from closing the Kafka clients of its parent.

Their threads do not exist in the child. If such a client is closed or freed there, librdkafka hangs or aborts.
"""

import ctypes
import os
import weakref


class ClientOwner:
    """Base class for objects that hold Kafka clients. A forked child never frees inherited instances."""

    def __init__(self) -> None:
        self.is_inherited = False
        """True in a forked child, which must not close the clients."""
        _owners.add(self)


_owners: "weakref.WeakSet[ClientOwner]" = weakref.WeakSet()


def keep_forever(holder: object) -> None:
    """Keep Python from freeing an object, even at its exit."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(holder))


def _leak_inherited_clients() -> None:
    for owner in list(_owners):
        owner.is_inherited = True
        keep_forever(owner)


os.register_at_fork(after_in_child=_leak_inherited_clients)

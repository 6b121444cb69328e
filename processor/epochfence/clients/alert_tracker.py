"""Track what one receiver of alerts is owed. It serves both `on_attention` and `epochfence watch`, and does no I/O.

A call is escalated, so the receiver is owed an *alert*. An operator then closes the call, so a receiver that may have
heard the alert is owed an *all-clear*. Each such message is retried, with exponential backoff, until it is accepted or
obsolete. First attempts go before retries, so that a message that always fails cannot starve new ones.
"""

from collections.abc import Hashable, Mapping
from typing import Generic, TypeVar

from epochfence.system.backoff import backoff_delay

Key = TypeVar("Key", bound=Hashable)
Message = TypeVar("Message")

_FIRST_BACKOFF_S = 1.0
_MAX_BACKOFF_S = 60.0


class AlertTracker(Generic[Key, Message]):
    """A key names an alert, and also its all-clear. It has at most one pending message."""

    def __init__(self) -> None:
        self.pending: dict[Key, Message] = {}
        """Failed messages are in the order of their last attempts."""
        self.uncleared: set[Key] = set()
        """The alerts that the receiver may have heard, and whose all-clear it has not accepted."""
        self._unattempted: set[Key] = set()
        self._failed_rounds = 0

    def put(self, key: Key, message: Message) -> None:
        """Add a new message, which makes the key's older one obsolete."""
        self.pending[key] = message
        self._unattempted.add(key)

    def discard(self, key: Key) -> None:
        """Remove a message that was accepted, or has become obsolete."""
        self.pending.pop(key, None)
        self._unattempted.discard(key)

    def replace_all(self, messages: Mapping[Key, Message]) -> None:
        """Make these the pending messages. A key that has failed keeps its place in the order."""
        for key in self.pending.keys() - messages.keys():
            self.discard(key)
        self._unattempted |= messages.keys() - self.pending.keys()
        retries = {key: messages[key] for key in self.pending if key not in self._unattempted}
        self.pending = retries | dict(messages)

    @property
    def has_unattempted(self) -> bool:
        return bool(self._unattempted)

    def list_unattempted(self) -> list[Key]:
        return [key for key in self.pending if key in self._unattempted]

    def list_retries(self) -> list[Key]:
        return [key for key in self.pending if key not in self._unattempted]

    def record_failure(self, key: Key) -> None:
        self._unattempted.discard(key)
        self.pending[key] = self.pending.pop(key)  # now at the end

    def back_off(self) -> float:
        """Count a round of attempts in which one failed, and return the seconds until the next round."""
        self._failed_rounds += 1
        return backoff_delay(self._failed_rounds - 1, _FIRST_BACKOFF_S, _MAX_BACKOFF_S)

    def reset_backoff(self) -> None:
        self._failed_rounds = 0

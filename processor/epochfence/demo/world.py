"""The world of the demo: a seat map with the effects, and the application's record of them."""

import threading
from enum import StrEnum
from typing import NamedTuple


class ReservationState(StrEnum):
    """The application's record of a reservation."""

    NOTHING = "-"
    HELD = "HELD"
    RELEASED = "RELEASED"


class Sight(NamedTuple):
    """The state of the seat and the record for one call."""

    seat_is_held: bool
    record: ReservationState

    @property
    def is_ghost(self) -> bool:
        """Whether the record says that a free seat is held. Then no one will ever release it."""
        return self.record is ReservationState.HELD and not self.seat_is_held


class World:
    """A seat for each call. Threads may share it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._held: set[str] = set()
        self._cancelled: set[str] = set()
        self._records: dict[str, ReservationState] = {}

    def hold_seat(self, call_id: str, key: str) -> None:
        """The tool's effect. A cancelled key is refused, so the compensator's OK is final."""
        with self._lock:
            if key not in self._cancelled:
                self._held.add(call_id)

    def free_seat(self, call_id: str, key: str) -> None:
        """The compensator's effect. The effect of the key is absent from now on."""
        with self._lock:
            self._cancelled.add(key)
            self._held.discard(call_id)

    def write_record(self, call_id: str, record: ReservationState) -> None:
        """Write the application's record."""
        with self._lock:
            self._records[call_id] = record

    def seen_by(self, call_id: str) -> Sight:
        """The state for a call."""
        with self._lock:
            return Sight(call_id in self._held, self._records.get(call_id, ReservationState.NOTHING))

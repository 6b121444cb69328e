"""The probe's `StateHistory`, in memory. A scenario works on one record, so all its calls share their changes."""

from typing import NamedTuple

from epochfence.calls.ledgers import StateChange


class ProbedStateHistory(NamedTuple):
    changes: list[StateChange]
    outer_results: list[bytes | None]

    @property
    def has_outer_calls(self) -> bool:
        return bool(self.outer_results)

    async def fetch_outer_results(self) -> list[bytes | None]:
        return self.outer_results

    async def fetch_outer_arguments(self) -> list[bytes | None]:
        return []  # each undo is a first look

    async def fetch_own_changes(self) -> list[StateChange]:
        return []  # so each run of an undo is judged afresh

    async def fetch_changes(self) -> list[StateChange]:
        return self.changes

    async def record_for_call(self, change: StateChange) -> None:
        self.changes.append(change)

    async def record_for_previous_writers(self, change: StateChange) -> None:
        self.changes.append(change)

    async def record_for_outer_calls(self, change: StateChange) -> None:
        self.changes.append(change)

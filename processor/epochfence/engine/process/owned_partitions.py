"""Tracks each of a worker's partitions through restores, aborts and rebalances.

A partition's *task* (engine/task.py) holds its calls and decides its events. For example, a worker runs partition 0. A
rebalance suspends it, and then assigns 0 and 1. Partition 0 runs again with its old task, while 1 is being restored.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, auto

from epochfence.engine.task import PartitionTask


class _Phase(Enum):
    GAINED = auto()  # assigned, but not restored yet, so it has no task
    RUNNING = auto()
    UNVERIFIED = auto()  # an aborted transaction wrote to it, so its task must be checked against the log
    SUSPENDED = auto()  # released, but its task is kept in case the next assignment includes it again


@dataclass(slots=True)
class _PartitionState:
    phase: _Phase
    task: PartitionTask | None = None
    has_failed_rewind: bool = False  # the consumer could not seek back to the last commit


class OwnedPartitions:
    def __init__(self) -> None:
        self._states: dict[int, _PartitionState] = {}
        self.tasks: dict[int, PartitionTask] = {}
        """An index of the running and unverified tasks, for the lookup per fetched record. Read-only for callers."""

    @property
    def gained(self) -> list[int]:
        return [partition for partition, state in self._states.items() if state.phase is _Phase.GAINED]

    @property
    def unverified(self) -> set[int]:
        return {partition for partition, state in self._states.items() if state.phase is _Phase.UNVERIFIED}

    @property
    def failed_rewinds(self) -> set[int]:
        return {partition for partition, state in self._states.items() if state.has_failed_rewind}

    def assign(self, tasks: dict[int, PartitionTask], gained: list[int]) -> None:
        self.tasks = tasks
        self._states = {partition: _PartitionState(_Phase.RUNNING, task) for partition, task in tasks.items()}
        self._states |= {partition: _PartitionState(_Phase.GAINED) for partition in gained}

    def mark_running(self, task: PartitionTask) -> None:
        """Continue a gained or unverified partition with this task."""
        state = self._states[task.partition_id]
        state.phase = _Phase.RUNNING
        state.task = self.tasks[task.partition_id] = task

    def mark_unverified(self, partitions: set[int]) -> None:
        for partition in partitions & self.tasks.keys():
            self._states[partition].phase = _Phase.UNVERIFIED

    def mark_failed_rewind(self, partition: int) -> None:
        self._states[partition].has_failed_rewind = True

    def suspend(self, reusable: Iterable[PartitionTask]) -> None:
        """Roll back and suspend the `reusable` tasks. Drop all partitions that are not suspended."""
        for task in reusable:
            task.abort()
            self._states[task.partition_id] = _PartitionState(_Phase.SUSPENDED, task)
        self._states = {key: state for key, state in self._states.items() if state.phase is _Phase.SUSPENDED}
        # Clear in place: a rebalance happens during a fetch, which holds this dict and must stop feeding these tasks.
        self.tasks.clear()

    def pop_suspended(self) -> dict[int, PartitionTask]:
        """Hand over the suspended tasks, so that the caller can free those that it does not reuse."""
        suspended = {}
        for partition, state in list(self._states.items()):
            if state.phase is _Phase.SUSPENDED and state.task is not None:
                suspended[partition] = state.task
                del self._states[partition]
        return suspended

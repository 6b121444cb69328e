"""The safety properties of the Kafka transaction model in seal_model.py, as a consumer sees them.

A delayed commit can expose half a transaction, so the log may hold several decisions with one sequence number (`seq`).
Only those that a checkpoint confirms are *sealed* and may be delivered. After each request, `poll` checks that:

- a delivered decision is never withdrawn, and each input is decided exactly once;
- a reader that resumes from a saved position delivers the same decisions;
- a lookup by `seq` finds the sealed copy.

`SealRules` has a flag for each safeguard of the protocol. Tests turn one off to see these checks fail.
"""

from __future__ import annotations

from epochfence.simulation.seal_model import (
    INITIAL_CHECKPOINT,
    PARTITIONS,
    ModelCluster,
    ModelDecision,
    ModelProcessor,
    SealRules,
    ViolationError,
    apply_decision,
    filter_sealed,
)


class ReaderChecks:
    def __init__(self, cluster: ModelCluster, rules: SealRules) -> None:
        self.cluster = cluster
        self.rules = rules
        self.seen_marker_count = -1
        self.delivered: dict[str, list[ModelDecision]] = {partition_id: [] for partition_id in PARTITIONS}
        self.resume_positions: dict[str, set[tuple[int, int]]] = {partition_id: set() for partition_id in PARTITIONS}
        """(records read, decisions delivered) at each point where a reader could have stopped."""

    def poll(self) -> None:
        """Check what the transactions that have ended since the last poll show. Raises ViolationError."""
        if self.seen_marker_count == self.cluster.marker_count:
            return
        self.seen_marker_count = self.cluster.marker_count
        for partition_id, previous in self.delivered.items():
            log = self.cluster.read_committed("decisions" + partition_id)
            sealed_log = filter_sealed(self.rules, log, INITIAL_CHECKPOINT)
            self.delivered[partition_id] = sealed_log
            if sealed_log[: len(previous)] != previous:
                raise ViolationError("a delivered decision was withdrawn or replaced")
            if [decision.input for decision in sealed_log] != list(range(1, len(sealed_log) + 1)):
                raise ViolationError("an input is decided twice or never")
            self._check_resume(log, sealed_log, self.resume_positions[partition_id])
            self._check_lookups(log, sealed_log)

    def _check_resume(
        self, log: list[ModelDecision], sealed_log: list[ModelDecision], positions: set[tuple[int, int]]
    ) -> None:
        """Check resuming from each position saved so far, then add those that this log offers."""
        for read_count, delivered_count in positions:
            if filter_sealed(self.rules, log[read_count:]) != sealed_log[delivered_count:]:
                raise ViolationError("a reader that resumes from its saved position misses or repeats a decision")
        reader = self.rules.reader_factory(INITIAL_CHECKPOINT)
        delivered_count = 0
        for read_count, decision in enumerate(log, 1):
            newly_sealed = reader(decision)
            delivered_count += len(newly_sealed)
            if newly_sealed or not self.rules.position_at_checkpoint:  # the safeguard: save only at checkpoints
                positions.add((read_count, delivered_count))

    def _check_lookups(self, log: list[ModelDecision], sealed_log: list[ModelDecision]) -> None:
        """Check a lookup from every position, since a binary search may land on any copy of a seq."""
        for start, candidate in enumerate(log):
            expected = sealed_log[candidate.seq - 1] if candidate.seq <= len(sealed_log) else None
            if self._find_decision(log[start:], candidate.seq) != expected:
                raise ViolationError("a lookup by seq finds a decision that is not sealed")

    def _find_decision(self, log: list[ModelDecision], seq: int) -> ModelDecision | None:
        newest = log[0]
        if not self.rules.lookup_reads_to_checkpoint:
            return newest  # without the safeguard, trust the first copy even if a later one replaces it
        for decision in log:
            if decision.seq == seq:
                newest = decision
            if decision.checkpoint is not None and decision.seq >= seq:
                return newest
        return None

    def check_processor_state(self, processor: ModelProcessor) -> None:
        """Check that a processor's in-memory state matches a replay of the sealed log, unless a transaction is open."""
        self.poll()
        if any(entry.state == "open" for log in self.cluster.logs.values() for entry in log):
            return
        for partition_id, sealed_log in self.delivered.items():
            hash_by_call: dict[int, int] = {}
            for decision in sealed_log:
                apply_decision(hash_by_call, decision)
            last_checkpoint = sealed_log[-1].checkpoint if sealed_log else INITIAL_CHECKPOINT
            state = processor.states[partition_id]
            if state.checkpoint != last_checkpoint or state.hash_by_call != hash_by_call:
                raise ViolationError("a processor's state differs from a replay of the sealed log")

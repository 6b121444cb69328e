"""Checks the checkpoint that ends each of the processor's transactions, for `audit verify`.

A checkpoint stores the topics' ids, the next offset of each input topic, and a hash chain: one running hash over all
decisions and one over all inputs. The hashes cannot be checked where archiving has erased the records' user data.
"""

from collections.abc import Sequence
from hashlib import sha256

from epochfence.audit.archive import LogSource
from epochfence.audit.erasure import is_marked_erased
from epochfence.audit.verification.findings import FindingKind, PartitionFindings, describe_difference
from epochfence.log.interface import LogRecord, TopicLayout
from epochfence.log.replay.sealed_runs import LoggedDecision
from epochfence.log.running_hash import RunningChain
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.wire.codec import OutputDecoder, is_stand_in


class CheckpointChecker:
    """Checks the checkpoints of one partition. `last` is the last decision of a transaction, which carries one."""

    def __init__(self, layout: TopicLayout, findings: PartitionFindings) -> None:
        self._layout = layout
        self._findings = findings
        self._reported_topics: set[str] = set()

    def check_topics(self, last: LoggedDecision, checkpoint: Checkpoint) -> None:
        """Check that the checkpoint belongs to these topics. Run this first: a mismatch explains later findings."""
        layout = self._layout
        detail = "the topics had another partition count"
        self._check_equal(last, detail, "partition_count", checkpoint.partition_count, layout.partition_count)
        names = tuple(position.topic for position in checkpoint.inputs)
        self._check_equal(last, "it is of other inputs", "inputs", names, layout.input_topics)
        current_ids = dict(zip(layout.input_topics, layout.input_topic_ids, strict=True))
        current_ids[layout.decisions_topic] = layout.decisions_topic_id
        for topic, topic_id in checkpoint.topic_ids(layout.decisions_topic).items():
            if topic_id != current_ids.get(topic, topic_id) and topic not in self._reported_topics:
                self._reported_topics.add(topic)
                detail = f"{topic} is not the topic that was decided: it was deleted and created again"
                self._check_equal(last, detail, f"{topic} topic_id", topic_id, current_ids[topic])

    def check_position(
        self, last: LoggedDecision, checkpoint: Checkpoint, seq: int, next_offsets: Sequence[int]
    ) -> None:
        self._check_equal(last, "its seq is not that of its decision", "seq", checkpoint.seq, seq)
        offset_by_topic = dict(zip(self._layout.input_topics, next_offsets, strict=True))
        for position in checkpoint.inputs:
            offset = offset_by_topic.get(position.topic, position.next_offset)
            detail = "its next offset is not that after its decisions"
            self._check_equal(last, detail, f"{position.topic} next_offset", position.next_offset, offset)

    def get_next_offsets(self, checkpoint: Checkpoint) -> list[int]:
        offset_by_topic = {position.topic: position.next_offset for position in checkpoint.inputs}
        return [offset_by_topic.get(topic, 0) for topic in self._layout.input_topics]

    def _check_equal(self, last: LoggedDecision, detail: str, name: str, logged: object, expected: object) -> None:
        if logged != expected:
            diff = describe_difference(name, logged, expected)
            self._findings.add(FindingKind.CHECKPOINT, last.offset, last.decision, detail, *diff)


class ChainChecker:
    """Recomputes the hash chain.

    Per transaction, call `detect_erasure`, then `add_input` and add each decision's `strip_unhashed_fields` to
    `running_hashes`, then `check_and_advance`. One that readers ignore gets only `check_unlinked_transaction`.
    """

    def __init__(self, log: LogSource, findings: PartitionFindings) -> None:
        self._decoder = OutputDecoder(log.lookup)
        self._findings = findings
        self.running_hashes = RunningChain()
        self.is_erased = False
        """Whether the current transaction's payloads were erased, so that its hashes cannot match."""
        self.erased_count = 0
        self._has_stand_in = False

    def add_input(self, topic: bytes, record: LogRecord) -> None:
        self.running_hashes.add_input(topic, record.offset, record.key, record.value)
        self._has_stand_in |= is_stand_in(record.key, record.value)

    def strip_unhashed_fields(self, logged: LoggedDecision, decision: Decision) -> bytes:
        """Clear the fields that the hash chain does not cover, in place, and return the bytes that it does."""
        hashed_bytes = self._decoder.extract_chain_bytes(logged.value, decision)
        decision.decided_at_ms = 0
        decision.checkpoint = None
        return hashed_bytes

    def detect_erasure(self, transaction: list[LoggedDecision], checkpoint: Checkpoint) -> None:
        """Set `is_erased`. Erasure marks the event ids, but a client could forge that, so the hash must differ too."""
        self.is_erased = False
        if not any(logged.decision is not None and is_marked_erased(logged.decision) for logged in transaction):
            return
        parts = [
            self._decoder.extract_chain_bytes(logged.value, logged.decision)
            for logged in transaction
            if logged.decision
        ]
        if self._compute_digest(parts) != checkpoint.chain.decisions:
            self.is_erased = True
            self.erased_count += len(transaction)

    def check_unlinked_transaction(self, ignored: list[LoggedDecision], checkpoint: Checkpoint) -> None:
        """Check a transaction that readers ignore because its checkpoint names the wrong predecessor.

        A leftover of a failed write is no fault. But if its hash does follow from the previous checkpoint's, the
        transaction belongs here, and the checkpoint's reference to its predecessor is corrupt.
        """
        parts = [
            self.strip_unhashed_fields(logged, logged.decision) for logged in ignored if logged.decision is not None
        ]
        if self._compute_digest(parts) == checkpoint.chain.decisions:
            detail = "it names another chain value as its predecessor than the one that it was made from"
            self._findings.add(FindingKind.CHECKPOINT, ignored[-1].offset, ignored[-1].decision, detail)

    def _compute_digest(self, parts: list[bytes]) -> bytes:
        return sha256(self.running_hashes.head.decisions + b"".join(parts)).digest()

    def check_and_advance(
        self, transaction: list[LoggedDecision], checkpoint: Checkpoint, has_deleted_inputs: bool
    ) -> None:
        first = transaction[0]
        last = transaction[-1]
        assert first.decision is not None
        assert last.decision is not None
        computed = self.running_hashes.compute_next_head()
        detail = f"it breaks in the transaction of seq {first.decision.seq} to {last.decision.seq}"
        if not self.is_erased and computed.decisions != checkpoint.chain.decisions:
            diff = describe_difference("chain.decisions", checkpoint.chain.decisions, computed.decisions)
            self._findings.add(FindingKind.DECISIONS_CHAIN, last.offset, last.decision, detail, *diff)
        breaks_inputs = not self.is_erased and not has_deleted_inputs and computed.inputs != checkpoint.chain.inputs
        if breaks_inputs and self._has_stand_in:  # up to format 9, the processor hashed the record itself
            self._findings.mark_partly_checked(frozenset({FindingKind.INPUTS_CHAIN}))
        elif breaks_inputs:
            diff = describe_difference("chain.inputs", checkpoint.chain.inputs, computed.inputs)
            self._findings.add(FindingKind.INPUTS_CHAIN, last.offset, last.decision, detail, *diff)
        self._has_stand_in = False
        # Adopt the logged value, so that one break does not fail every later checkpoint.
        self.running_hashes.commit(checkpoint.chain)

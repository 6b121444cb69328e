"""`epochfence repair`: fix a log on which the processor refuses to start.

`RepairPlanner` works for any log, and `ClusterRepairer` applies its plans to Kafka. Two faults can be repaired:

- `epoch-table`, the snapshot of all calls, is wrong. It is rebuilt by replaying and verifying the decisions.
- Input records were deleted before being processed. The gap is skipped, and recorded in a REPAIRED decision.

All other startup checks must still pass. Missing or altered decisions, a changed partition count and a recreated topic
cannot be repaired. A recreated topic reuses offsets, which identify both inputs and calls: audits would confuse the
records, and a new call could get an old call's fencing token and idempotency key.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from confluent_kafka import Consumer, Producer, TopicPartition

from epochfence.engine.kafka.ownership import get_owned_partitions
from epochfence.engine.kafka.transactions import ProducerSink, TransactionAbortedError, Transactions
from epochfence.engine.process.assignment import parse_group_position, split_table_rewrite
from epochfence.engine.recovery_at_start import GapError, Recovery, RecoveryResult, TableRewrite
from epochfence.engine.task import PartitionTask
from epochfence.errors import ClusterError, FencedError, LogError, TableFaultError, UsageError
from epochfence.log.interface import PartitionHistory, Sink, TopicFacts
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.group_exit import close_member
from epochfence.log.kafka.group_requests import fetch_committed_offsets
from epochfence.log.kafka.options import (
    group_offsets_config,
    open_client,
    processor_consumer_config,
    processor_producer_config,
    reader_config,
)
from epochfence.log.kafka.reader import KafkaHistory
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.kafka.topic_facts import fetch_topic_metadata
from epochfence.operations.consumer_group_lag import describe_group, slot_of
from epochfence.operations.doctor_cluster_health import refuse_missing_rights
from epochfence.protocol.admission import Parameters
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import CHECKPOINT_KEY, EventDecoder, OutputDecoder, event_decoders


class DeletedInputs(NamedTuple):
    """An inclusive range of input offsets that were deleted before being processed."""

    topic: str
    first: int
    last: int


@dataclass
class Plan:
    """The repairs that one partition needs, if any."""

    number: int
    gaps: list[DeletedInputs] = field(default_factory=list)
    rebuilds_table: bool = False
    refusal: str | None = None
    recovered: RecoveryResult | None = None

    @property
    def needed(self) -> bool:
        return bool(self.gaps) or self.rebuilds_table

    def sentences(self) -> list[str]:
        if self.refusal is not None:
            return [f"cannot be repaired: {self.refusal}"]
        said = []
        if self.rebuilds_table and self.recovered is not None:
            calls = self.recovered.state.call_count
            said.append(f"build epoch-table again from the decisions ({calls} calls), and check each decision")
        for gap in self.gaps:
            said.append(
                f"accept that the records of {gap.topic} from offset {gap.first} to {gap.last} are lost: write a "
                f"decision REPAIRED that names them, and continue at {gap.last + 1}"
            )
        return said or ["nothing to repair"]

    def to_json(self) -> dict[str, Any]:
        return {
            "partition": self.number,
            "needed": self.needed,
            "rebuild_table": self.rebuilds_table,
            "gaps": [gap._asdict() for gap in self.gaps],
            "refusal": self.refusal,
        }


class RepairPlanner:
    """Works out a partition's repairs, and produces the records that apply them."""

    def __init__(
        self, facts: TopicFacts, configured: Parameters, decoders: tuple[EventDecoder, ...], outputs: OutputDecoder
    ) -> None:
        self._facts = facts
        self._configured = configured
        self._decoders = decoders
        self._outputs = outputs

    def plan(
        self, number: int, history: PartitionHistory, group_offsets: tuple[int, ...], named_seq: int | None = None
    ) -> Plan:
        """Run startup recovery, relaxing one check after each repairable error, and plan a fix for each.

        `group_seq` is the checkpoint seq in the consumer group's offset metadata, if any. Raises ClusterError.
        """
        plan = Plan(number)
        believe_table = True
        accept_gaps = False
        while plan.recovered is None:
            recovery = Recovery(
                number,
                history,
                self._facts,
                self._configured,
                self._decoders,
                self._outputs,
                group_offsets,
                trust_table=believe_table,
                accept_gaps=accept_gaps,
                group_seq=named_seq,
            )
            try:
                plan.recovered = recovery.run()
            except GapError:
                accept_gaps = True
            except TableFaultError:
                believe_table = False
            except LogError as error:
                plan.refusal = str(error)
                return plan
        plan.rebuilds_table = not believe_table
        if named_seq is None:
            plan.refusal = self._lost_decisions(number, plan.recovered, group_offsets)
        if accept_gaps:
            plan.gaps = list(self._gaps(history, plan.recovered))
        return plan

    def _gaps(self, history: PartitionHistory, recovered: RecoveryResult) -> Iterator[DeletedInputs]:
        for topic, next_offset in zip(self._facts.input_topics, recovered.state.next_offsets, strict=True):
            earliest = history.bounds(topic).earliest
            if earliest > next_offset:
                yield DeletedInputs(topic, next_offset, earliest - 1)

    def _lost_decisions(self, number: int, recovered: RecoveryResult, group_offsets: tuple[int, ...]) -> str | None:
        """Return an error message if the group's offsets are ahead of the decisions, which a bad table can hide.

        Only legacy offsets need this. Current ones carry a checkpoint in their metadata, which recovery checks.
        """
        offsets = zip(self._facts.input_topics, recovered.state.next_offsets, group_offsets, strict=True)
        for topic, decided, committed in offsets:
            if committed > decided:
                return (
                    f"{topic}[{number}]: the group's offset is {committed}, but the decisions end at {decided}: "
                    "decisions were lost. Restore the topics from a backup, or begin with an empty log under another "
                    "topic_prefix"
                )
        return None

    def transactions(self, plan: Plan, history: PartitionHistory, now_ms: int, sink: Sink) -> Iterator[list[int]]:
        """Write the plan to `sink`, yielding the next input offsets wherever the caller must commit.

        The order ensures that a crash leaves the log either usable or rejected as before. The table goes first, and has
        no checkpoint until it is complete. The gaps go last, with their decisions and the table's checkpoint in one
        transaction.
        """
        assert plan.recovered is not None
        state = plan.recovered.state
        rewrite = plan.recovered.rewrite
        before = list(state.next_offsets)
        if plan.rebuilds_table and rewrite is not None:
            for key in self._other_keys(history, rewrite):
                sink.write_table_row(plan.number, key, None)
            sink.write_table_row(plan.number, CHECKPOINT_KEY, None)
            yield before
        if rewrite is not None:
            for transaction in split_table_rewrite(rewrite):
                for key, value in transaction:
                    sink.write_table_row(plan.number, key, value)
                yield before
        if not plan.gaps:
            return
        # Keep the current parameters, because only the offsets change.
        task = PartitionTask(plan.number, self._facts, state.partition.parameters, self._decoders, state)
        for gap in plan.gaps:
            task.skip_deleted_inputs(self._facts.input_topics.index(gap.topic), gap.last + 1, now_ms, sink)
        task.seal(now_ms, sink)
        yield list(task.next_offsets)

    def _other_keys(self, history: PartitionHistory, rewrite: TableRewrite) -> list[bytes]:
        """Return the keys in the existing table that the rebuilt one does not have."""
        topic = self._facts.table_topic
        bounds = history.bounds(topic)
        keys = {record.key or b"" for record in history.read(topic, bounds.earliest, bounds.high_watermark)}
        keys -= {call_id.encode() for call_id in rewrite.records}
        return sorted(keys - {CHECKPOINT_KEY})


SLOT = "repair"
_JOIN_TIMEOUT_S = 30.0
_ASK_EVERY_S = 0.5

Notify = Callable[[str], None]


def numbers_of(facts: TopicFacts, partition: int | None) -> Iterable[int]:
    """Return `[partition]`, or all partitions for None. Raises UsageError if it is out of range."""
    count = facts.partition_count
    if partition is not None and not 0 <= partition < count:
        raise UsageError(f"there is no partition {partition}: they are 0 to {count - 1}")
    if partition is None:
        return range(count)
    return [partition]


class Repairer:
    """Plans and applies repairs on Kafka. Raises UsageError if topics are missing, or ClusterError.

    No processor can write during a repair:

    1. The consumer group must be empty. The repair first waits for dead members to time out.
    2. The repair joins under its own static member id, and must be assigned every partition. Only then does it build
       the plans that it applies, since earlier ones may be stale.
    3. A processor that starts meanwhile waits until the repair leaves. One that lost its partitions while paused cannot
       commit, because its transactions carry an old group generation.
    4. A second repair takes over the transactional id, which fences the first.
    """

    def __init__(self, settings: Settings, bootstrap: str) -> None:
        self._settings = settings
        self._bootstrap = bootstrap
        self._admin = open_admin(settings, bootstrap)
        self._facts: TopicFacts = fetch_topic_metadata(
            self._admin, reader_config(settings, bootstrap), settings.topic_prefix
        )
        self._group = f"{settings.topic_prefix}processor"
        lookup = TopicSchemaLookup(settings, bootstrap, self._admin)
        # Use the lowest rules version, because only a processor may upgrade a partition's rules.
        configured = Parameters(settings.retention_ms, settings.max_body_bytes, rules_version=1)
        self._planner = RepairPlanner(self._facts, configured, event_decoders(lookup), OutputDecoder(lookup))

    def plans(self, partition: int | None = None) -> list[Plan]:
        """Plan the repair of one partition, or all of them, without writing anything."""
        numbers = numbers_of(self._facts, partition)
        committed = self._committed_offsets(numbers)
        return [self._plan(number, committed) for number in numbers]

    def _plan(self, number: int, committed: list[TopicPartition]) -> Plan:
        return self._planner.plan(number, self._history(number), *parse_group_position(self._facts, number, committed))

    def _history(self, number: int) -> KafkaHistory:
        return KafkaHistory(number, self._admin, reader_config(self._settings, self._bootstrap))

    def _committed_offsets(self, numbers: Iterable[int]) -> list[TopicPartition]:
        # Fails with a clear error if an ACL is missing, whereas the consumer would just time out.
        describe_group(self._admin, self._group)
        places = [TopicPartition(topic, number) for number in numbers for topic in self._facts.input_topics]
        # Wait for stable offsets, because the transaction of a dead process may still commit some.
        return fetch_committed_offsets(group_offsets_config(self._settings, self._bootstrap, stable=True), places)

    def repair(self, partition: int | None, notify: Notify) -> list[Plan]:
        """Repair one partition, or all of them, and return the plans.

        Raises LogError, before writing anything, if any of them cannot be repaired. Raises UsageError if a processor is
        running, and FencedError if one joins meanwhile or another repair starts.
        """
        refuse_missing_rights(self._admin, "repair", self._settings.topic_prefix)
        self._wait_until_empty(notify)
        consumer = open_client(Consumer, processor_consumer_config(self._settings, self._bootstrap, SLOT))
        try:
            membership = self._join(consumer)
            plans = self.plans(partition)
            refused = [f"partition {plan.number} {plan.sentences()[0]}" for plan in plans if plan.refusal is not None]
            if refused:
                raise LogError("; ".join(refused))
            if any(plan.needed for plan in plans):
                self._write(membership, plans)
            return plans
        finally:
            close_member(consumer)

    def _wait_until_empty(self, notify: Notify) -> None:
        """Wait up to one session timeout, which is how long a crashed processor remains a member."""
        deadline = time.monotonic() + self._settings.session_timeout_ms / 1000 + _ASK_EVERY_S
        has_notified = False
        while members := describe_group(self._admin, self._group).members:
            named = ", ".join(sorted(map(slot_of, members)))
            if time.monotonic() > deadline:
                raise UsageError(f"the group {self._group} has members ({named}): stop every processor first")
            if not has_notified:
                notify(f"waiting until the group {self._group} has removed {named}")
                has_notified = True
            time.sleep(_ASK_EVERY_S)

    def _join(self, consumer: Consumer) -> Any:
        """Join as the group's only member, without fetching, and return the group metadata.

        The metadata is captured at the first assignment. The consumer may later rejoin alongside a processor, so only
        that generation is known to own every partition.
        """
        seats: list[tuple[int, Any]] = []

        def on_assign(consumer: Consumer, partitions: list[TopicPartition]) -> None:
            seats.append((len(get_owned_partitions(self._facts, partitions)), consumer.consumer_group_metadata()))
            consumer.assign([])

        consumer.subscribe(list(self._facts.input_topics), on_assign=on_assign)
        deadline = time.monotonic() + _JOIN_TIMEOUT_S
        while not seats:
            if time.monotonic() > deadline:
                raise ClusterError(f"the group {self._group} gave no partitions within {_JOIN_TIMEOUT_S:.0f} s")
            consumer.poll(0.1)
        given, membership = seats[0]
        if given != self._facts.partition_count:
            raise FencedError("a processor has joined the group: stop every processor first")
        return membership

    def _write(self, membership: Any, plans: list[Plan]) -> None:
        """Apply the plans in Kafka transactions, which also commit the processor group's offsets."""
        config = processor_producer_config(self._settings, self._bootstrap, SLOT)
        transactions = Transactions(partial(open_client, Producer), config, self._settings.transaction_timeout_ms)
        transactions.start()
        sink = ProducerSink(transactions, self._facts)
        try:
            for plan in plans:
                if not plan.needed:
                    continue
                last = ""
                if plan.recovered is not None:
                    last = str(plan.recovered.state.head)
                steps = self._planner.transactions(plan, self._history(plan.number), wall_clock_ms(), sink)
                for next_offsets in steps:
                    pairs = zip(self._facts.input_topics, next_offsets, strict=True)
                    offsets = [TopicPartition(topic, plan.number, offset, last) for topic, offset in pairs]
                    transactions.commit(offsets, membership)
        except (TransactionAbortedError, FencedError) as error:
            raise FencedError(
                f"the repair was interrupted, because it has lost its place in the group ({error}). Partitions that it "
                "had finished stay repaired. Stop every processor, and run the repair again"
            ) from None
        finally:
            transactions.abort()

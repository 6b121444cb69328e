"""Repairs a log that a start refuses.

| reason why the processor does not start | repair |
|---|---|
| only `epoch-table` is wrong | it is built again from the decisions, and each decision is compared with the fold |
| inputs were deleted before their decision | the gap is accepted. A decision REPAIRED names it for ever |
| anything else | none: missing or changed decisions, another number of partitions, a topic that was created again |

A topic that was created again cannot be accepted. A decision names its input by topic and offset, and the incarnation
of a call is the offset of its ToolCall. In a new topic other records have the old offsets. An audit could not tell them
apart, and a new call could get an old fence token and idempotency key.

A repair changes only the cause of the refusal. All other checks of a start must succeed afterwards.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from confluent_kafka import Consumer, Producer, TopicPartition

from epochfence.engine.kafka.ownership import owned_partitions
from epochfence.engine.kafka.transactions import ProducerSink, TransactionAbortedError, Transactions
from epochfence.engine.process.assignment import group_place, table_transactions
from epochfence.engine.recovery_at_start import GapError, Recovered, Recovery, TableRewrite
from epochfence.engine.task import PartitionTask
from epochfence.errors import ClusterError, FencedError, LogError, TableFaultError, UsageError
from epochfence.log.interface import PartitionHistory, Sink, TopicFacts
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.group_exit import close_member
from epochfence.log.kafka.group_requests import committed_offsets
from epochfence.log.kafka.options import (
    group_offsets_config,
    open_client,
    processor_consumer_config,
    processor_producer_config,
    reader_config,
)
from epochfence.log.kafka.reader import KafkaHistory
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.kafka.topic_facts import topic_facts
from epochfence.operations.consumer_group_lag import describe_group, slot_of
from epochfence.operations.doctor_cluster_health import refuse_missing_rights
from epochfence.protocol.admission import Parameters
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import CHECKPOINT_KEY, EventDecoder, OutputDecoder, event_decoders


class DeletedInputs(NamedTuple):
    """Records of an input, from `first` to `last`, that were deleted before their decision."""

    topic: str
    first: int
    last: int


@dataclass
class Plan:
    """The plan for a partition's repair. It is empty if the processor can start."""

    number: int
    gaps: list[DeletedInputs] = field(default_factory=list)
    rebuilds_table: bool = False
    refusal: str | None = None
    """The reason why a repair is not possible, and what to do."""
    recovered: Recovered | None = None

    @property
    def needed(self) -> bool:
        """Whether a repair is needed."""
        return bool(self.gaps) or self.rebuilds_table

    def sentences(self) -> list[str]:
        """The plan in sentences."""
        if self.refusal is not None:
            return [f"cannot be repaired: {self.refusal}"]
        said = []
        if self.rebuilds_table and self.recovered is not None:
            calls = self.recovered.state.calls
            said.append(f"build epoch-table again from the decisions ({calls} calls), and check each decision")
        for gap in self.gaps:
            said.append(
                f"accept that the records of {gap.topic} from offset {gap.first} to {gap.last} are lost: write a "
                f"decision REPAIRED that names them, and continue at {gap.last + 1}"
            )
        return said or ["nothing to repair"]

    def to_json(self) -> dict[str, Any]:
        """The plan for this partition as JSON data."""
        return {
            "partition": self.number,
            "needed": self.needed,
            "rebuild_table": self.rebuilds_table,
            "gaps": [gap._asdict() for gap in self.gaps],
            "refusal": self.refusal,
        }


class RepairPlanner:
    """Makes the plans for a log's partitions."""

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
        """The plan for a partition. Raises ClusterError if the cluster does not answer.

        `named_seq` as in Recovery.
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
                believe_table=believe_table,
                accept_gaps=accept_gaps,
                named_seq=named_seq,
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

    def _gaps(self, history: PartitionHistory, recovered: Recovered) -> Iterator[DeletedInputs]:
        for topic, next_offset in zip(self._facts.input_topics, recovered.state.next_offsets, strict=True):
            earliest = history.bounds(topic).earliest
            if earliest > next_offset:
                yield DeletedInputs(topic, next_offset, earliest - 1)

    def _lost_decisions(self, number: int, recovered: Recovered, group_offsets: tuple[int, ...]) -> str | None:
        """Check the group's offsets for lost decisions, because a wrong table may not show them.

        Only offsets of an old version need this. Others name the checkpoint before them, and a start checks that.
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

    # ---- the records of a plan ------------------------------------------------------------------------------------

    def transactions(self, plan: Plan, history: PartitionHistory, now_ms: int, sink: Sink) -> Iterator[list[int]]:
        """Write the plan into `sink`. At the end of each transaction this yields the next offsets of the inputs.

        After a crash at any point, a start can read the log or refuses as before. For that, the table comes first,
        without a checkpoint until it is complete. The gap comes last, with its decisions and the table's checkpoint in
        one transaction.
        """
        assert plan.recovered is not None
        state = plan.recovered.state
        rewrite = plan.recovered.rewrite
        before = list(state.next_offsets)
        if plan.rebuilds_table and rewrite is not None:
            for key in self._other_keys(history, rewrite):
                sink.table(plan.number, key, None)
            sink.table(plan.number, CHECKPOINT_KEY, None)
            yield before
        if rewrite is not None:
            for transaction in table_transactions(rewrite):
                for key, value in transaction:
                    sink.table(plan.number, key, value)
                yield before
        if not plan.gaps:
            return
        # Keep the current parameters, because only the offsets change.
        task = PartitionTask(plan.number, self._facts, state.partition.parameters, self._decoders, state)
        for gap in plan.gaps:
            task.pass_over(self._facts.input_topics.index(gap.topic), gap.last + 1, now_ms, sink)
        task.seal(now_ms, sink)
        yield list(task.next_offsets)

    def _other_keys(self, history: PartitionHistory, rewrite: TableRewrite) -> list[bytes]:
        """Keys in the table that the repair does not write."""
        topic = self._facts.table_topic
        bounds = history.bounds(topic)
        keys = {record.key or b"" for record in history.read(topic, bounds.earliest, bounds.high_watermark)}
        keys -= {call_id.encode() for call_id in rewrite.records}
        return sorted(keys - {CHECKPOINT_KEY})


# ---- a repair on a cluster --------------------------------------------------------------------------------------
# No processor can decide during a repair:
#
# 1. If the group has members, the repair refuses. It first waits for killed ones to expire.
# 2. The repair joins the group with a slot of its own, and must get every partition.
# 3. A processor that starts meanwhile waits until the repair has left the group. One that lost its partitions during a
#    pause cannot commit, because its transactions carry the group's generation.
# 4. A second repair takes over the transactional id, which fences the first.
#
# The state from before step 2 may be old, so the plan is made again after it.


SLOT = "repair"
_JOIN_TIMEOUT_S = 30.0
_ASK_EVERY_S = 0.5

Notify = Callable[[str], None]


def numbers_of(facts: TopicFacts, partition: int | None) -> Iterable[int]:
    """The given partition, or all. Raises UsageError if it does not exist."""
    count = facts.partition_count
    if partition is not None and not 0 <= partition < count:
        raise UsageError(f"there is no partition {partition}: they are 0 to {count - 1}")
    if partition is None:
        return range(count)
    return [partition]


class Repairer:
    """Plans and runs repairs on a cluster. Raises UsageError if topics are missing, or ClusterError."""

    def __init__(self, settings: Settings, bootstrap: str) -> None:
        self._settings = settings
        self._bootstrap = bootstrap
        self._admin = open_admin(settings, bootstrap)
        self._facts: TopicFacts = topic_facts(self._admin, reader_config(settings, bootstrap), settings.topic_prefix)
        self._group = f"{settings.topic_prefix}processor"
        lookup = TopicSchemaLookup(settings, bootstrap, self._admin)
        # A repair does not change a partition's rules. Only a processor does.
        configured = Parameters(settings.retention_ms, settings.max_body_bytes, rules_version=1)
        self._planner = RepairPlanner(self._facts, configured, event_decoders(lookup), OutputDecoder(lookup))

    def plans(self, partition: int | None = None) -> list[Plan]:
        """The plans for every partition, or for one. This writes nothing."""
        numbers = numbers_of(self._facts, partition)
        committed = self._committed_offsets(numbers)
        return [self._plan(number, committed) for number in numbers]

    def _plan(self, number: int, committed: list[TopicPartition]) -> Plan:
        return self._planner.plan(number, self._history(number), *group_place(self._facts, number, committed))

    def _history(self, number: int) -> KafkaHistory:
        return KafkaHistory(number, self._admin, reader_config(self._settings, self._bootstrap))

    def _committed_offsets(self, numbers: Iterable[int]) -> list[TopicPartition]:
        describe_group(self._admin, self._group)  # names a missing ACL, where a consumer would only time out
        places = [TopicPartition(topic, number) for number in numbers for topic in self._facts.input_topics]
        # Wait for stable offsets, because the transaction of a dead process may still commit some.
        return committed_offsets(group_offsets_config(self._settings, self._bootstrap, stable=True), places)

    # ---- the repair -----------------------------------------------------------------------------------------------

    def repair(self, partition: int | None, notify: Notify) -> list[Plan]:
        """Repair the partitions and return the plans. If one cannot be repaired, nothing is written.

        Raises UsageError if processors run, FencedError if one joins meanwhile or another repair runs, LogError if one
        of the partitions cannot be repaired.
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
        """Wait for old members. A processor that ended without leaving, for example after a refusal, stays a member
        until its session timeout."""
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
        """Become the only member of the group, without fetching. Returns the membership, with its generation.

        The consumer may later join again by itself, beside a processor. Only this generation had every partition.
        """
        seats: list[tuple[int, Any]] = []

        def on_assign(consumer: Consumer, partitions: list[TopicPartition]) -> None:
            seats.append((len(owned_partitions(self._facts, partitions)), consumer.consumer_group_metadata()))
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
        """Carry out the plans in Kafka transactions, which also move the offsets of the processors' group."""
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

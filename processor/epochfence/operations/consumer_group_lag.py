"""Inspect the processors' consumer group, for `doctor` and other commands: members, assignment and lag.

The group consumes four input topics. One processor must own the same partition number in all four.
"""

from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from typing import Any, NamedTuple

from confluent_kafka import IsolationLevel, KafkaError, TopicPartition
from confluent_kafka.admin import AdminClient, ConsumerGroupDescription, MemberDescription, OffsetSpec

from epochfence.log.kafka.admin_requests import failed_with, list_offsets, wait_for_response
from epochfence.log.kafka.group_requests import describe_group, fetch_committed_offsets
from epochfence.operations.doctor_findings import Diagnosis, DiagnosisKind, Severity

InputPlace = tuple[str, int]
"""(topic, partition)."""

_TRIES = 3
_EARLIEST: OffsetSpec = OffsetSpec.earliest()  # type: ignore[no-untyped-call]
_LATEST: OffsetSpec = OffsetSpec.latest()  # type: ignore[no-untyped-call]


class Offsets(NamedTuple):
    """The offsets of one input partition.

    `committed` is None before the group's first commit. `stable` is the last stable offset.
    """

    earliest: int
    committed: int | None
    stable: int
    high_watermark: int

    @property
    def lag(self) -> int:
        return max(0, self.stable - (self.earliest if self.committed is None else self.committed))

    @property
    def held_back(self) -> int:
        """The number of offsets that an open transaction hides from read_committed consumers."""
        return self.high_watermark - self.stable


def describe_group(admin: AdminClient, group: str) -> ConsumerGroupDescription:
    return _described(group, _ask_about(admin, group))


def has_members(admin: AdminClient, group: str) -> bool:
    """Whether the group exists and has a member. Raises ClusterError."""
    asked = _ask_about(admin, group)
    return not failed_with(asked, KafkaError.GROUP_ID_NOT_FOUND) and bool(_described(group, asked).members)


def _ask_about(admin: AdminClient, group: str) -> "Future[ConsumerGroupDescription]":
    """Retry transport errors, which librdkafka reports if it picks a connection that is being closed as idle."""
    for _ in range(_TRIES):
        asked = describe_group(admin, group)
        if not failed_with(asked, KafkaError._TRANSPORT):
            break
    return asked


def _described(group: str, asked: "Future[ConsumerGroupDescription]") -> ConsumerGroupDescription:
    return wait_for_response(f"describe the group {group}", asked, f"DESCRIBE on the group {group}")


def offsets_of(admin: AdminClient, config: dict[str, Any], places: list[TopicPartition]) -> dict[InputPlace, Offsets]:
    """Fetch each partition's offsets. `config` comes from `group_offsets_config`. Raises ClusterError."""
    committed = {(place.topic, place.partition): place.offset for place in fetch_committed_offsets(config, places)}
    earliest = _ends(admin, places, _EARLIEST, IsolationLevel.READ_UNCOMMITTED)
    stable = _ends(admin, places, _LATEST, IsolationLevel.READ_COMMITTED)
    high_watermarks = _ends(admin, places, _LATEST, IsolationLevel.READ_UNCOMMITTED)
    return {
        place: Offsets(
            earliest[place],
            offset if (offset := committed.get(place, -1)) >= 0 else None,
            min(stable[place], high_watermarks[place]),
            high_watermarks[place],
        )
        for place in earliest
    }


def _ends(
    admin: AdminClient, places: list[TopicPartition], spec: OffsetSpec, level: IsolationLevel
) -> dict[InputPlace, int]:
    asked = dict.fromkeys(places, spec)
    ends = list_offsets("ask for the ends of the inputs", admin, asked, level)
    return {(place.topic, place.partition): offset for place, offset in ends.items()}


def slot_of(member: MemberDescription) -> str:
    """Return the member's slot (its static group instance id), falling back to its client or member id."""
    return str(member.group_instance_id or member.client_id or member.member_id)


def examine_members(
    group: str, description: ConsumerGroupDescription, places: list[TopicPartition]
) -> Iterator[Diagnosis]:
    """Report members that are not processors, and partitions with no owner or several."""
    members = description.members
    if not members:
        sentence = "no processor is running, so events are not decided: start one with `epochfence run`"
        yield Diagnosis(Severity.CRITICAL, DiagnosisKind.NO_PROCESSOR, group, sentence)
        return
    for member in members:
        if not member.group_instance_id:
            sentence = (
                f"{slot_of(member)} at {member.host} is in the processors' group, but is not `epochfence run`: end it, "
                "or give it another group.id"
            )
            yield Diagnosis(Severity.CRITICAL, DiagnosisKind.STRANGER, group, sentence)
    topics = {place.topic for place in places}
    owners: dict[int, set[str]] = {}
    owned: set[InputPlace] = set()
    for member in members:
        for place in member.assignment.topic_partitions:
            if place.topic not in topics:
                continue
            owners.setdefault(place.partition, set()).add(slot_of(member))
            owned.add((place.topic, place.partition))
    if description.state.name != "STABLE":
        sentence = (
            f"the partitions are being divided again ({description.state.name}): run this command again in a moment"
        )
        yield Diagnosis(Severity.WARNING, DiagnosisKind.ASSIGNMENT, group, sentence)
        return
    for number, slots in sorted(owners.items()):
        if len(slots) > 1:
            sentence = (
                f"its four inputs are divided between {', '.join(sorted(slots))}, but one processor must read all "
                "four: one of these is another program in the group, so end it"
            )
            yield Diagnosis(Severity.CRITICAL, DiagnosisKind.ASSIGNMENT, f"partition {number}", sentence)
    for place in places:
        if (place.topic, place.partition) not in owned:
            sentence = "no processor has it, so it is not decided: restart the processors"
            yield Diagnosis(Severity.CRITICAL, DiagnosisKind.ASSIGNMENT, f"{place.topic}[{place.partition}]", sentence)


def examine_deleted(inputs: Mapping[InputPlace, Offsets]) -> Iterator[Diagnosis]:
    """Report input records that were deleted before they were processed."""
    for (topic, number), offsets in sorted(inputs.items()):
        if offsets.committed is not None and offsets.earliest > offsets.committed:
            sentence = (
                f"the records from offset {offsets.committed} to {offsets.earliest - 1} were deleted before their "
                "decision, so the processor does not start: `epochfence repair` shows the way out"
            )
            yield Diagnosis(Severity.CRITICAL, DiagnosisKind.INPUT_DELETED, f"{topic}[{number}]", sentence)


def timeouts_behind(place: InputPlace, inputs: Mapping[InputPlace, Offsets]) -> InputPlace | None:
    """Return the `timeouts` partition that is blocked by an open transaction on `tp`, if any.

    The processor holds timeouts back while a transaction hides results or compensations, which may precede them.
    """
    topic, number = place
    for name in ("results", "compensations"):
        timeouts = (topic.removesuffix(name) + "timeouts", number)
        if topic.endswith(name) and timeouts in inputs and inputs[place].held_back and inputs[timeouts].lag:
            return timeouts
    return None


def examine_lag(
    before: Mapping[InputPlace, Offsets],
    after: Mapping[InputPlace, Offsets],
    apart_s: float,
    has_record: Callable[[str, int, int, int], bool],
) -> Iterator[Diagnosis]:
    """Report partitions that have a backlog but made no progress between two samples.

    Lag alone is no proof, because transaction markers and aborted records also occupy offsets. So `has_record(topic,
    partition, start, end)` must confirm a committed record. Timeouts blocked by an open transaction are reported
    separately.
    """
    held = {timeouts_behind(place, after) for place in after}
    for number in sorted({number for _, number in after}):
        mine = {topic: offsets for (topic, n), offsets in after.items() if n == number}
        moved = any(before[topic, number].committed != offsets.committed for topic, offsets in mine.items())
        behind = [
            (topic, offsets)
            for topic, offsets in sorted(mine.items())
            if offsets.lag and (topic, number) not in held and _is_there(topic, number, offsets, has_record)
        ]
        if behind and not moved:
            waiting = ", ".join(f"{topic} from offset {offsets.stable - offsets.lag}" for topic, offsets in behind)
            sentence = (
                f"no event was decided for {apart_s:.0f} s although records wait ({waiting}): the processor's /ready "
                "and log show whether it is starting, halted, or waits for a schema or a quota"
            )
            yield Diagnosis(Severity.CRITICAL, DiagnosisKind.STANDSTILL, f"partition {number}", sentence)


def _is_there(topic: str, number: int, offsets: Offsets, has_record: Callable[[str, int, int, int], bool]) -> bool:
    start = max(offsets.earliest, offsets.stable - offsets.lag)
    return has_record(topic, number, start, offsets.stable)

"""What the active publisher of `outcomes` tells the other replicas, in the offsets of their consumer group.

An offset promises that every change before it is in the topic. Its metadata qualifies that promise:

    SOURCE_ID TARGET_ID SCHEMA_ID ANSWERS   TOPIC_ID WHOLE_SINCE_MS   PARTITION_COUNT

The first four words are the state file's *purpose*. TOPIC_ID is the topic's real id, also in a log without topic ids.
Calls from before WHOLE_SINCE_MS may be left out (missing_history.py). In its place, `mixed` says that the records of
another publisher are being replaced. Release 0.8.0 wrote neither of these two words.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from epochfence.log.kafka.topic_metadata import NO_TOPIC_ID
from epochfence.operations.publishing.election import Progress

_MIXED = "mixed"


class OutcomeProgress(NamedTuple):
    offsets: Mapping[int, int]
    purpose: str
    topic_id: str
    whole_since_ms: int | None  # None: mixed
    partition_count: int
    has_short_form: bool = False  # 0.8 wrote it and could lose records, so no replica may rely on its offsets

    def to_group_offsets(self) -> dict[int, Progress]:
        since = _MIXED if self.whole_since_ms is None else self.whole_since_ms
        metadata = f"{self.purpose} {self.topic_id} {since} {self.partition_count}"
        return {number: Progress(offset, metadata) for number, offset in self.offsets.items()}

    def has_passed(self, offsets: Mapping[int, int]) -> bool:
        return all(self.offsets[number] >= offset for number, offset in offsets.items())


def parse_progress(
    committed: Mapping[int, Progress], partitions: Collection[int], topic_ids: str, topic_id: str
) -> OutcomeProgress | None:
    """Return None unless a publisher has reported on the topics with these ids."""
    reports = {entry.metadata for entry in committed.values()}
    words = next(iter(reports), "").split(" ")
    has_short_form = len(words) == 5
    if has_short_form:
        words[4:4] = topic_id, "0"
    if len(words) != 7 or " ".join(words[:2]) != topic_ids or not words[6].isdecimal():
        return None
    is_whole_report = len(reports) == 1 and committed.keys() == set(partitions)
    is_valid = is_whole_report and words[4] in (topic_id, NO_TOPIC_ID) and words[5].isdecimal()
    return OutcomeProgress(
        offsets={number: committed[number].offset if is_valid else 0 for number in partitions},
        purpose=" ".join(words[:4]),
        topic_id=words[4],
        whole_since_ms=int(words[5]) if is_valid else None,
        partition_count=int(words[6]),
        has_short_form=has_short_form,
    )

"""What a state file cannot know, because the log was archived before the file first read it.

`archive` cuts each partition at its own time, and a call and its undo usually lie in different partitions:

    partition 0    order 7 succeeds ........................    read
    partition 1    ....... undo/7 ends ....... cut | .......    archived up to the cut

What is left says that order 7 is done. So a success is known only if it came after the cut of its undo's partition.
"""

from collections.abc import Mapping
from typing import NamedTuple

from epochfence.audit.summaries import MAX_CLOCK_SKEW_MS
from epochfence.protocol.decisions import Checkpoint
from epochfence.wire.call_names import to_undo_id
from epochfence.wire.routing import partition_for_key


class MissingStart(NamedTuple):
    """The decisions at the start of a partition that a file has never read."""

    noticed_at_ms: int  # by the publisher's clock
    last_seq: int | None = None  # None until a decision has been read
    until_ms: int | None = None  # no event among them is newer. None until a checkpoint has been read

    def narrow(self, seq: int, checkpoint: Checkpoint | None) -> "MissingStart":
        """Learn from the decision `seq`, and from a checkpoint that it has or, as the archiver's mark, names."""
        last_seq = seq - 1 if self.last_seq is None else self.last_seq
        until_ms = self.until_ms
        if checkpoint is not None and checkpoint.seq >= last_seq:
            until_ms = checkpoint.stream_time_ms if until_ms is None else min(until_ms, checkpoint.stream_time_ms)
        return MissingStart(self.noticed_at_ms, last_seq, until_ms)


class MissingHistory(NamedTuple):
    starts: Mapping[int, MissingStart]  # by partition. Empty if the file has read the whole log
    partition_count: int
    log_retention_ms: int | None

    @property
    def whole_since_ms(self) -> int:
        """The file has read every decision from this time on."""
        return max((start.noticed_at_ms for start in self.starts.values()), default=0)

    def may_hide_undo(self, call_id: str, succeeded_at_ms: int) -> bool:
        start = self.starts.get(partition_for_key(to_undo_id(call_id).encode(), self.partition_count))
        if start is None or succeeded_at_ms >= start.noticed_at_ms:
            return False
        # Two brokers have stamped the two times. With more skew than the retention, the log would reject every call.
        skew_ms = min(MAX_CLOCK_SKEW_MS, self.log_retention_ms or MAX_CLOCK_SKEW_MS)
        return start.until_ms is None or succeeded_at_ms <= start.until_ms + skew_ms

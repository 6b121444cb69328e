"""How several publishers share `outcomes`. Shard 1/4 has the calls of the log's partitions 1, 5, 9 and so on.

A publisher without options is the only shard, 0/1. Each shard has its own state file, election and transactional id.
"""

import re
from dataclasses import dataclass

from epochfence.errors import UsageError
from epochfence.log.topics import OUTCOMES
from epochfence.wire.call_names import LONG_UNDO_PREFIX, UNDO_PREFIX
from epochfence.wire.routing import partition_for_key


@dataclass(frozen=True)
class Shard:
    index: int = 0
    count: int = 1

    @classmethod
    def parse(cls, text: str) -> "Shard":
        """The index counts modulo the number of shards, so that the pods 4 to 7 can stand by for the pods 0 to 3."""
        found = re.fullmatch(r"([0-9]{1,9})/([1-9][0-9]{0,8})", text)
        if found is None:
            raise UsageError(f"--shard takes I/N, such as 0/4 for the first of four shards, not {text[:40]!r}")
        index, count = map(int, found.groups())
        return cls(index % count, count)

    def __str__(self) -> str:
        return f"{self.index}/{self.count}"

    @property
    def name(self) -> str:
        """The end of its consumer group and its transactional id."""
        return OUTCOMES if self.count == 1 else f"{OUTCOMES}.{self.index}-of-{self.count}"

    def list_partitions(self, partition_count: int) -> range:
        return range(self.index, partition_count, self.count)

    def list_overlapping(self, count: int, partition_count: int) -> list["Shard"]:
        """Return those of `count` shards that have some of this one's partitions."""
        indexes = {partition % count for partition in self.list_partitions(partition_count)}
        return [Shard(index, count) for index in sorted(indexes)]

    def needs(self, call_id: str, partition_count: int) -> bool:
        """Whether this is one of its calls, or may be the undo of one."""
        return self.count == 1 or self.index in find_shard_indexes(call_id, self.count, partition_count)


ONLY_SHARD = Shard()


def find_shard_indexes(call_id: str, count: int, partition_count: int) -> range:
    """Return the shards that need a call's decisions. The hashed id of an undo hides its target, so all need it."""
    if call_id.startswith(LONG_UNDO_PREFIX):
        return range(count)
    index = partition_for_key(call_id.removeprefix(UNDO_PREFIX).encode(), partition_count) % count
    return range(index, index + 1)

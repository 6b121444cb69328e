"""Decide which of several archivers may delete from a Kafka log. They may share no file system, and so no lock.

Before it deletes, a run *claims* its segment: it writes the segment's end offsets to `schemas`, with the next
generation number, and reads the topic back. The first claim of the highest generation counts.

1. Two runs start at generation 4, and write a segment each, in different directories.
2. Both claim generation 5. The second finds the other's claim before its own, and deletes nothing.
3. The first may freeze now, and delete much later. So every later run needs a directory that reaches those offsets.

Each claim has a key of its own, or compaction would keep the last one instead of the first.
"""

import re
import uuid
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from epochfence.log.interface import TopicLayout

_VALUE_PATTERN = re.compile(r"[0-9]+( [0-9]+)+")


class Claim(NamedTuple):
    key: str
    generation: int
    end_offsets: Mapping[int, int]  # of `decisions`, by partition

    def encode(self) -> bytes:
        offsets = (offset for _, offset in sorted(self.end_offsets.items()))
        return " ".join(map(str, (self.generation, *offsets))).encode()


NO_CLAIM = Claim(key="", generation=0, end_offsets={})


def _get_key_prefix(layout: TopicLayout) -> str:
    """The key includes the topic id, because an import copies `schemas` to another log."""
    return f"archive claim of {layout.decisions_topic_id} "


def build_next_claim(layout: TopicLayout, previous: Claim, end_offsets: Mapping[int, int]) -> Claim:
    return Claim(_get_key_prefix(layout) + uuid.uuid4().hex, previous.generation + 1, end_offsets)


def parse_claims(layout: TopicLayout, schemas: Mapping[str, str]) -> list[Claim]:
    """Return this log's claims among the records of `schemas`, in their order."""
    claims = []
    for key, value in schemas.items():
        if key.startswith(_get_key_prefix(layout)) and _VALUE_PATTERN.fullmatch(value):
            generation, *offsets = map(int, value.split())
            claims.append(Claim(key, generation, dict(enumerate(offsets))))
    return claims


def find_winner(claims: Iterable[Claim]) -> Claim:
    return max(claims, key=lambda claim: claim.generation, default=NO_CLAIM)  # `max` returns the first of equals

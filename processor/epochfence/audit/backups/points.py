"""A backup's points and bases, and their names. They are stored as JSON in gzip, which has a checksum.

One that no run can have written counts as damaged, even if its checksum is right.
"""

import gzip
import json
import os
import re
import zlib
from collections.abc import Iterator
from hashlib import sha256
from io import BytesIO
from typing import Annotated, Literal, Self, TypeVar

from pydantic import BaseModel, ConfigDict, Field, model_validator

from epochfence.audit.backups.buckets import MAX_OBJECT_BYTES
from epochfence.audit.backups.stores import Store
from epochfence.audit.export_manifest import ManifestHead, StatedCheckpoint
from epochfence.errors import LogError, UsageError
from epochfence.log.topics import CALL_TOPICS, DECISIONS, INPUT_TOPICS, SCHEMAS

FORMAT_VERSION = 2
POINTS, BASES, DATA, SNAPSHOTS = DIRECTORIES = "points", "bases", "data", "snapshots"
COPIED_TOPICS = (DECISIONS, *INPUT_TOPICS)
"""The topics of which each point has only the new records."""
_POINT_LEVELS = 4
"""Points lie in a tree with 100 entries in a directory, so that four short listings find the newest."""
_NUMBER = re.compile(r"[0-9]{2}|[1-9][0-9]{2,9}")
_OBJECT_NAME = r"^[a-z]+/([0-9]{8,16})-[0-9a-f]{16}\.[a-z0-9.]+$"
_MAX_TIME_MS = 253_402_300_799_999  # the end of the year 9999

_Count = Annotated[int, Field(ge=0, lt=1 << 62)]


class DamagedObjectError(LogError):
    """The points from `point_number` on need an object that is missing or damaged."""

    def __init__(self, store: Store, name: str, point_number: int, state: str = "is damaged") -> None:
        super().__init__(f"{store.location}/{name} {state}")
        self.name = name
        self.point_number = point_number


class NewerFormatError(DamagedObjectError):
    """A reader can go back to an earlier point, but a run must not replace this object."""

    def __init__(self, store: Store, name: str, point_number: int) -> None:
        super().__init__(store, name, point_number, "needs a newer epochfence")


class _Part(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid")


class Piece(_Part):
    """The Avro blocks within an object that hold a range of one topic-partition. `topic` has no prefix."""

    topic: str = Field(pattern=f"^({'|'.join((*CALL_TOPICS, SCHEMAS))})$")
    partition: _Count
    first_offset: _Count
    next_offset: _Count
    records: _Count
    position: _Count
    size_bytes: _Count


class StoredObject(_Part):
    name: str = Field(pattern=_OBJECT_NAME)
    size_bytes: _Count
    sha256: str
    pieces: list[Piece] = Field(min_length=1)
    registry_schemas: dict[Annotated[str, Field(pattern="^[0-9]{1,10}$")], str]
    """As in an export's manifest."""

    @model_validator(mode="after")
    def _check_pieces(self) -> Self:
        end = self.pieces[0].position
        for piece in self.pieces:
            if piece.position != end or piece.records > piece.next_offset - piece.first_offset:
                raise ValueError("the pieces do not fit")
            end += piece.size_bytes
        if end != self.size_bytes:
            raise ValueError("the pieces do not fill the object")
        return self

    def matches(self, data: bytes | None) -> bool:
        return data is not None and len(data) == self.size_bytes and sha256(data).hexdigest() == self.sha256

    def build_error(self, store: Store, *, is_missing: bool) -> DamagedObjectError:
        state = "is missing" if is_missing else "is damaged"
        return DamagedObjectError(store, self.name, parse_point_number(self.name) or 0, state)


class CopiedRange(_Part):
    """The offsets that the backup has of a topic-partition, and the last record, by which it recognizes its log."""

    first_offset: _Count = 0
    next_offset: _Count = 0
    last_offset: _Count | None = None
    last_sha256: str = ""


class CopiedPartition(_Part):
    ranges: dict[str, CopiedRange]
    head: ManifestHead | None
    """None before the first decision."""


class Base(_Part):
    """Where the history begins. A restore needs `objects`, and those of the points from `first_point` on."""

    format_version: int = FORMAT_VERSION
    first_point: _Count = 1
    skipped_points: list[tuple[_Count, _Count]] = []
    """Ascending half-open ranges of points that were found damaged. `objects` has their records."""
    objects: list[StoredObject] = []
    cuts: dict[int, StatedCheckpoint] = {}
    """The checkpoint after which a pruned partition begins."""
    tables: list[StoredObject] = []
    """A copy of `epoch-table`, if a replay of the backup may not be able to build it."""
    table_seqs: dict[int, int] = {}

    def get_needed_points(self, end: int) -> list[range]:
        """Return the numbers below `end` whose objects a restore needs."""
        needed, start = [], self.first_point
        for skipped_start, skipped_end in self.skipped_points:
            needed.append(range(start, min(skipped_start, end)))
            start = max(start, skipped_end)
        return [*needed, range(start, end)]


class Point(_Part):
    format: Literal["epochfence-backup"] = "epochfence-backup"
    format_version: int = FORMAT_VERSION
    program_version: str
    rules_version: int = Field(ge=1)
    number: int
    time_ms: int = Field(ge=0, le=_MAX_TIME_MS)
    """By the clock of the backup's host. The point has every decision that a client could read before then."""
    prefix: str = Field(pattern=r"^[A-Za-z0-9._-]{0,200}$")
    topic_ids: dict[str, str]
    partitions: list[CopiedPartition] = Field(min_length=1)
    base: str = Field(pattern=_OBJECT_NAME)
    schemas: StoredObject
    objects: list[StoredObject]

    @model_validator(mode="after")
    def _check_ranges(self) -> Self:
        topic_sets = [set(self.topic_ids), *(set(partition.ranges) for partition in self.partitions)]
        if any(topics != set(COPIED_TOPICS) for topics in topic_sets):
            raise ValueError("the topics are not those of a log")
        if [(piece.topic, piece.partition) for piece in self.schemas.pieces] != [(SCHEMAS, 0)]:
            raise ValueError("the schemas are missing")
        ends = {key: copied.next_offset for key, copied in self.ranges.items()}
        for piece in reversed([piece for stored in self.objects for piece in stored.pieces]):
            if ends.get((piece.topic, piece.partition)) != piece.next_offset:
                raise ValueError("the pieces do not lead to the ends of the ranges")
            ends[piece.topic, piece.partition] = piece.first_offset
        return self

    @property
    def ranges(self) -> dict[tuple[str, int], CopiedRange]:
        return index_ranges(self.partitions)


_Description = TypeVar("_Description", Point, Base)


def index_ranges(partitions: list[CopiedPartition]) -> dict[tuple[str, int], CopiedRange]:
    """Return the ranges by topic and partition."""
    numbered = enumerate(partitions)
    return {(topic, number): copied for number, partition in numbered for topic, copied in partition.ranges.items()}


def format_point_name(number: int) -> str:
    digits = f"{number:08}"
    return f"{POINTS}/{digits[:-6]}/{digits[-6:-4]}/{digits[-4:-2]}/{digits[-2:]}.json.gz"


def create_object_name(directory: str, point_number: int, suffix: str) -> str:
    """Return a name that no other run uses, not even one that writes the same point."""
    return f"{directory}/{point_number:08}-{os.urandom(8).hex()}{suffix}"


def parse_point_number(object_name: str) -> int | None:
    """Return the point whose run has written an object, or None for a foreign name."""
    match = re.match(_OBJECT_NAME, object_name)
    return None if match is None else int(match[1])


def iter_point_numbers(store: Store, *, newest_first: bool = True, parts: tuple[str, ...] = ()) -> Iterator[int]:
    """Yield the numbers of the stored points, listing each directory only when it is reached."""
    names = store.list_names("/".join((POINTS, *parts)))
    is_last_level = len(parts) == _POINT_LEVELS - 1
    if is_last_level:
        names = [name.removesuffix(".json.gz") for name in names if name.endswith(".json.gz")]
    for name in sorted(filter(_NUMBER.fullmatch, names), key=int, reverse=newest_first):
        if is_last_level:
            yield int("".join((*parts, name)))
        else:
            yield from iter_point_numbers(store, newest_first=newest_first, parts=(*parts, name))


def encode_description(description: Point | Base) -> bytes:
    text = description.model_dump_json().encode()
    if len(text) > MAX_OBJECT_BYTES:
        raise UsageError("one point cannot describe so much: run `epochfence archive` first, and back up with --prune")
    return gzip.compress(text, mtime=0)


def read_point(store: Store, number: int) -> Point:
    """Raises DamagedObjectError."""
    name = format_point_name(number)
    point = _read_description(store, name, number, Point)
    if point.number != number:
        raise DamagedObjectError(store, name, number)
    return point


def read_base(store: Store, point: Point) -> Base:
    return _read_description(store, point.base, parse_point_number(point.base) or 0, Base)


def _read_description(store: Store, name: str, point_number: int, model: type[_Description]) -> _Description:
    data = store.read(name)
    if data is None:
        raise DamagedObjectError(store, name, point_number, "is missing")
    try:
        document = json.loads(gzip.GzipFile(fileobj=BytesIO(data)).read(MAX_OBJECT_BYTES + 1))
        if document["format_version"] > FORMAT_VERSION:
            raise NewerFormatError(store, name, point_number)
        return model.model_validate(document)
    except (OSError, EOFError, zlib.error, ValueError, KeyError, TypeError, RecursionError):
        raise DamagedObjectError(store, name, point_number) from None

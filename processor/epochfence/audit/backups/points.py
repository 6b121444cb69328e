"""A backup's points and bases, and their names. They are stored as JSON in gzip, which has a checksum."""

import gzip
import json
import os
import re
import zlib
from collections.abc import Iterator
from hashlib import sha256
from typing import Literal, TypeVar

from pydantic import BaseModel, ConfigDict

from epochfence.audit.backups.stores import Store
from epochfence.audit.export_manifest import ManifestHead, StatedCheckpoint
from epochfence.errors import LogError, UsageError
from epochfence.log.topics import DECISIONS, INPUT_TOPICS

FORMAT_VERSION = 1
POINTS, BASES, DATA, SNAPSHOTS = DIRECTORIES = "points", "bases", "data", "snapshots"
COPIED_TOPICS = (DECISIONS, *INPUT_TOPICS)
"""The topics of which each point has only the new records."""
_POINT_LEVELS = 4
"""Points lie in a tree with 100 entries in a directory, so that four short listings find the newest."""
_NUMBER = re.compile(r"[0-9]+")


class DamagedObjectError(LogError):
    """The points from `point_number` on need an object that is missing or damaged."""

    def __init__(self, store: Store, name: str, point_number: int, *, is_missing: bool) -> None:
        super().__init__(f"{store.location}/{name} is {'missing' if is_missing else 'damaged'}")
        self.point_number = point_number


class _Part(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid")


class Piece(_Part):
    """The Avro blocks within an object that hold a range of one topic-partition. `topic` has no prefix."""

    topic: str
    partition: int
    first_offset: int
    next_offset: int
    records: int
    position: int
    size_bytes: int


class StoredObject(_Part):
    name: str
    size_bytes: int
    sha256: str
    pieces: list[Piece]
    registry_schemas: dict[str, str]
    """As in an export's manifest."""

    def matches(self, data: bytes | None) -> bool:
        return data is not None and sha256(data).hexdigest() == self.sha256


class CopiedRange(_Part):
    """The offsets that the backup has of a topic-partition, and the last record, by which it recognizes its log."""

    first_offset: int = 0
    next_offset: int = 0
    last_offset: int | None = None
    last_sha256: str = ""


class CopiedPartition(_Part):
    ranges: dict[str, CopiedRange]
    head: ManifestHead | None
    """None before the first decision."""


class Base(_Part):
    """Where the history begins. A restore needs `objects`, and those of the points from `first_point` on."""

    format_version: int = FORMAT_VERSION
    first_point: int = 1
    objects: list[StoredObject] = []
    cuts: dict[int, StatedCheckpoint] = {}
    """The checkpoint after which a pruned partition begins."""
    tables: list[StoredObject] = []
    """A copy of `epoch-table`, if a replay of the backup may not be able to build it."""
    table_seqs: dict[int, int] = {}


class Point(_Part):
    format: Literal["epochfence-backup"] = "epochfence-backup"
    format_version: int = FORMAT_VERSION
    program_version: str
    rules_version: int
    number: int
    time_ms: int
    """By the clock of the backup's host. The point has every decision that a client could read before then."""
    prefix: str
    topic_ids: dict[str, str]
    partitions: list[CopiedPartition]
    base: str
    schemas: StoredObject
    objects: list[StoredObject]


_Description = TypeVar("_Description", Point, Base)


def format_point_name(number: int) -> str:
    digits = f"{number:08}"
    return f"{POINTS}/{digits[:-6]}/{digits[-6:-4]}/{digits[-4:-2]}/{digits[-2:]}.json.gz"


def create_object_name(directory: str, point_number: int, suffix: str) -> str:
    """Return a name that no other run uses, not even one that writes the same point."""
    return f"{directory}/{point_number:08}-{os.urandom(8).hex()}{suffix}"


def parse_point_number(object_name: str) -> int | None:
    """Return the point whose run has written an object, or None for a foreign name."""
    match = re.match(r"[a-z]+/([0-9]{8,})-[0-9a-f]{16}\.", object_name)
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
    return gzip.compress(description.model_dump_json().encode(), mtime=0)


def read_point(store: Store, number: int) -> Point:
    """Raises DamagedObjectError, or UsageError if a newer version wrote it."""
    name = format_point_name(number)
    point = _read_description(store, name, number, Point)
    if point.number != number:
        raise DamagedObjectError(store, name, number, is_missing=False)
    return point


def read_base(store: Store, point: Point) -> Base:
    return _read_description(store, point.base, parse_point_number(point.base) or 0, Base)


def _read_description(store: Store, name: str, point_number: int, model: type[_Description]) -> _Description:
    data = store.read(name)
    try:
        document = json.loads(gzip.decompress(data or b""))
        if document["format_version"] > FORMAT_VERSION:
            raise UsageError(f"{store.location}/{name} has a newer format: use a newer epochfence")
        return model.model_validate(document)
    except (OSError, EOFError, zlib.error, ValueError, KeyError, TypeError):
        raise DamagedObjectError(store, name, point_number, is_missing=data is None) from None

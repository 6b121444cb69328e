"""Track where the decision publisher resumes after a restart.

The published topic is authoritative. Each record has a header with its decision's source offset and `seq` (sequence
number in the partition), and is written without gaps, so the publisher resumes after the last record.

A small state file adds what the topic cannot show: internal (ledger) decisions skipped since that record, and the
position of a partition whose records have all expired. A lost or stale file can cause duplicates, but never a gap.
"""

from pathlib import Path
from typing import Any, NamedTuple

from confluent_kafka import Message
from pydantic import TypeAdapter, ValidationError

from epochfence.errors import StoreError, UsageError
from epochfence.logger import Logger
from epochfence.operations.publishing.state_files import warn_state_reset
from epochfence.system.files import replace_file
from epochfence.system.locks import try_lock

log = Logger()

POSITION_HEADER = "epochfence.position"


class TopicIds(NamedTuple):
    """The Kafka topic ids of `decisions` and the published topic. Positions are only valid for one such pair."""

    source: str
    target: str


class PublishPosition(NamedTuple):
    """A partition's newest published or skipped decision. It is known to be committed, so reading can start there."""

    seq: int
    offset: int
    published_seq: int  # of the newest published decision, or 0


def parse_position_header(message: Message) -> tuple[TopicIds, PublishPosition] | None:
    """Parse a record's position header. Return None if another producer wrote the record."""
    headers: dict[str, Any] = dict(message.headers() or ())
    try:
        source, target, seq, offset = (headers.get(POSITION_HEADER) or b"").decode().split(" ")
        return TopicIds(source, target), PublishPosition(int(seq), int(offset), published_seq=int(seq))
    except ValueError:
        return None


def format_group_position(ids: TopicIds, position: PublishPosition | None) -> str:
    """Return the metadata with which the active publisher keeps the state files of the standbys current."""
    return " ".join(map(str, (*ids, *(position or ()))))


def parse_group_position(ids: TopicIds, metadata: str) -> PublishPosition | None:
    words = metadata.split(" ")
    is_valid = tuple(words[:2]) == ids and len(words) == 5 and all(word.isdecimal() for word in words[2:])
    return PublishPosition(*map(int, words[2:])) if is_valid else None


def choose_position(
    topic_position: PublishPosition | None, file_position: PublishPosition | None, *, was_written: bool
) -> PublishPosition | None:
    """Return the position to resume after, or None to start from the beginning of the log.

    `was_written` says whether the published partition has ever held a record. The file is ignored if it refers to a
    record that the topic has lost from its tail, which a power failure on a single broker can cause.
    """
    if file_position is None:
        return topic_position
    if topic_position is None:
        return file_position if was_written or file_position.published_seq == 0 else None
    if file_position.published_seq > topic_position.seq:
        return topic_position
    return max(topic_position, file_position)


_FILE_FORMAT = TypeAdapter(tuple[TopicIds, dict[int, PublishPosition], str])  # the str is the topic prefix


class PositionFile:
    """The state file, locked to one process. Raises UsageError if it is in use or cannot be created."""

    def __init__(self, path: Path, prefix: str = "") -> None:
        self.path = path
        self._prefix = prefix
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._lock = Path(f"{path}.lock").open("a")  # noqa: SIM115 - `close` closes it
        except OSError as error:
            raise UsageError(f"cannot open {path}: {error}. Name another file with --state") from None
        if not try_lock(self._lock):
            self._lock.close()
            raise UsageError(
                f"another `epochfence publish` uses {path}: stop it first, or use a separate --state for a different "
                "log"
            )

    def close(self) -> None:
        self._lock.close()

    def load(self, ids: TopicIds) -> dict[int, PublishPosition]:
        """Return the positions by partition, or {} if the file is missing, corrupt or for other topics."""
        try:
            stored_ids, positions, prefix = _FILE_FORMAT.validate_json(self.path.read_bytes())
        except FileNotFoundError:
            return {}
        except (OSError, ValidationError):
            log.warning("the state file cannot be read, and is ignored", state=str(self.path))
            return {}
        if (prefix, stored_ids.source) != (self._prefix, ids.source):
            warn_state_reset(self.path)
            return {}
        return positions if stored_ids == ids else {}

    def save(self, ids: TopicIds, positions: dict[int, PublishPosition]) -> None:
        try:
            replace_file(self.path, _FILE_FORMAT.dump_json((ids, positions, self._prefix)).decode(), private=True)
        except OSError as error:
            raise StoreError(f"cannot write {self.path}: {error}. Name another file with --state") from None

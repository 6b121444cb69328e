"""Says where the publisher of decisions continues.

The published topic is the authority. A header of each record names the decision's place, and a partition has no gaps,
so a start continues after its last record. A small file adds what the topic cannot show: the ledger traffic that was
skipped since, and the position of a partition whose records have all expired. So a lost or stale file can cause
repeats, but no gap.
"""

from pathlib import Path
from typing import Any, NamedTuple

from confluent_kafka import Message
from pydantic import TypeAdapter, ValidationError

from epochfence.errors import StoreError, UsageError
from epochfence.logger import Log
from epochfence.operations.publishing.state_files import warn_of_other_log
from epochfence.system.files import replace_file
from epochfence.system.locks import try_lock

log = Log()

POSITION_HEADER = "epochfence.position"


class TopicIds(NamedTuple):
    """Kafka's ids of `decisions` and of the published topic. A position is valid only for one such pair."""

    source: str
    target: str


class Position(NamedTuple):
    """The newest decision of a partition that is published or skipped. It counts, so a reader can begin at it."""

    seq: int
    offset: int
    published_seq: int
    """The seq of the newest published decision. 0 if there is none."""


def position_header(ids: TopicIds, seq: int, offset: int) -> list[tuple[str, Any]]:
    """The headers of the record for the decision with this seq and offset."""
    return [(POSITION_HEADER, f"{ids.source} {ids.target} {seq} {offset}")]


def parse_position_header(message: Message) -> tuple[TopicIds, Position] | None:
    """What the header of a published record says. None for a record of another writer."""
    headers: dict[str, Any] = dict(message.headers() or ())
    try:
        source, target, seq, offset = (headers.get(POSITION_HEADER) or b"").decode().split(" ")
        return TopicIds(source, target), Position(int(seq), int(offset), int(seq))
    except ValueError:
        return None


def choose_position(in_topic: Position | None, in_file: Position | None, *, was_written: bool) -> Position | None:
    """The position after which a partition continues, or None for the beginning of the log.

    `was_written` says whether the published partition has ever had a record. The file does not count if it names a
    record that the topic has lost from its end, as a single broker can in a power failure.
    """
    if in_file is None:
        return in_topic
    if in_topic is None:
        return in_file if was_written or in_file.published_seq == 0 else None
    if in_file.published_seq > in_topic.seq:
        return in_topic
    return max(in_topic, in_file)


_CONTENT = TypeAdapter(tuple[TopicIds, dict[int, Position], str])
"""The last item is the topic prefix."""


class PositionFile:
    """The file of positions, which one process has at a time. Raises UsageError if it is in use or cannot be made."""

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
            raise UsageError(f"another `epochfence publish` uses {path}: one is enough")

    def close(self) -> None:
        """Let another process have the file."""
        self._lock.close()

    def load(self, ids: TopicIds) -> dict[int, Position]:
        """The position of each partition. There are none if the file is missing, damaged, or for other topics."""
        try:
            stored_ids, positions, prefix = _CONTENT.validate_json(self.path.read_bytes())
        except FileNotFoundError:
            return {}
        except (OSError, ValidationError):
            log.warning("the state file cannot be read, and is ignored", state=str(self.path))
            return {}
        if (prefix, stored_ids.source) != (self._prefix, ids.source):
            warn_of_other_log(self.path)
            return {}
        return positions if stored_ids == ids else {}

    def save(self, ids: TopicIds, positions: dict[int, Position]) -> None:
        """Replace the content. Raises StoreError."""
        try:
            replace_file(self.path, _CONTENT.dump_json((ids, positions, self._prefix)).decode(), private=True)
        except OSError as error:
            raise StoreError(f"cannot write {self.path}: {error}. Name another file with --state") from None

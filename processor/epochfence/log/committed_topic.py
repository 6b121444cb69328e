"""Reads the committed records of `decisions` or `epoch-table`, on a cluster or in a file."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from epochfence.log.file.committed_log import FileCommittedLog
from epochfence.log.file.paths import is_file, path_of
from epochfence.log.interface import CommittedRecord, Span
from epochfence.log.kafka.committed_log import CommittedLog
from epochfence.settings import Settings
from epochfence.wire.codec import SchemaLookup


class CommittedTopic(AbstractContextManager["CommittedTopic"], Protocol):
    """A topic of the processor. As a context manager it closes at the end."""

    @property
    def topic(self) -> str:
        """The full name of the topic."""

    @property
    def partition_count(self) -> int:
        """The pinned number of partitions, with which keys are hashed."""

    @property
    def present_count(self) -> int:
        """The number of partitions that the topic has. An earlier release may have written to added ones."""

    @property
    def lookup(self) -> SchemaLookup:
        """The source of other writers' schemas."""

    def all_of(self, partitions: Sequence[int]) -> dict[int, Span]:
        """Everything that these partitions hold now."""

    def from_now(self, partitions: Sequence[int]) -> dict[int, Span]:
        """The spans that select only the records that are committed from now on."""

    def read(self, spans: Mapping[int, Span], *, follow: bool = False) -> Iterator[CommittedRecord]:
        """The committed records of the spans, merged by the broker's timestamps. With `follow` it continues after the
        spans until it must stop."""


def open_topic(
    settings: Settings,
    address: str,
    name: str,
    *,
    stop: Callable[[], bool] = lambda: False,
    notify: Callable[[str], None] = lambda line: None,
) -> CommittedTopic:
    """Open a topic by its name without the prefix. `epochfence.log.choice.find_log` gives the address.

    While it reads, it calls `stop` at least every 100 ms; True ends the reading. It calls `notify` with a line for a
    user if it has to wait. Raises UsageError if the topic is missing, ClusterError if no broker answers.
    """
    if is_file(address):
        return FileCommittedLog(path_of(address), settings.topic_prefix, name, stop)
    return CommittedLog(settings, address, name, stop=stop, notify=notify)

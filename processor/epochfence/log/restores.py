"""The record that `import` leaves in `schemas`, so that readers know that the log was restored, and from which point.

Its key is `restored as` and the id of the new `decisions`. Exports and backups copy it, so a log that was restored
twice has two.
"""

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

from epochfence.log.interface import LogRecord

_KEY_PREFIX = "restored as "


class Restore(NamedTuple):
    restored_at_ms: int
    recovery_point_ms: int
    """Whatever the old log decided later is lost."""
    seqs: list[int]
    """For each partition, the `seq` of the last decision that came from the old log, or 0."""

    def encode(self, decisions_topic_id: str) -> tuple[bytes, bytes]:
        return f"{_KEY_PREFIX}{decisions_topic_id}".encode(), json.dumps(self._asdict()).encode()


def parse_restores(schemas: Mapping[str, str]) -> list[Restore]:
    """Return the restores among the newest values of `schemas`, oldest first."""
    restores = []
    for key, text in schemas.items():
        if key.startswith(_KEY_PREFIX):
            with suppress(KeyError, TypeError, ValueError, OverflowError):  # senders may write their schemas there too
                fields = json.loads(text)
                seqs = list(map(int, fields["seqs"]))
                restores.append(Restore(int(fields["restored_at_ms"]), int(fields["recovery_point_ms"]), seqs))
    return sorted(restores)


def find_restores(records: Iterable[LogRecord]) -> list[Restore]:
    texts = {(record.key or b"").decode(errors="replace"): record.value or b"" for record in records}
    return parse_restores({key: value.decode(errors="replace") for key, value in texts.items()})


def get_last_old_seq(restores: Iterable[Restore], partition: int) -> int:
    """Return the `seq` up to which a partition's dispatches were meant for the clients of an earlier log."""
    return max((restore.seqs[partition] for restore in restores if partition < len(restore.seqs)), default=0)

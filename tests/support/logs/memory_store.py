"""A store of sorted keys in memory: what closed_calls_on_disk.py sees of one on disk."""

from bisect import bisect_left
from collections.abc import Iterator

from epochfence.engine.table_writing import KeyValueRow


class MemoryStore:
    """A KeyValueStore."""

    def __init__(self, values: dict[bytes, bytes] | None = None) -> None:
        self.values = dict(values or {})

    def get(self, key: bytes) -> bytes | None:
        return self.values.get(key)

    def write(self, changes: list[KeyValueRow]) -> None:
        for key, value in changes:
            if value is None:
                self.values.pop(key, None)
            else:
                self.values[key] = value

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        keys = sorted(self.values)
        return iter([(key, self.values[key]) for key in keys[bisect_left(keys, start) : bisect_left(keys, end)]])

    def delete_range(self, start: bytes, end: bytes) -> None:
        for key, _ in self.scan(start, end):
            del self.values[key]

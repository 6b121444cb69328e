"""Size-limited collections for caches. What a cache has evicted is unknown, and must never pass for safe."""

from collections import OrderedDict
from typing import Generic, TypeVar

Key = TypeVar("Key")
Value = TypeVar("Value")

_EVICTION_BITS = 2**23  # 1 MiB


class BoundedDict(OrderedDict[Key, Value]):
    """Evicts the least recently written entry beyond `max_entries`. Reads do not affect the order."""

    def __init__(self, max_entries: int) -> None:
        super().__init__()
        self._max_entries = max_entries

    def __setitem__(self, key: Key, value: Value) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > self._max_entries:
            self._evict_oldest()

    def _evict_oldest(self) -> None:
        self.popitem(last=False)


class EvictionAwareDict(BoundedDict[Key, Value]):
    """For entries whose absence means "safe". The evicted keys go into a Bloom filter with one hash function."""

    def __init__(self, max_entries: int) -> None:
        super().__init__(max_entries)
        self._evicted = bytearray()

    def _evict_oldest(self) -> None:
        key, _ = self.popitem(last=False)
        self._evicted = self._evicted or bytearray(_EVICTION_BITS // 8)
        index, bit = divmod(hash(key) % _EVICTION_BITS, 8)
        self._evicted[index] |= 1 << bit

    def may_have_evicted(self, key: object) -> bool:
        """True for each key that was ever evicted, and for 1% of all others after 84,000 evictions."""
        index, bit = divmod(hash(key) % _EVICTION_BITS, 8)
        return bool(self._evicted) and bool(self._evicted[index] >> bit & 1)


class BoundedSuspects(Generic[Key]):
    """A set that never loses a member. Beyond `max_entries`, it may also contain keys that were not added."""

    def __init__(self, max_entries: int) -> None:
        self._keys: EvictionAwareDict[Key, None] = EvictionAwareDict(max_entries)

    def add(self, key: Key) -> None:
        self._keys[key] = None

    def discard(self, key: Key) -> None:
        self._keys.pop(key, None)

    def __contains__(self, key: object) -> bool:
        return key in self._keys or self._keys.may_have_evicted(key)

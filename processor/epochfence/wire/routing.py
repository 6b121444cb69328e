"""Map call ids to Kafka keys and partitions, using murmur2 like the Java client.

librdkafka defaults to CRC32 instead. Records that it sends to another partition are rejected as MISROUTED.
"""

import sys
from collections.abc import Callable
from types import BuiltinFunctionType
from typing import TYPE_CHECKING, Final, cast

from epochfence.errors import UsageError, require_type

if TYPE_CHECKING:
    from mypy_extensions import i64  # a machine integer in compiled code

_MULTIPLIER: Final = 0x5BD1E995
_MASK: Final = 0xFFFFFFFF


def murmur2_partition(key: bytes, partition_count: int) -> int:
    """Partition a key with a port of Kafka's `Utils.murmur2`, which confluent_kafka only exposes since 2.13."""
    length: i64 = len(key)
    value: i64 = 0x9747B28C ^ length
    offset: i64 = 0
    while offset + 4 <= length:
        word = _read_little_endian(key, offset, offset + 4) * _MULTIPLIER & _MASK
        word = (word ^ word >> 24) * _MULTIPLIER & _MASK
        value = value * _MULTIPLIER & _MASK ^ word
        offset += 4
    if offset < length:
        value = (value ^ _read_little_endian(key, offset, length)) * _MULTIPLIER & _MASK
    value = (value ^ value >> 13) * _MULTIPLIER & _MASK
    return int((value ^ value >> 15) & 0x7FFFFFFF) % partition_count


def _read_little_endian(data: bytes, start: "i64", end: "i64") -> "i64":
    number: i64 = 0
    while end > start:
        end -= 1
        byte: i64 = data[end]
        number = number << 8 | byte
    return number


def _lazy_murmur2(key: bytes, partition_count: int) -> int:
    """On first use, rebind `murmur2` to librdkafka's faster implementation if available."""
    global murmur2
    import confluent_kafka

    murmur2 = getattr(confluent_kafka, "murmur2", murmur2_partition)
    return murmur2(key, partition_count)


murmur2: Callable[[bytes, int], int] = _lazy_murmur2
_IS_COMPILED: Final = isinstance(murmur2_partition, BuiltinFunctionType)


def partition_for_key(key: bytes, partition_count: int) -> int:
    # Clients of a SQLite log never import confluent_kafka, and the import costs more than thousands of hashes.
    if "confluent_kafka" not in sys.modules:
        return murmur2_partition(key, partition_count)
    return murmur2(key, partition_count)


def is_in_partition(partition: int, key: bytes | None, partition_count: int) -> bool:
    if key is None:
        return False
    if _IS_COMPILED:  # the port is then faster than a call of librdkafka's
        return murmur2_partition(key, partition_count) == partition
    return murmur2(key, partition_count) == partition


def key_of(call_id: object) -> bytes:
    """Return the Kafka key for a call id. Raises UsageError unless it is a string encodable as UTF-8."""
    # The parameter is typed `object` because mypyc would raise TypeError before this check.
    if type(call_id) is not str:
        require_type(str, call_id=call_id)
    try:
        return cast(str, call_id).encode("utf-8")
    except UnicodeEncodeError:
        raise UsageError("the call's id is not UTF-8, so no call can have it") from None

"""Finds a batch that a reader may lack the memory to unpack, without unpacking it in one piece. For `repair`.

librdkafka limits only zstd (large_batches.py). One MiB of gzip can hold 1 GB, and one of lz4 250 MB. Snappy packs at
most about 20 to 1.
"""

import zlib
from collections.abc import Mapping
from typing import Any

from epochfence.errors import UsageError
from epochfence.log.kafka.kafka_python_security import CannotAskError
from epochfence.log.kafka.large_batches import fetch_raw

MAX_UNPACKED_BYTES = 64 << 20
_SCANNED_BYTES = 16 << 20
"""A processor fails at its first fetch, which is smaller."""
_CHUNK_BYTES = 1 << 20


def find_end_of_large_batch(config: Mapping[str, Any], topic: str, partition: int, offset: int) -> int | None:
    """Return the last offset of the first such batch soon after `offset`, or None. Raises ClusterError."""
    from kafka.record.default_records import DefaultRecordBatch

    try:
        data = bytes(fetch_raw(config, topic, partition, offset, _SCANNED_BYTES).records or b"")
    except CannotAskError as error:
        raise UsageError(f"looking for a large batch needs kafka-python, but {error}") from None
    start = 0
    # A batch begins with its offset (8 bytes) and the length of the rest (4 bytes). The last one may be cut off.
    while (end := start + 12 + int.from_bytes(data[start + 8 : start + 12])) <= len(data):
        header = DefaultRecordBatch(data[start:end])
        packed = data[start + header.HEADER_STRUCT.size : end]
        measure = {header.CODEC_GZIP: measure_gzip, header.CODEC_LZ4: measure_lz4}.get(header.compression_type, len)
        if measure(packed) > MAX_UNPACKED_BYTES:
            return int(header.next_offset) - 1
        start = end
    return None


def measure_gzip(packed: bytes) -> int:
    """Return the unpacked size, or stop just above the limit."""
    stream, size_bytes = zlib.decompressobj(wbits=zlib.MAX_WBITS | 16), 0
    while size_bytes <= MAX_UNPACKED_BYTES and (chunk := stream.decompress(packed, _CHUNK_BYTES)):
        size_bytes += len(chunk)
        packed = stream.unconsumed_tail
    return size_bytes


def measure_lz4(frame: bytes) -> int:
    """Return an upper bound from the headers of the blocks. The layout is in "LZ4 Frame Format Description"."""
    flags, max_block_bytes = frame[4], 1 << (8 + 2 * (frame[5] >> 4 & 7))
    position = 7 + (8 if flags & 0x08 else 0) + (4 if flags & 0x01 else 0)  # the content's size, a dictionary's id
    size_bytes = 0
    while length := int.from_bytes(frame[position : position + 4], "little") & 0x7FFF_FFFF:
        size_bytes += min(max_block_bytes, 255 * length)
        position += 4 + length + (4 if flags & 0x10 else 0)  # the block's checksum
    return size_bytes

"""Reads a batch that librdkafka refuses to unpack, and stands in for a record that is too large to hold.

A broker limits only the compressed size, and zstd packs 120 MB into 4 kB. librdkafka unpacks such a batch in one piece,
up to receive.message.max.bytes. Beyond that it reports _BAD_COMPRESSION and fetches the batch again for ever, even one
of an aborted transaction. The batch may also hold valid events, so it is fetched with kafka-python and unpacked as a
stream.
"""

import logging
from collections.abc import Iterator, Mapping
from contextlib import closing
from typing import IO, Any, NamedTuple

from epochfence.errors import ClusterError, LogError
from epochfence.log.interface import LogRecord
from epochfence.log.kafka.kafka_python_security import CannotAskError, translate_security_config
from epochfence.log.kafka.options import REQUEST_TIMEOUT_MS
from epochfence.wire.codec import MAX_KEPT_RECORD_BYTES, STAND_IN_VALUE

_SLICE_BYTES = 16 << 20
_SLICE_RECORDS = 50_000
_LENGTH_END = 12  # a batch begins with its offset (8 bytes) and the length of the rest (4 bytes)
_READ_COMMITTED = 1


class BatchSlice(NamedTuple):
    records: list[LogRecord]
    next_offset: int
    """Where the consumer must go on. It reports the batch again until that is past its end."""


class _OpenBatch(NamedTuple):
    records: Iterator[LogRecord]
    end_offset: int


class LargeBatchReader:
    """`config` is that of a librdkafka consumer."""

    def __init__(self, config: Mapping[str, Any]) -> None:
        self._config = config
        self._unfinished: dict[tuple[str, int, int], _OpenBatch] = {}
        """The last batch by its next offset, so that each slice need not unpack all those before it."""

    def read(self, topic: str, partition: int, batch_offset: int, position: int) -> BatchSlice:
        """Return the next committed records from `position` on, of the batch that begins at `batch_offset`.

        Raises ClusterError if a retry may succeed, and LogError otherwise.
        """
        import zstandard

        start = max(batch_offset, position)
        location = f"{topic}[{partition}]@{batch_offset}"
        batch = self._unfinished.pop((topic, partition, start), None)
        records, size_bytes = [], 0
        try:
            batch = batch or self._open(topic, partition, batch_offset, start)
            for record in batch.records:
                records.append(record)
                size_bytes += len(record.key or b"") + len(record.value or b"")
                is_full = size_bytes >= _SLICE_BYTES or len(records) >= _SLICE_RECORDS
                if is_full and record.offset + 1 < batch.end_offset:
                    self._unfinished = {(topic, partition, record.offset + 1): batch}
                    return BatchSlice(records, record.offset + 1)
        except CannotAskError as error:
            raise LogError(
                f"{location}: this compressed batch needs kafka-python, but {error}. Nothing was skipped. To unpack it "
                'in memory, set "receive.message.max.bytes" = 1000000000 under [kafka]'
            ) from None
        except (zstandard.ZstdError, EOFError, ValueError):
            raise LogError(f"{location}: a compressed batch is damaged. Nothing was skipped") from None
        return BatchSlice(records, batch.end_offset)

    def _open(self, topic: str, partition: int, batch_offset: int, start: int) -> _OpenBatch:
        import zstandard
        from kafka.record.default_records import DefaultRecordBatch

        response = fetch_raw(self._config, topic, partition, start)
        data = bytes(response.records or b"")
        if not data or int.from_bytes(data[:8]) != batch_offset:
            return _OpenBatch(iter(()), start)  # an error that was reported twice, or a leader that is not ready
        data = data[: _LENGTH_END + int.from_bytes(data[8:_LENGTH_END])]
        header = DefaultRecordBatch(data)
        if not header.validate_crc():
            raise ClusterError(f"{topic}[{partition}]@{batch_offset}: a batch was damaged on its way")
        if header.compression_type != header.CODEC_ZSTD:
            raise ValueError("librdkafka limits no other codec")
        aborted = response.aborted_transactions or ()
        is_aborted = any(one.producer_id == header.producer_id and one.first_offset <= start for one in aborted)
        if header.is_transactional and is_aborted:
            return _OpenBatch(iter(()), header.next_offset)
        compressed = data[header.HEADER_STRUCT.size :]
        stream = zstandard.ZstdDecompressor().stream_reader(compressed, read_across_frames=True)
        return _OpenBatch(_unpack(stream, header, start), header.next_offset)


def fetch_raw(config: Mapping[str, Any], topic: str, partition: int, offset: int, max_bytes: int = 1) -> Any:
    """Return the partition's part of a fetch response, which has at least one batch. Raises CannotAskError."""
    # This import takes a tenth of a second, so only programs that need it pay for it.
    from kafka.admin import KafkaAdminClient
    from kafka.errors import KafkaError, for_code
    from kafka.protocol.consumer import FetchRequest

    logging.getLogger("kafka").addHandler(logging.NullHandler())
    logging.getLogger("kafka").propagate = False
    wanted = FetchRequest.FetchTopic.FetchPartition(
        partition=partition, fetch_offset=offset, partition_max_bytes=max_bytes
    )
    request = FetchRequest(
        max_wait_ms=0,
        min_bytes=1,
        max_bytes=max_bytes,  # a broker always sends the first batch
        isolation_level=_READ_COMMITTED,
        topics=[FetchRequest.FetchTopic(topic=topic, partitions=[wanted])],
        min_version=10,  # the first with zstd
        max_version=12,  # the last with topic names
    )
    try:
        admin = KafkaAdminClient(
            bootstrap_servers=config["bootstrap.servers"].split(","),
            request_timeout_ms=REQUEST_TIMEOUT_MS,
            bootstrap_timeout_ms=REQUEST_TIMEOUT_MS,
            **translate_security_config(config),
        )
        with closing(admin):
            [description] = admin.describe_topics([topic])
            leaders = {one["partition_index"]: one["leader_id"] for one in description["partitions"]}

            async def send() -> Any:  # KafkaConsumer would unpack the batch in one piece too
                return await admin._manager.send(request, node_id=leaders[partition])

            response = admin._manager.run(send).responses[0].partitions[0]
        if response.error_code:
            raise for_code(response.error_code)()
    except (KafkaError, OSError, LookupError, ValueError) as error:
        raise ClusterError(f"cannot fetch the batch at {topic}[{partition}]@{offset}: {type(error).__name__}") from None
    return response


def _unpack(stream: IO[bytes], header: Any, start: int) -> Iterator[LogRecord]:
    """Yield the records from offset `start` on. The layout is in Kafka's documentation, under "Record"."""
    for _ in range(header.records_count):
        length = _read_varint(stream)
        end = stream.tell() + length
        stream.read(1)  # attributes
        timestamp_ms = header.first_timestamp + _read_varint(stream)
        if header.timestamp_type == header.LOG_APPEND_TIME:
            timestamp_ms = header.max_timestamp
        offset = header.base_offset + _read_varint(stream)
        if offset >= start:
            yield LogRecord(offset, timestamp_ms, *_read_key_and_value(stream))
        stream.seek(end)  # past the headers, and anything else that is not kept


def _read_key_and_value(stream: IO[bytes]) -> tuple[bytes | None, bytes | None]:
    fields: list[bytes | None] = []
    room_bytes = MAX_KEPT_RECORD_BYTES
    for _ in ("key", "value"):
        length = _read_varint(stream)
        room_bytes -= max(0, length)
        if room_bytes < 0:
            return None, STAND_IN_VALUE
        fields.append(None if length < 0 else _read_exactly(stream, length))
    return fields[0], fields[1]


def _read_exactly(stream: IO[bytes], length: int) -> bytes:
    data = stream.read(length)
    if len(data) < length:
        raise EOFError
    return data


def _read_varint(stream: IO[bytes]) -> int:
    number = 0
    for shift in range(0, 70, 7):
        [byte] = _read_exactly(stream, 1)
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return (number >> 1) ^ -(number & 1)
    raise ValueError("a varint has more than ten bytes")

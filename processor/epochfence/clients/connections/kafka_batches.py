"""The steps, in order, that turn a raw Kafka fetch into a batch of `KafkaConnection.read`."""

from epochfence.clients.connections.interface import Batch, BatchWithVoidTail
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.interface import CommittedRecord
from epochfence.log.kafka.reader import FetchedBatch
from epochfence.log.sealed_records import SealedBatch, SealFilter
from epochfence.system.time_slices import map_chunks
from epochfence.wire.codec import get_recent_decision_frames


async def filter_in_chunks(seal_filter: SealFilter, fetched: FetchedBatch) -> SealedBatch:
    """Pass a large fetch through the seal filter in chunks, so that the event loop stays responsive."""
    parts = await map_chunks(lambda chunk: seal_filter.add_batch(FetchedBatch(chunk, {}, set())), fetched.records)
    final_part = seal_filter.add_batch(fetched._replace(records=[]))  # the chunks carried no offsets
    records: list[CommittedRecord] = []
    resume_offsets: dict[int, int] = {}
    for part in (*parts, final_part):
        records += part.records
        resume_offsets |= part.resume_offsets
    return SealedBatch(records, resume_offsets, final_part.delivered_offsets)


def filter_by_tool(records: list[CommittedRecord], tool_prefix: str) -> list[CommittedRecord]:
    """Drop records that cannot be about a tool with this prefix, except the last one of each partition.

    A substring test avoids decoding. It is valid only for the recent schemas, in which every decision about a call
    contains the tool name. The last record is needed for its checkpoint, which shows which events have been decided.
    """
    if not tool_prefix:
        return records
    encoded_prefix = tool_prefix.encode()
    schema_headers = get_recent_decision_frames()
    last_by_partition = {record.partition: record for record in records}
    return [
        record
        for record in records
        if not record.value
        or encoded_prefix in record.value
        or not record.value.startswith(schema_headers)
        or record is last_by_partition[record.partition]
    ]


def build_batch(decisions: list[CommittedDecision], sealed: SealedBatch, *, caught_up: bool) -> Batch:
    resumes_where_scan_ended = sealed.delivered_offsets.items() <= sealed.resume_offsets.items()
    if resumes_where_scan_ended:
        return Batch(decisions, sealed.resume_offsets, caught_up)
    batch = BatchWithVoidTail(decisions, sealed.resume_offsets, caught_up)
    batch.scanned_to = sealed.delivered_offsets
    return batch

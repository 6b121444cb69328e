"""Markers that let readers and crash recovery cope with a log whose oldest records are archived.

`epochfence archive` removes each partition's records up to a checkpoint, the *cut*. It leaves two kinds of marker:

- An *archive query*, a no-op Timeout event, names the cut, so that recovery can rebuild the call table from there.
- An *archive mark* in a conversation's ledger (a named, append-only list in the log) tells readers that the earlier
  entries may be missing.
"""

from collections.abc import Iterator
from contextlib import suppress
from itertools import count

from epochfence.log.interface import PartitionHistory, TopicLayout
from epochfence.protocol.conventions.ledgers import KEY_PREFIX, RESOURCE_PREFIX
from epochfence.protocol.conventions.state_queries import build_state_query_event
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.events import Event, Input, Timeout
from epochfence.protocol.ledgers import LEDGER_PREFIX, LedgerResponse, is_ledger_key, to_table_key
from epochfence.protocol.records import CallRecord, cancelled
from epochfence.wire.codec import EventDecoder, OutputDecoder, encode_checkpoint
from epochfence.wire.errors import DecodeError
from epochfence.wire.routing import partition_for_key
from epochfence.wire.schemas import INPUT_TOPICS

TIMEOUTS_INDEX = INPUT_TOPICS.index("timeouts")
KEY_LEDGER_PREFIX = LEDGER_PREFIX + KEY_PREFIX
CONVERSATION_LEDGER_PREFIX = LEDGER_PREFIX + "conversation/"
ARCHIVE_MARK = b'{"archived":true}'
_NEWEST_ONLY_PREFIXES = (
    LEDGER_PREFIX + RESOURCE_PREFIX,
    KEY_LEDGER_PREFIX,
    LEDGER_PREFIX + "queue/",
    CONVERSATION_LEDGER_PREFIX + "~clients/",
)
_QUERY_CALL_ID_PREFIX = "~archive/"
_CUT_EVENT_ID_PREFIX = "archive after:"


def needs_only_newest_entry(call_id: str) -> bool:
    """Whether archiving may remove all but the newest entry of this ledger, which can stay in use for years."""
    return call_id.startswith(_NEWEST_ONLY_PREFIXES)


def is_archive_mark(ledger_name: str, body: bytes) -> bool:
    return body == ARCHIVE_MARK and (LEDGER_PREFIX + ledger_name).startswith(CONVERSATION_LEDGER_PREFIX)


def reconstruct_ledger_record(response: LedgerResponse, event: Event, position: Input) -> CallRecord:
    """Rebuild a partly archived ledger's table record as it was just before the entry in `response`."""
    record = cancelled(event, position, response.previous_seq)  # used as a blank record
    record.call_id = to_table_key(event.call_id)
    record.opened_at_ms = 0  # unknown
    record.incarnation = response.state.incarnation
    record.live_epoch = response.state.entry_count - 1  # a ledger stores its entry count here
    record.commit_seq = response.previous_seq or None  # and the seq of its newest entry here
    return record


def is_reconstructed(record: CallRecord) -> bool:
    """Return whether the record comes from `reconstruct_ledger_record`, and so differs from a full replay."""
    return record.opened_at_ms == 0 and is_ledger_key(record.call_id)


def build_noop_timeout(partition: int, partition_count: int, now_ms: int, cut: Checkpoint | None = None) -> Timeout:
    """Build an archive query that is routed to `partition`: a Timeout for a call that does not exist.

    Passing `cut` declares that every retained call opened after that checkpoint.
    """
    candidates = (f"{_QUERY_CALL_ID_PREFIX}{number}" for number in count())
    call_id = next(key for key in candidates if partition_for_key(key.encode(), partition_count) == partition)
    event_id = f"archive:{now_ms}" if cut is None else _CUT_EVENT_ID_PREFIX + encode_checkpoint(cut).hex()
    return build_state_query_event(event_id, call_id, "archive", now_ms)


def is_archive_query(decision: Decision) -> bool:
    return decision.is_question and decision.call_id.startswith(_QUERY_CALL_ID_PREFIX)


def read_cut_checkpoints(
    history: PartitionHistory, topic_metadata: TopicLayout, decode_timeout: EventDecoder, output_decoder: OutputDecoder
) -> Iterator[Checkpoint]:
    """Yield the cuts named by a partition's archive queries, skipping those that belong to another log."""
    topic = topic_metadata.input_topics[TIMEOUTS_INDEX]
    decisions_topic = topic_metadata.decisions_topic
    for _, _, key, value in history.read(topic, *history.bounds(topic)):
        if not (key or b"").startswith(_QUERY_CALL_ID_PREFIX.encode()):
            continue
        event = decode_timeout(key, value)
        if event is not None and event.event_id.startswith(_CUT_EVENT_ID_PREFIX):
            with suppress(DecodeError, ValueError):
                cut = output_decoder.decode_checkpoint(bytes.fromhex(event.event_id.removeprefix(_CUT_EVENT_ID_PREFIX)))
                if cut.topic_ids(decisions_topic)[decisions_topic] == topic_metadata.decisions_topic_id:
                    yield cut

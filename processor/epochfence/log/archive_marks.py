"""Lets crash recovery and readers cope with a log whose oldest records are archived.

Suppose `epochfence archive` cuts a partition at the checkpoint after decision 1000, and removes all before the cut.

1. Recovery can no longer rebuild the calls' states by replaying from decision 1. So the archiver writes the cut into
   the log, in a no-op Timeout event, where `read_cut_checkpoints` finds it.
2. A ledger (an append-only list in the log, such as a conversation's calls) may have lost its first entries. Recovery
   infers its state from the first one that is left. In a conversation, an `ARCHIVE_MARK` entry flags the gap.
"""

from collections.abc import Iterator
from contextlib import suppress
from itertools import count

from epochfence.log.interface import PartitionHistory, TopicLayout
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.events import Event, Input, Timeout, build_state_query_event
from epochfence.protocol.ledgers import LEDGER_PREFIX, LedgerResponse, is_ledger_key, to_table_key
from epochfence.protocol.records import CallRecord, cancelled
from epochfence.wire.call_names import CONVERSATION_PREFIX, KEY_PREFIX, RESOURCE_PREFIX
from epochfence.wire.codec import EventDecoder, OutputDecoder, encode_checkpoint
from epochfence.wire.errors import DecodeError
from epochfence.wire.routing import partition_for_key
from epochfence.wire.schemas import INPUT_TOPICS

TIMEOUTS_INDEX = INPUT_TOPICS.index("timeouts")
KEY_LEDGER_PREFIX = LEDGER_PREFIX + KEY_PREFIX
CONVERSATION_LEDGER_PREFIX = LEDGER_PREFIX + CONVERSATION_PREFIX
ARCHIVE_MARK = b'{"archived":true}'
_NEWEST_ONLY_PREFIXES = (
    LEDGER_PREFIX + RESOURCE_PREFIX,  # the calls that have held a lock
    KEY_LEDGER_PREFIX,  # the runs under a deduplication key
    LEDGER_PREFIX + "queue/",  # the calls waiting for a lock
    CONVERSATION_LEDGER_PREFIX + "~clients/",  # the outcomes that the MCP proxy owes its clients
)
_NOOP_CALL_ID_PREFIX = "~archive/"
_CUT_EVENT_ID_PREFIX = "archive after:"
_UNKNOWN_TIME_MS = 0


def build_noop_timeout(partition: int, partition_count: int, now_ms: int, cut: Checkpoint | None = None) -> Timeout:
    """Build a Timeout for a call that does not exist, with an id that is routed to `partition`.

    With `cut`, it declares that every retained call opened after that checkpoint. Without, it only makes the partition
    write a decision, for which the sender can wait.
    """
    candidates = (f"{_NOOP_CALL_ID_PREFIX}{number}" for number in count())
    call_id = next(key for key in candidates if partition_for_key(key.encode(), partition_count) == partition)
    event_id = f"archive:{now_ms}" if cut is None else _CUT_EVENT_ID_PREFIX + encode_checkpoint(cut).hex()
    return build_state_query_event(event_id, call_id, "archive", now_ms)


def is_for_noop_timeout(decision: Decision) -> bool:
    changes_nothing = decision.is_question
    return changes_nothing and decision.call_id.startswith(_NOOP_CALL_ID_PREFIX)


def read_cut_checkpoints(
    history: PartitionHistory, layout: TopicLayout, decode_timeout: EventDecoder, output_decoder: OutputDecoder
) -> Iterator[Checkpoint]:
    """Yield the cuts named by a partition's no-op timeouts, skipping those that belong to another log."""
    topic = layout.input_topics[TIMEOUTS_INDEX]
    decisions_topic = layout.decisions_topic
    for _, _, key, value in history.read(topic, *history.bounds(topic)):
        if not (key or b"").startswith(_NOOP_CALL_ID_PREFIX.encode()):
            continue
        event = decode_timeout(key, value)
        cut = None if event is None else parse_cut_checkpoint(event.event_id, output_decoder)
        if cut is not None and cut.topic_ids(decisions_topic)[decisions_topic] == layout.decisions_topic_id:
            yield cut


def parse_cut_checkpoint(event_id: str, decoder: OutputDecoder) -> Checkpoint | None:
    if event_id.startswith(_CUT_EVENT_ID_PREFIX):
        with suppress(DecodeError, ValueError):
            return decoder.decode_checkpoint(bytes.fromhex(event_id.removeprefix(_CUT_EVENT_ID_PREFIX)))
    return None


def needs_only_newest_entry(ledger_key: str) -> bool:
    """Whether archiving may remove all but the newest entry of this ledger, which can stay in use for years."""
    return ledger_key.startswith(_NEWEST_ONLY_PREFIXES)


def is_archive_mark(ledger_name: str, body: bytes) -> bool:
    return body == ARCHIVE_MARK and (LEDGER_PREFIX + ledger_name).startswith(CONVERSATION_LEDGER_PREFIX)


def reconstruct_ledger_record(response: LedgerResponse, event: Event, position: Input) -> CallRecord:
    """Rebuild a partly archived ledger's state as it was just before the append that `response` confirms.

    Ledgers have no record type of their own. They reuse the fields of a call that was cancelled before it ran.
    """
    entry_count = response.state.entry_count - 1
    newest_entry_seq = response.previous_seq
    record = cancelled(event, position, newest_entry_seq)
    record.call_id = to_table_key(event.call_id)
    record.opened_at_ms = _UNKNOWN_TIME_MS
    record.incarnation = response.state.incarnation  # tells it from an expired ledger of the same name
    record.live_epoch = entry_count
    record.commit_seq = newest_entry_seq or None
    return record


def is_reconstructed(record: CallRecord) -> bool:
    """Return whether the record comes from `reconstruct_ledger_record`, and so differs from a full replay."""
    return record.opened_at_ms == _UNKNOWN_TIME_MS and is_ledger_key(record.call_id)

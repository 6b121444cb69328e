"""Detects events that were copied from another log without their decisions, for example by MirrorMaker.

A *reply* (a result, timeout or compensation) refers to its ToolCall by offset, in its `incarnation` field. If copying
moves a ToolCall from offset 7 to 5, or appends it after its reply, the processor would reject the reply and dispatch a
finished call again. The preflight check uses this module to prevent that.

An offset shift persists to the end of the partition, so it is enough to sample the oldest and the newest replies.
"""

from collections.abc import Iterator
from typing import NamedTuple

from epochfence.log.interface import Bounds, LiveHistory, PartitionHistory, TopicLayout
from epochfence.protocol.events import ToolCall
from epochfence.wire.codec import EventDecoder

_SAMPLE_OFFSETS = 2_000


class _Reply(NamedTuple):
    incarnation: int
    timestamp_ms: int


def find_copy_evidence(
    history: PartitionHistory, topic_metadata: TopicLayout, decoders: tuple[EventDecoder, ...]
) -> str | None:
    """Describe a call that matches none of its replies, or return None. For a partition without decisions."""
    replies_by_key: dict[bytes | None, list[_Reply]] = {}
    for topic, decode in zip(topic_metadata.input_topics[1:], decoders[1:], strict=True):
        for key, reply in _sample_replies(history, topic, decode):
            replies_by_key.setdefault(key, []).append(reply)
    if not replies_by_key:
        return None
    topic = topic_metadata.input_topics[0]  # tool-calls. The other input topics hold replies
    mismatches: dict[bytes | None, str] = {}
    for call in history.read(topic, *_fetch_readable_bounds(history, topic)):
        if call.key not in replies_by_key:
            continue
        matching = [reply for reply in replies_by_key[call.key] if reply.incarnation == call.offset]
        if not matching:
            claimed = replies_by_key[call.key][0].incarnation
            evidence = f"the call at offset {call.offset} has an answer that names offset {claimed}"
            mismatches.setdefault(call.key, evidence)
        elif all(reply.timestamp_ms < call.timestamp_ms for reply in matching):
            mismatches[call.key] = f"the call at offset {call.offset} was appended after its answer"
        else:
            mismatches.pop(call.key, None)
            del replies_by_key[call.key]
    return next(iter(mismatches.values()), None)


def _sample_replies(
    history: PartitionHistory, topic: str, decode: EventDecoder
) -> Iterator[tuple[bytes | None, _Reply]]:
    start, end = _fetch_readable_bounds(history, topic)
    oldest = Bounds(start, min(end, start + _SAMPLE_OFFSETS))
    newest = Bounds(max(oldest.high_watermark, end - _SAMPLE_OFFSETS), end)
    for bounds in (oldest, newest):
        for record in history.read(topic, *bounds):
            event = decode(record.key, record.value)
            if event is None or isinstance(event, ToolCall):
                continue
            # State queries have a negative incarnation and refer to no ToolCall.
            if event.incarnation is not None and event.incarnation >= 0:
                yield record.key, _Reply(event.incarnation, record.timestamp_ms)


def _fetch_readable_bounds(history: PartitionHistory, topic: str) -> Bounds:
    start, end = history.bounds(topic)
    return Bounds(start, history.fetch_stable_offset(topic) if isinstance(history, LiveHistory) else end)

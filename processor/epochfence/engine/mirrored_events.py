"""Detects events that were copied from another log without their decisions, for example by MirrorMaker.

A *reply* (a result, timeout or compensation) refers to its ToolCall by offset, in its `incarnation` field. If copying
moves a ToolCall from offset 7 to 5, or appends it after its reply, the processor would reject the reply and dispatch a
finished call again. The preflight check uses this module to prevent that.

An offset shift persists to the end of the partition, so it is enough to sample the oldest and the newest replies.
"""

from collections.abc import Iterator
from typing import NamedTuple

from epochfence.log.interface import Bounds, LiveHistory, PartitionHistory, TopicFacts
from epochfence.protocol.events import ToolCall
from epochfence.wire.codec import EventDecoder

_SAMPLE_OFFSETS = 2_000


class _Answer(NamedTuple):
    incarnation: int
    timestamp_ms: int


def sign_of_a_copy(history: PartitionHistory, facts: TopicFacts, decoders: tuple[EventDecoder, ...]) -> str | None:
    """Describe a call that matches none of its replies, or return None. For a partition without decisions."""
    answers: dict[bytes | None, list[_Answer]] = {}
    for topic, decode in zip(facts.input_topics[1:], decoders[1:], strict=True):
        for key, answer in _sample(history, topic, decode):
            answers.setdefault(key, []).append(answer)
    if not answers:
        return None
    topic = facts.input_topics[0]
    misfits: dict[bytes | None, str] = {}
    for call in history.read(topic, *_readable(history, topic)):
        if call.key not in answers:
            continue
        naming_it = [answer for answer in answers[call.key] if answer.incarnation == call.offset]
        if not naming_it:
            named = answers[call.key][0].incarnation
            misfits.setdefault(call.key, f"the call at offset {call.offset} has an answer that names offset {named}")
        elif all(answer.timestamp_ms < call.timestamp_ms for answer in naming_it):
            misfits[call.key] = f"the call at offset {call.offset} was appended after its answer"
        else:
            misfits.pop(call.key, None)
            del answers[call.key]
    return next(iter(misfits.values()), None)


def _sample(history: PartitionHistory, topic: str, decode: EventDecoder) -> Iterator[tuple[bytes | None, _Answer]]:
    start, end = _readable(history, topic)
    oldest = Bounds(start, min(end, start + _SAMPLE_OFFSETS))
    newest = Bounds(max(oldest.high_watermark, end - _SAMPLE_OFFSETS), end)
    for bounds in (oldest, newest):
        for record in history.read(topic, *bounds):
            event = decode(record.key, record.value)
            if event is None or isinstance(event, ToolCall):
                continue
            # State queries have a negative incarnation and refer to no ToolCall.
            if event.incarnation is not None and event.incarnation >= 0:
                yield record.key, _Answer(event.incarnation, record.timestamp_ms)


def _readable(history: PartitionHistory, topic: str) -> Bounds:
    start, end = history.bounds(topic)
    return Bounds(start, history.stable_end(topic) if isinstance(history, LiveHistory) else end)

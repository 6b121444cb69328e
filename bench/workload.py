"""The one data set that every contestant reads: calls as planners, gateways and compensators would have sent them.

Of a hundred calls 60 succeed in time. 40 time out, their success comes late, and they are compensated; 10 of those have
their compensation told twice. So 2.9 events a call, of which 0.24 are rejections. Every event is encoded by the
project's own schemas and lies in the partition of its key.

An answer follows `LAG_CALLS` calls after what it answers. Whoever sends must not let records of different topics
overtake each other by more: then the merge order gives each record the same verdict in every run.
"""

import heapq
import random
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from epochfence.protocol.events import Compensation, Event, Result, Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause, Orphans, Outcome, Policy, Reason, Verdict
from epochfence.wire.codec import encode_event
from epochfence.wire.routing import partition_of
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_OF_EVENT

PARTITIONS = 4
LAG_CALLS = 4_000
START_MS = 1_767_225_600_000
"""2026-01-01: the senders' clock at the first call, where no broker has one of its own."""

Expected = tuple[Verdict, Reason]

_OPEN: Expected = (Verdict.OPEN, Reason.NONE)
_FENCE: Expected = (Verdict.FENCE, Reason.NONE)
_COMMIT: Expected = (Verdict.COMMIT, Reason.NONE)
_STALE: Expected = (Verdict.REJECT, Reason.STALE_EPOCH)
_DUPLICATE: Expected = (Verdict.REJECT, Reason.DUPLICATE)
_INPUT = {kind: INPUT_TOPICS.index(topic) for kind, topic in TOPIC_OF_EVENT.items()}


@dataclass(frozen=True)
class Mix:
    """What the calls of a data set are like: `body_bytes` is the length of arguments and of payloads."""

    name: str
    body_bytes: int


SMALL = Mix("small", 64)
LARGE = Mix("2 KB", 2_048)
HUGE = Mix("16 KB", 16_384)


class Sent(NamedTuple):
    """A record to send: its topic by its index in INPUT_TOPICS, and when, in calls since the first one."""

    when: int
    input: int
    partition: int
    key: bytes
    value: bytes
    expected: Expected


def records(
    mix: Mix, count: int, partitions: int = PARTITIONS, start_ms: int = START_MS, lag_calls: int = LAG_CALLS
) -> Iterator[Sent]:
    """The first `count` records of the data set, in the order in which they are sent; `start_ms` is the senders' clock.

    The topics must be empty: a result names the offset that its call will have.
    """
    return islice(_in_order(mix, partitions, start_ms, lag_calls), count)


def _in_order(mix: Mix, partitions: int, start_ms: int, lag_calls: int) -> Iterator[Sent]:
    chance = random.Random(1)
    bodies = random_bodies(mix.body_bytes)
    waiting: list[tuple[int, int, Sent]] = []
    """Answers by when they are due; the second number keeps those of one moment in the order of their making."""
    opened = [0] * partitions
    number = made = 0
    while True:
        while waiting and waiting[0][0] <= number:
            yield heapq.heappop(waiting)[2]
        call_id = f"{chance.getrandbits(128):032x}"
        key = call_id.encode()
        partition = partition_of(key, partitions)
        body = bodies[number % len(bodies)]
        incarnation, opened[partition] = opened[partition], opened[partition] + 1
        story = _story(call_id, incarnation, body, start_ms, chance.random())
        for step, (event, expected) in enumerate(story):
            when = number + step * lag_calls
            sent = Sent(when, _INPUT[type(event)], partition, key, encode_event(event), expected)
            if step == 0:
                yield sent
            else:
                made += 1
                heapq.heappush(waiting, (when, made, sent))
        number += 1


def _story(call_id: str, incarnation: int, body: bytes, now_ms: int, chance: float) -> list[tuple[Event, Expected]]:
    """The events of a call, one lag after another, each with the decision that it must get."""
    key = f"key-{call_id}"
    call = ToolCall(
        f"{call_id}/open", call_id, "reserve_seat", body, key, 30_000, Policy.COMPENSATE, Orphans.REPORT, 8,
        "gateway", "planner-1", now_ms,
    )  # fmt: skip
    result = Result(
        f"{call_id}/result", call_id, 1, incarnation, f"{call_id}/1", Outcome.SUCCESS, body, "gateway-1", now_ms
    )
    if chance < 0.6:
        return [(call, _OPEN), (result, _COMMIT)]
    timeout = Timeout(f"{call_id}/timeout", call_id, 1, incarnation, Cause.DEADLINE, "planner-1", now_ms)
    undone = Compensation(
        f"{call_id}/undone", call_id, 2, incarnation, f"{call_id}/2", Outcome.OK, body, "compensator-1", now_ms
    )
    late: list[tuple[Event, Expected]] = [(call, _OPEN), (timeout, _FENCE), (result, _STALE), (undone, _COMMIT)]
    return [*late, (undone, _DUPLICATE)] if chance >= 0.9 else late


def random_bodies(body_bytes: int) -> list[bytes]:
    """JSON as tools are given it: names that repeat, values that do not. It compresses to about a half."""
    chance = random.Random(2)
    bodies = []
    # More of them than lz4 looks back (64 KB), so that no body is found again in an earlier one.
    for _ in range(max(64, 640_000 // body_bytes)):
        fields: list[str] = []
        while sum(map(len, fields)) < body_bytes:
            fields.append(f'"seat_{len(fields)}":"{chance.getrandbits(64):016x}",')
        bodies.append(("{" + "".join(fields)).encode()[:body_bytes])
    return bodies

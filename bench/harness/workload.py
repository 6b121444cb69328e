"""The data sets that all contestants read: calls as planners, gateways and compensators would have sent them.

Of a hundred calls 60 succeed in time. 40 time out, their success comes late, and they are compensated; 10 of those have
their compensation told twice. So 2.9 events a call, of which 0.24 are rejections. Every event is encoded by the
project's own schemas and lies in the partition of its key.

FENCED has the events of `@fenced` instead, with their labels and their requests to ledgers: `fenced_story`.
REGISTERED has the events of SMALL in Confluent's framing.

An answer follows `LAG_CALLS` calls after what it answers. Whoever sends must not let records of different topics
overtake each other by more: then the merge order gives each record the same verdict in every run.
"""

import heapq
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import NamedTuple

from bench.harness.registry import encode_with_id
from epochfence.protocol import ledgers
from epochfence.protocol.events import Compensation, Event, Result, Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause, Orphans, Outcome, Policy, Reason, Verdict
from epochfence.wire.codec import encode_event
from epochfence.wire.routing import partition_for_key
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_BY_EVENT_CLASS

PARTITIONS = 4
LAG_CALLS = 4_000
START_MS = 1_767_225_600_000
"""2026-01-01: the senders' clock at the first call, where no broker has one of its own."""

Expected = tuple[Verdict, Reason]
Story = list[tuple[Event, Expected]]

_OPEN: Expected = (Verdict.OPEN, Reason.NONE)
_FENCE: Expected = (Verdict.FENCE, Reason.NONE)
_COMMIT: Expected = (Verdict.COMMIT, Reason.NONE)
_STALE: Expected = (Verdict.REJECT, Reason.STALE_EPOCH)
_DUPLICATE: Expected = (Verdict.REJECT, Reason.DUPLICATE)
_SETTLE: Expected = (Verdict.SETTLE, Reason.NONE)
_ABOUT_LEDGER: Expected = (Verdict.UNRECOGNIZED, Reason.NONE)
_CONVERSATIONS_AT_ONCE = 2_000
_CALLS_IN_A_CONVERSATION = 10
_INPUT = {kind: INPUT_TOPICS.index(topic) for kind, topic in TOPIC_BY_EVENT_CLASS.items()}


@dataclass(frozen=True)
class Mix:
    """What the calls of a data set are like: `body_bytes` is the length of arguments and of payloads."""

    name: str
    body_bytes: int
    is_fenced: bool = False
    encode: Callable[[Event], bytes] = encode_event


SMALL = Mix("small", 64)
LARGE = Mix("2 KB", 2_048)
HUGE = Mix("16 KB", 16_384)
FENCED = Mix("fenced calls", 64, is_fenced=True)
REGISTERED = Mix("registry framing", 64, encode=encode_with_id)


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
    """The next offset of `tool-calls`."""
    number = made = 0
    while True:
        while waiting and waiting[0][0] <= number:
            yield heapq.heappop(waiting)[2]
        body = bodies[number % len(bodies)]
        if mix.is_fenced:
            requests, call_id, story_of = fenced_story(number, body, start_ms, chance)
        else:
            requests, call_id = [], f"{chance.getrandbits(128):032x}"
            story_of = partial(_story, call_id, body, start_ms, chance.random())
        for request in requests:
            sent = _sent(mix, number, request, _ABOUT_LEDGER, partition_for_key(request.call_id.encode(), partitions))
            opened[sent.partition] += 1
            yield sent
        partition = partition_for_key(call_id.encode(), partitions)
        story = story_of(opened[partition])
        opened[partition] += 1
        for step, (event, expected) in enumerate(story):
            sent = _sent(mix, number + step * lag_calls, event, expected, partition)
            if step == 0:
                yield sent
            else:
                made += 1
                heapq.heappush(waiting, (sent.when, made, sent))
        number += 1


def _sent(mix: Mix, when: int, event: Event, expected: Expected, partition: int) -> Sent:
    return Sent(when, _INPUT[type(event)], partition, event.call_id.encode(), mix.encode(event), expected)


def _story(call_id: str, body: bytes, now_ms: int, chance: float, incarnation: int) -> Story:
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
    late: Story = [(call, _OPEN), (timeout, _FENCE), (result, _STALE), (undone, _COMMIT)]
    return [*late, (undone, _DUPLICATE)] if chance >= 0.9 else late


def fenced_story(
    number: int, body: bytes, now_ms: int, chance: random.Random
) -> tuple[list[ToolCall], str, Callable[[int], Story]]:
    """What `@fenced` sends for a call: its requests to ledgers, its call_id, and its story for an incarnation.

    Each call has an entry in its conversation. One in twenty also claims a resource. Another one in twenty is given
    up and undone, and is undone again after its late success. So 3.3 events a call, of which 1.15 are requests.
    """

    def new_id() -> str:
        return f"{chance.getrandbits(128):032x}"

    def request(ledger: str, action: str, entry: str | None = None, keep_ms: int = 40_000) -> ToolCall:
        return ledgers.build_ledger_request(
            new_id(), ledger, action, entry and entry.encode(), None, keep_ms, "agent", now_ms
        )

    turn, lane = divmod(number, _CONVERSATIONS_AT_ONCE)
    generation, step = divmod(turn, _CALLS_IN_A_CONVERSATION)
    conversation = f"thread-{generation:06}-{lane:06}"
    tool_call_id = f"call_{new_id()[:24]}"
    call_id = f"step/{conversation}/{step}/{tool_call_id}/0"
    note = f'"tool_call":["{tool_call_id}","reserve_seat"]'
    entry = f'{{"call":"{call_id}","tool":"reserve_seat","agent":"",{note},"step":"{new_id()[:16]}"}}'
    requests = [request(f"conversation/{conversation}", ledgers.APPEND, entry)]
    labels, fate = {"conversation": conversation}, chance.random()
    if fate < 0.05:
        labels["~claims"] = "1"
        requests += [
            request(f"resource/order/{lane}", ledgers.HEAD, keep_ms=0),
            request(f"resource/order/{lane}", ledgers.APPEND, f'{{"call":["{call_id}",{number}],"below":null}}'),
            request(f"start/{call_id}@{number}", ledgers.APPEND, f'{{"claims":{{"order/{lane}":{{"below":null}}}}}}'),
        ]
    key = f"{call_id}@{chance.getrandbits(56)}"
    call = ToolCall(
        f"run within 2000 ms/{new_id()}", call_id, "reserve_seat", body, key, 30_000, Policy.COMPENSATE,
        Orphans.COMPENSATE, 8, "agent", "agent", now_ms, labels,
    )  # fmt: skip

    def story_of(incarnation: int) -> Story:
        result = Result(new_id(), call_id, 1, incarnation, new_id(), Outcome.SUCCESS, body, "agent", now_ms)
        if fate < 0.95:
            return [(call, _OPEN), (result, _COMMIT)]
        timeout = Timeout(new_id(), call_id, 1, incarnation, Cause.DEADLINE, "agent", now_ms)
        undone, undone_again = (
            Compensation(new_id(), call_id, epoch, incarnation, new_id(), Outcome.OK, None, "agent", now_ms)
            for epoch in (2, 3)
        )
        return [(call, _OPEN), (timeout, _FENCE), (undone, _COMMIT), (result, _STALE), (undone_again, _SETTLE)]

    return requests, call_id, story_of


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

"""Incidents in memory for the tests of reports, and their numbers counted by hand: from lists, one question at a time.

Nothing here is shared with the report but the decisions themselves.
"""

from __future__ import annotations

import random
from collections import Counter
from itertools import pairwise
from typing import Any, NamedTuple

from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.protocol.vocabulary import Cause, Orphans, Outcome, Policy
from epochfence.wire.codec import OutputDecoder
from tests.support.logs.builders import call, compensation, result, timeout
from tests.support.logs.memory_archive import DECISIONS, MemoryArchive

CALL_IDS = [f"c{n}" for n in range(12)]


def acted_out(seed: int, events: int = 300, retention_ms: int = 400) -> MemoryArchive:
    """Calls of both policies, with everything that can go wrong with them, in an order that `seed` gives."""
    chance = random.Random(seed)
    archive = MemoryArchive(Parameters(retention_ms=retention_ms))
    decoder, standing = OutputDecoder(archive.lookup), dict[str, Decision]()
    for number in range(events):
        said = _said(chance, archive.now_ms, standing, number)
        archive.say(said if number % 40 else b"poison")
        decision = decoder.decode_decision(archive.topics[DECISIONS][-1].value)
        if decision.call_seq:
            standing[decision.call_id] = decision
    return archive


def _said(chance: random.Random, now_ms: int, standing: dict[str, Decision], number: int) -> Event:
    call_id = chance.choice(CALL_IDS)
    stands = standing.get(call_id)
    live = 1 if stands is None else stands.live_epoch
    epoch = max(1, chance.choice([live, live, live, live - 1, 1, live + 1]))
    incarnation = 0 if stands is None or stands.incarnation is None else stands.incarnation
    more: dict[str, Any] = {"call_id": call_id, "incarnation": incarnation, "execution_id": f"x{number}"}
    kind = chance.choice(["call", "timeout", "result", "result", "compensation"])
    if kind == "call":
        policy, key = chance.choice([(Policy.COMPENSATE, ""), (Policy.REPLAY, f"key of {call_id}")])
        return call(
            call_id=call_id,
            occurred_at_ms=now_ms,
            tool=f"tool of {call_id}",
            policy=policy,
            idempotency_key=key,
            orphans=chance.choice([Orphans.REPORT, Orphans.COMPENSATE]),
            max_epochs=4,
        )
    if kind == "timeout":
        return timeout(epoch, chance.choice([Cause.DEADLINE, Cause.CANCELLED]), call_id=call_id)
    if kind == "result":
        return result(
            epoch, chance.choice([Outcome.SUCCESS, Outcome.SUCCESS, Outcome.FAILURE, Outcome.UNKNOWN]), **more
        )
    return compensation(epoch, chance.choice([Outcome.OK, Outcome.OK, Outcome.FAILED]), **more)


class Row(NamedTuple):
    """A decision, and when it was appended."""

    timestamp_ms: int
    decision: Decision


def rows(archive: MemoryArchive, since_ms: int = 0, until_ms: int = 2**62) -> list[Row]:
    """The decisions of a range."""
    decoder = OutputDecoder(archive.lookup)
    found = [Row(r.timestamp_ms, decoder.decode_decision(r.value)) for r in archive.topics[DECISIONS]]
    return [row for row in found if since_ms <= row.timestamp_ms < until_ms]


def lives(found: list[Row]) -> list[list[Row]]:
    """The decisions of each call in each of its lives."""
    of: dict[tuple[str, int], list[Row]] = {}
    life: Counter[str] = Counter()
    for row in found:
        if row.decision.call_seq == 1:
            life[row.decision.call_id] += 1
        if row.decision.call_seq:
            of.setdefault((row.decision.call_id, life[row.decision.call_id]), []).append(row)
    return list(of.values())


def late_results(found: list[Row]) -> list[tuple[Decision, int | None]]:
    """Each stale result, and how long after the event that ended its epoch; None where that is not in the range."""
    late = []
    for life in lives(found):
        decisions = [row.decision for row in life]
        for n, one in enumerate(decisions):
            if (one.event, one.reason) != ("RESULT", "STALE_EPOCH"):
                continue
            assert one.epoch is not None
            ended = [
                after.input.timestamp_ms
                for before, after in pairwise(decisions[: n + 1])
                if before.live_epoch == one.epoch < after.live_epoch
            ]
            # The first decision in the range may itself be the fence.
            if decisions[0].dispatch is not None and decisions[0].dispatch.epoch == one.epoch + 1:
                ended = [decisions[0].input.timestamp_ms]
            late.append((one, one.input.timestamp_ms - ended[0] if ended else None))
    return late


def ghosts(found: list[Row]) -> list[Decision]:
    """Successes that come while the newest release of their call has no ToolCall after it."""
    ghostly = []
    for n, (_, one) in enumerate(found):
        if (one.event, one.outcome) != ("RESULT", "SUCCESS"):
            continue
        said = [(d.event, d.outcome) for _, d in found[:n] if d.call_id == one.call_id]
        released = [
            i
            for i, (event, outcome) in enumerate(said)
            if event == "TIMEOUT" or (event, outcome) == ("COMPENSATION", "OK")
        ]
        opened = [i for i, (event, _) in enumerate(said) if event == "TOOL_CALL"]
        if released and max(released) > max(opened, default=-1):
            ghostly.append(one)
    return ghostly

"""Whether the peer decides the same: each input's decision in Kafka Streams beside the processor's.

All fields are compared but those that say in which order, when, and where a transaction ended: seq, commit_seq,
decided_at_ms, checkpoint. Where two inputs of one millisecond are of different topics, the processor has an order and
Kafka Streams another; they are of different calls here (see workload.py), so it shows in those fields alone.

    python -m bench.processor.agreement --events 40000
"""

import argparse
from dataclasses import fields, replace
from pathlib import Path

from bench.harness.backlog import Backlog, WrongRunError, fill
from bench.harness.contestants import Contestant, kafka_streams, ours
from bench.harness.processes import running
from bench.harness.report import positive
from bench.harness.stage import Stage, broker, new_stage
from bench.harness.watching import wait_until_decided
from bench.harness.workload import LAG_CALLS, SMALL, Mix
from epochfence.protocol.decisions import Decision
from epochfence.wire.codec import NoLookup, OutputDecoder

EVENTS = 40_000

Place = tuple[str, int, int]
"""(topic, partition, offset) of an input."""


def decisions_of(backlog: Backlog, who: Contestant, directory: Path) -> dict[Place, Decision]:
    """What it decides about each input, without what depends on the order."""
    stage = backlog.stage
    stage.clear_outputs()
    with running(who.name, who.command(stage, directory), directory, who.readies, who.environment) as process:
        wait_until_decided(stage, process, backlog.events)
    backlog.check(who.name, who.decides)
    decoder = OutputDecoder(NoLookup())
    found = {}
    for message in stage.committed("decisions"):
        decision = decoder.decode_decision(message.value())
        place = decision.input.topic, decision.input.partition, decision.input.offset
        found[place] = replace(decision, seq=0, commit_seq=None, decided_at_ms=0, checkpoint=None)
    return found


def differences(one: dict[Place, Decision], other: dict[Place, Decision]) -> list[str]:
    """A line for each input that was decided in two ways, or once only."""
    lines = []
    for place in sorted(one.keys() | other.keys()):
        mine, theirs = one.get(place), other.get(place)
        if mine is None or theirs is None:
            lines.append(f"{place}: decided by one of them only")
        elif mine != theirs:
            names = [
                field.name for field in fields(Decision) if getattr(mine, field.name) != getattr(theirs, field.name)
            ]
            lines.append(f"{place}: {', '.join(names)}; {mine.verdict} {mine.reason}, {theirs.verdict} {theirs.reason}")
    return lines


def demand(stage: Stage, mix: Mix, events: int, directory: Path, lag_calls: int = LAG_CALLS) -> list[Decision]:
    """Let both decide so many events on an empty stage. Returns the decisions; raises WrongRunError if they differ."""
    backlog = fill(stage, mix, events, lag_calls)
    mine, theirs = (decisions_of(backlog, who, directory) for who in (ours(1), kafka_streams(1)))
    if lines := differences(mine, theirs):
        raise WrongRunError("\n".join([f"Kafka Streams decides {len(lines):,} of {events:,} otherwise:", *lines[:20]]))
    return list(mine.values())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--events", type=positive, default=EVENTS)
    given = parser.parse_args()
    with broker() as (bootstrap, directory):
        agreed = demand(new_stage("agreement", bootstrap), SMALL, given.events, directory)
    print(f"{len(agreed):,} inputs got the same decision from both")


if __name__ == "__main__":
    main()

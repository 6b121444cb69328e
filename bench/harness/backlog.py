"""Inputs that wait on a stage, and the check of what a program has made of them.

A program that decides wrongly can be very fast. So a rate counts only after `check` has read all decisions of its run.
"""

import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from bench.harness.stage import Stage
from bench.harness.workload import LAG_CALLS, Expected, Mix, Sent, records
from epochfence.log.topics import topic_name
from epochfence.wire.codec import NoLookup, OutputDecoder
from epochfence.wire.errors import DecodeError
from epochfence.wire.schemas import INPUT_TOPICS

Expectations = dict[tuple[str, int], list[Expected]]
"""By topic and partition: the decision that the record at each offset must get."""


class WrongRunError(SystemExit):
    """The outputs of a run are wrong, so the run has no rate."""


@dataclass(frozen=True)
class Backlog:
    """So many events of a mix, on a stage whose inputs were empty."""

    stage: Stage
    mix: Mix
    events: int
    expected: Expectations

    def check(self, who: str, decides: bool) -> None:
        """Raises WrongRunError unless each input has exactly one output, and each decision is the expected one."""
        values = (message.value() for message in self.stage.committed("decisions"))
        if decides:
            fault = first_fault(values, self.expected)
        else:
            copies = sum(1 for _ in values)
            fault = None if copies == self.events else f"{copies:,} copies of {self.events:,} inputs"
        if fault is not None:
            raise WrongRunError(f"{who} has no rate: {fault}")


def fill(stage: Stage, mix: Mix, events: int, lag_calls: int = LAG_CALLS) -> Backlog:
    """Send the first `events` events of the data set."""
    expected: Expectations = {}
    sent = records(mix, events, stage.partitions, time.time_ns() // 1_000_000, lag_calls)
    stage.fill(noted(sent, stage.prefix, expected), lag_calls)
    return Backlog(stage, mix, events, expected)


def noted(sent: Iterable[Sent], prefix: str, expected: Expectations) -> Iterator[Sent]:
    """The same records. The decision that each must get is added to `expected`."""
    topics = [topic_name(prefix, name) for name in INPUT_TOPICS]
    for record in sent:
        expected.setdefault((topics[record.input], record.partition), []).append(record.expected)
        yield record


def first_fault(values: Iterable[bytes | None], expected: Expectations) -> str | None:
    """The first thing that is wrong with these values of `decisions`; None if all are right and none is missing."""
    decoder = OutputDecoder(NoLookup())
    decided = dict.fromkeys(expected, 0)
    for value in values:
        try:
            decision = decoder.decode_decision(value)
        except DecodeError as error:
            return f"a decision does not decode: {error}"
        at = decision.input
        place = at.topic, at.partition
        if at.offset != decided.get(place) or at.offset >= len(expected[place]):
            return f"{at.topic}[{at.partition}]@{at.offset} was decided twice or out of its turn"
        decided[place] += 1
        verdict, reason = expected[place][at.offset]
        if decision.verdict is not verdict or decision.reason is not reason:
            got = f"{decision.verdict} {decision.reason}"
            return f"{at.topic}[{at.partition}]@{at.offset} got {got}, not {verdict} {reason}"
    missing = sum(len(expected[place]) - count for place, count in decided.items())
    return f"{missing:,} inputs have no decision" if missing else None
